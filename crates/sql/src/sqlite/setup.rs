//! Sets up SQLite itself, once per process.

use std::ffi::{c_char, c_int};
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
        switch_off_profiler().map_err(|code| failed("switching off SQLite's profiler", code))?;
        check_options()
    };
    OUTCOME.get_or_init(set_up).clone()
}

/// `.cargo/config.toml` compiles the profiler in, only for the place at which it runs. It would slow down every connection.
#[allow(unsafe_code)]
fn switch_off_profiler() -> Result<(), c_int> {
    unsafe extern "C" fn on_open(
        db: *mut ffi::sqlite3,
        _: *mut *mut c_char,
        _: *const ffi::sqlite3_api_routines,
    ) -> c_int {
        // SAFETY: SQLite passes the connection that it is opening. The option takes a value, and an optional pointer to the new value.
        unsafe {
            ffi::sqlite3_db_config(db, ffi::SQLITE_DBCONFIG_STMT_SCANSTATUS, 0 as c_int, std::ptr::null_mut::<c_int>())
        }
    }
    // SAFETY: the function is static, and opens no connection.
    let code = unsafe { ffi::sqlite3_auto_extension(Some(on_open)) };
    if code == ffi::SQLITE_OK { Ok(()) } else { Err(code) }
}

/// Cargo ignores `.cargo/config.toml` if it is started outside the repository. Such a node would answer differently from the others.
fn check_options() -> Result<(), Failure> {
    let ask = "SELECT sqlite_compileoption_used('ENABLE_STMT_SCANSTATUS')";
    match Connection::open_in_memory().and_then(|connection| connection.query_row(ask, [], |row| row.get(0))) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::internal("SQLite was compiled without LIBSQLITE3_FLAGS: build with scripts/build")),
        Err(error) => Err(Failure::internal(format!("asking for SQLite's options failed: {error}"))),
    }
}

fn failed(what: &str, code: i32) -> Failure {
    Failure::internal(format!("{what} failed: {} ({code})", ffi::code_to_str(code)))
}
