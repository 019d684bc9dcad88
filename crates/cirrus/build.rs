//! Includes the console in the program, if `scripts/setup/build-console` has made it.

use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    Ok(std::fs::write(
        Path::new(&std::env::var("OUT_DIR")?).join("console.rs"),
        console_files()?,
    )?)
}

/// Returns the source of a `ConsoleFiles`.
fn console_files() -> Result<String, Box<dyn Error>> {
    // The folder always exists, since git has a hidden file in it. For a missing one, cargo would
    // run this script for every build.
    const FOLDER: &str = "../clients/console/dist";
    println!("cargo::rerun-if-changed={FOLDER}");
    let mut files = Vec::new();
    for entry in std::fs::read_dir(FOLDER).map_err(|error| format!("{FOLDER}: {error}"))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') {
            files.push(format!(
                r#"({name:?}, include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/{FOLDER}/", {name:?})))"#
            ));
        }
    }
    files.sort();
    Ok(format!("&[{}]", files.join(",")))
}
