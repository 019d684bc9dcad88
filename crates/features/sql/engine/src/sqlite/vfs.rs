//! The file system that SQLite sees: one file, the running request's database.
//!
//! Journals and temporary tables stay in memory, and SQLite may open no other file.

use std::ffi::{CStr, c_int};
use std::panic::{AssertUnwindSafe, catch_unwind};

use rusqlite::ffi;
use sqlite_plugin::flags::{AccessFlags, LockLevel, OpenKind, OpenOpts};
use sqlite_plugin::vars;
use sqlite_plugin::vfs::{RegisterOpts, Vfs, VfsHandle, VfsResult, register_static};

use crate::sqlite::file::Unreadable;
use crate::sqlite::running::{Running, ask};

/// The name of the file system.
pub(crate) const NAME: &CStr = c"cirrus";

/// Time from SQLite's day 0 (noon of 24 November 4714 BC) to 1970, in milliseconds.
const UNIX_EPOCH_JULIAN_MS: u64 = 210_866_760_000_000;

struct RequestVfs;

/// The running request's file.
struct Database;

impl VfsHandle for Database {
    fn readonly(&self) -> bool {
        false
    }

    fn in_memory(&self) -> bool {
        false
    }
}

impl Vfs for RequestVfs {
    type Handle = Database;

    fn open(&self, _: Option<&str>, options: OpenOpts) -> VfsResult<Database> {
        if options.kind() == OpenKind::MainDb {
            Ok(Database)
        } else {
            Err(vars::SQLITE_CANTOPEN)
        }
    }

    fn delete(&self, _: &str) -> VfsResult<()> {
        Err(vars::SQLITE_IOERR_DELETE)
    }

    fn access(&self, _: &str, _: AccessFlags) -> VfsResult<bool> {
        Ok(false)
    }

    fn file_size(&self, _: &mut Database) -> VfsResult<usize> {
        answer(vars::SQLITE_IOERR_FSTAT, |running| {
            Ok(running.file.borrow().bytes())
        })
    }

    fn truncate(&self, _: &mut Database, bytes: usize) -> VfsResult<()> {
        answer(vars::SQLITE_IOERR_TRUNCATE, |running| {
            running.file.borrow_mut().truncate(bytes)
        })
    }

    fn write(&self, _: &mut Database, offset: usize, data: &[u8]) -> VfsResult<usize> {
        answer(vars::SQLITE_IOERR_WRITE, |running| {
            running.file.borrow_mut().write(offset, data)
        })?;
        Ok(data.len())
    }

    fn read(&self, _: &mut Database, offset: usize, buffer: &mut [u8]) -> VfsResult<usize> {
        answer(vars::SQLITE_IOERR_READ, |running| {
            running
                .file
                .borrow_mut()
                .read(running.reads, offset, buffer)
        })
    }

    // No lock is needed, since only one request at a time uses the file.
    fn lock(&self, _: &mut Database, _: LockLevel) -> VfsResult<()> {
        Ok(())
    }

    fn unlock(&self, _: &mut Database, _: LockLevel) -> VfsResult<()> {
        Ok(())
    }

    fn check_reserved_lock(&self, _: &mut Database) -> VfsResult<bool> {
        Ok(false)
    }

    fn close(&self, _: Database) -> VfsResult<()> {
        Ok(())
    }
}

/// Runs one of SQLite's file operations with the request that is running on this thread. Returns
/// the error code `failed` if it fails, if there is no request, and after a panic, which must not
/// unwind through SQLite's C code.
fn answer<R>(
    failed: c_int,
    question: impl FnOnce(&Running<'_>) -> Result<R, Unreadable>,
) -> VfsResult<R> {
    match catch_unwind(AssertUnwindSafe(|| ask(question))) {
        Ok(Some(Ok(value))) => Ok(value),
        _ => Err(failed),
    }
}

/// Registers the file system with SQLite. Call it once per process.
#[allow(unsafe_code)]
pub(crate) fn register() -> Result<(), c_int> {
    register_static(
        NAME.to_owned(),
        RequestVfs,
        RegisterOpts {
            make_default: false,
        },
    )?;

    // SAFETY: the name is a C string, and SQLite allows looking up file systems at any time.
    let registered = unsafe { ffi::sqlite3_vfs_find(NAME.as_ptr()) };
    // SAFETY: this is the structure that was just registered. It lives as long as the process, and
    // no connection uses it before this function returns.
    let Some(vfs) = (unsafe { registered.as_mut() }) else {
        return Err(vars::SQLITE_NOTFOUND);
    };

    // Replace the functions that return the time, since those of `sqlite-plugin` read the machine's
    // clock.
    vfs.xCurrentTime = None;
    vfs.xCurrentTimeInt64 = Some(current_time);
    Ok(())
}

/// Returns the time of the running request, in SQLite's format.
#[allow(unsafe_code)]
unsafe extern "C" fn current_time(
    _: *mut ffi::sqlite3_vfs,
    time: *mut ffi::sqlite3_int64,
) -> c_int {
    let Some(now_ms) = ask(|running| running.read_time_ms()) else {
        return vars::SQLITE_ERROR;
    };
    let Ok(julian_ms) = i64::try_from(now_ms.saturating_add(UNIX_EPOCH_JULIAN_MS)) else {
        return vars::SQLITE_ERROR;
    };
    // SAFETY: SQLite passes a valid pointer to the variable that receives the time.
    unsafe { *time = julian_ms };
    vars::SQLITE_OK
}
