//! Keeps `tests/third-party-programs.txt` complete. A test that is missing there would pass on our
//! machines, and fail on one that lacks its program.

use anyhow::{Result, ensure};

const TABLE: &str = include_str!("../../third-party-programs.txt");

/// Fails unless the table says that the running test needs `program`.
pub fn check_declared(program: &str) -> Result<()> {
    // Only nextest tells a test its name.
    let Ok(test) = std::env::var("NEXTEST_TEST_NAME") else {
        return Ok(());
    };

    let is_declared = TABLE
        .lines()
        .filter_map(|row| row.split_once(' '))
        .any(|(listed, name_part)| listed == program && test.contains(name_part.trim()));
    ensure!(
        is_declared,
        "add the row `{program} {test}` to tests/third-party-programs.txt"
    );
    Ok(())
}
