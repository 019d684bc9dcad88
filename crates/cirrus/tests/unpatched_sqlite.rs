//! A node does not run on a SQLite that lacks our patches.
//!
//! Cargo builds a package's binary for its integration tests. So this file also makes plain
//! `cargo test` build the binary that the tests in the repository's `tests/` run.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result};

/// Returns a copy of the binary whose SQLite does not report the patches.
fn binary_without_the_option() -> Result<Vec<u8>> {
    let mut binary = std::fs::read(env!("CARGO_BIN_EXE_cirrus"))?;

    // The node's own copy of the name must stay. Only SQLite's lies among C strings, which end with
    // NUL.
    let c_string = format!("\0{}\0", cirrus_sqlite::PATCHES_OPTION);
    let places: Vec<usize> = memchr::memmem::find_iter(&binary, &c_string).collect();
    assert_eq!(
        places.len(),
        1,
        "only SQLite's list of options has {c_string:?}"
    );

    let first_letter = places[0] + 1;
    binary[first_letter] = b'X';
    Ok(binary)
}

#[tokio::test]
async fn a_node_refuses_to_start_on_a_sqlite_without_the_patches() -> Result<()> {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let program = directory.path().join("cirrus");
    std::fs::write(&program, binary_without_the_option()?)?;
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))?;

    let data_dir = directory.path().join("data");
    let mut serve = tokio::process::Command::new(program);
    serve
        .arg("serve")
        .arg("--data-dir")
        .arg(&data_dir)
        .kill_on_drop(true);
    let output = tokio::time::timeout(Duration::from_secs(60), serve.output())
        .await
        .context("the node runs")??;

    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{errors}");
    assert!(
        errors.contains("lacks the patches in crates/features/sql/sqlite/patches"),
        "{errors}"
    );
    assert!(
        !data_dir.exists(),
        "the node has touched its data directory"
    );
    Ok(())
}
