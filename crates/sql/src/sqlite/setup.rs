//! Sets up SQLite itself, once per process.

use std::sync::OnceLock;

use cirrus_proto::Failure;
use rusqlite::{Connection, ffi};

use crate::limits::memory;
use crate::sqlite::vfs;

/// Sets up SQLite. Must be called before anything else in the process uses SQLite; further calls do nothing. Fails with `INTERNAL` if
/// SQLite was already used, or was compiled without the options in `.cargo/config.toml`.
pub fn initialize() -> Result<(), Failure> {
    static OUTCOME: OnceLock<Result<(), Failure>> = OnceLock::new();
    let set_up = || {
        memory::install().map_err(|code| failed("bounding SQLite's memory", code))?;
        vfs::register().map_err(|code| failed("registering the file system of databases", code))?;
        check_options()
    };
    OUTCOME.get_or_init(set_up).clone()
}

/// Cargo ignores `.cargo/config.toml` if it is started outside the repository. Such a node would answer differently from the others.
fn check_options() -> Result<(), Failure> {
    let ask = "SELECT sqlite_compileoption_used('ENABLE_MATH_FUNCTIONS')";
    match Connection::open_in_memory().and_then(|connection| connection.query_row(ask, [], |row| row.get(0))) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::internal("SQLite was compiled without LIBSQLITE3_FLAGS: build with scripts/build")),
        Err(error) => Err(Failure::internal(format!("asking for SQLite's options failed: {error}"))),
    }
}

fn failed(what: &str, code: i32) -> Failure {
    Failure::internal(format!("{what} failed: {} ({code})", ffi::code_to_str(code)))
}
