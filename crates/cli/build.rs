//! Compiles the commit id of the source into the program: the value of `CIRRUS_COMMIT` or, if that
//! is not set, the commit that is checked out. Also includes the console, if
//! `scripts/setup/build-console` has made it.

use std::error::Error;
use std::path::Path;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=CIRRUS_COMMIT");
    let commit = std::env::var("CIRRUS_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty())
        .or_else(checked_out);
    println!(
        "cargo::rustc-env=CIRRUS_COMMIT={}",
        commit.as_deref().unwrap_or("unknown").trim()
    );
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

/// Returns the commit that is checked out; `None` if git is missing, or if the source is not a git
/// checkout.
fn checked_out() -> Option<String> {
    // Name the repository. Otherwise git would also search the parent directories, and might find
    // the repository of another project.
    let repository = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR")?).join("../../.git");
    let git = |arguments: &[&str]| {
        let output = Command::new("git")
            .arg("--git-dir")
            .arg(&repository)
            .args(arguments)
            .output()
            .ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        output.status.success().then(|| text.trim().to_owned())
    };
    let commit = git(&["rev-parse", "--short=12", "HEAD"])?;
    // Git adds a line to `logs/HEAD` for each commit and checkout, and cargo then runs this script
    // again. Do not name a missing file, since cargo would run the script for every build.
    let history = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&history).exists() {
        println!("cargo::rerun-if-changed={history}");
    }
    Some(commit)
}
