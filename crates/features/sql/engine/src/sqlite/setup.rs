//! Sets up SQLite itself, once per process.

use std::sync::OnceLock;

use cirrus_proto::Failure;
use rusqlite::{Connection, ffi};

use crate::limits::memory;
use crate::sqlite::{running, vfs};

/// Sets up SQLite. Must be called before anything else in the process uses SQLite; further calls do
/// nothing. Fails with `INTERNAL` if SQLite was already used, or lacks the patches in
/// `crates/features/sql/sqlite/patches`.
pub fn initialize() -> Result<(), Failure> {
    static OUTCOME: OnceLock<Result<(), Failure>> = OnceLock::new();
    let set_up = || {
        memory::install().map_err(|code| failed("bounding SQLite's memory", code))?;
        vfs::register().map_err(|code| failed("registering the file system of databases", code))?;
        cirrus_guarded_stack::on_abort(memory::reset_after_abort);
        cirrus_guarded_stack::on_abort(running::reset_after_abort);
        check_patches()
    };
    OUTCOME.get_or_init(set_up).clone()
}

/// Fails unless this SQLite has our patches. A build can be made to link another one, such as the
/// system's, on which a statement could not be stopped when its time is up.
fn check_patches() -> Result<(), Failure> {
    match has_compile_option(cirrus_sqlite::PATCHES_OPTION) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::internal(format!(
            "this program's SQLite {} lacks the patches in crates/features/sql/sqlite/patches: \
             build it with scripts/build",
            rusqlite::version()
        ))),
        Err(error) => Err(Failure::internal(format!(
            "asking for SQLite's options failed: {error}"
        ))),
    }
}

fn has_compile_option(option: &str) -> rusqlite::Result<bool> {
    let connection = Connection::open_in_memory()?;
    connection.query_row("SELECT sqlite_compileoption_used(?)", [option], |row| {
        row.get(0)
    })
}

fn failed(step: &str, code: i32) -> Failure {
    Failure::internal(format!(
        "{step} failed: {} ({code})",
        ffi::code_to_str(code)
    ))
}
