//! Compiles the commit id of the source into the program: the value of `CIRRUS_COMMIT` or, if that
//! is not set, the commit that is checked out.

use std::path::Path;
use std::process::Command;

fn main() {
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
