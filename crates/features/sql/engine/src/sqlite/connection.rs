//! Opens a database in SQLite.

use std::ffi::c_int;
use std::ops::{Deref, DerefMut};
use std::ptr;

use cirrus_proto::limits::SqlLimits;
use rusqlite::config::DbConfig;
use rusqlite::hooks::{AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags, Result, ffi};

use crate::functions;
use crate::limits::budget::OPERATIONS_BETWEEN_CHECKS;
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::running::{ask, must_stop};
use crate::sqlite::{errors, vfs};

/// Size of a connection's page cache, in KiB. Pages that do not fit are read from the shard's state
/// again.
const CACHE_KIB: usize = 512;

/// Maximum number of compiled statements that a connection keeps.
const STATEMENTS_KEPT: usize = 16;

/// The SQLite limits that operators cannot configure. Each limits time or memory that SQLite uses
/// without calling back to ask whether to continue, for example the stack for a nested expression
/// or for a pattern's wildcards.
const LIMITS: &[(Limit, i32)] = &[
    (Limit::SQLITE_LIMIT_COLUMN, 1000),
    (Limit::SQLITE_LIMIT_EXPR_DEPTH, 1000),
    (Limit::SQLITE_LIMIT_COMPOUND_SELECT, 500),
    (Limit::SQLITE_LIMIT_VDBE_OP, 1_000_000),
    (Limit::SQLITE_LIMIT_FUNCTION_ARG, 127),
    (Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, 256),
    (Limit::SQLITE_LIMIT_VARIABLE_NUMBER, 32_766),
    (Limit::SQLITE_LIMIT_TRIGGER_DEPTH, 100),
    (Limit::SQLITE_LIMIT_WORKER_THREADS, 0),
    (Limit::SQLITE_LIMIT_SCHEMA, 10_000),
];

/// The purpose for which a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Requests to a database.
    Requests,
    /// Checking and converting a file. VACUUM INTO, which converts the file, attaches a second
    /// database.
    Import,
}

/// A connection that may outlive its request. Wherever it is dropped, it is closed on the large
/// stack, since SQLite frees its schema and its statements recursively.
pub(crate) struct OwnedConnection(Option<Connection>);

impl From<Connection> for OwnedConnection {
    fn from(connection: Connection) -> Self {
        OwnedConnection(Some(connection))
    }
}

impl Deref for OwnedConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.0.as_ref().expect("it is open until it is dropped")
    }
}

impl DerefMut for OwnedConnection {
    fn deref_mut(&mut self) -> &mut Connection {
        self.0.as_mut().expect("it is open until it is dropped")
    }
}

impl Drop for OwnedConnection {
    fn drop(&mut self) {
        cirrus_guarded_stack::run(|| self.0 = None);
    }
}

/// Opens the running request's file. `page_bytes` is the size of its pages if it is new.
pub(crate) fn open(
    page_bytes: usize,
    purpose: Purpose,
    limits: &SqlLimits,
) -> Result<OwnedConnection> {
    // Only one thread at a time uses a connection, so SQLite need not lock it.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
        | OpenFlags::SQLITE_OPEN_CREATE
        | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_with_flags_and_vfs("database", flags, vfs::NAME)?;
    configure_storage(&connection, page_bytes, limits.file_bytes())?;
    configure(connection, purpose, limits).map(OwnedConnection::from)
}

/// Makes a connection forget the pages and the size of its file, so that it reads those of the
/// running request. It keeps its schema and its compiled statements. After an error, it must be
/// closed.
#[allow(unsafe_code)]
pub(crate) fn drop_pages(connection: &Connection) -> Result<()> {
    // SQLite only looks at the file's size when it takes its lock. In the normal mode, it gives the
    // lock up after the next read, for which the cached first page is enough.
    connection.execute_batch(
        "PRAGMA locking_mode = NORMAL;
         PRAGMA schema_version;
         PRAGMA locking_mode = EXCLUSIVE;",
    )?;

    let main = c"main".as_ptr();
    // SAFETY: the handle belongs to an open connection, which nobody else uses, and the name is a C
    // string.
    let state = unsafe { ffi::sqlite3_txn_state(connection.handle(), main) };
    // Within a transaction, SQLite would keep the pages without saying so.
    if state != ffi::SQLITE_TXN_NONE {
        return Err(errors::with_code(ffi::SQLITE_BUSY));
    }

    let operation = ffi::SQLITE_FCNTL_RESET_CACHE;
    // SAFETY: the same. This operation ignores its argument.
    let code =
        unsafe { ffi::sqlite3_file_control(connection.handle(), main, operation, ptr::null_mut()) };
    errors::check_code(code)
}

/// Makes a connection forget all but its schema, so that it can serve another user's file with the
/// same one. Fails if it has ever used its temporary database. After an error, it must be closed.
#[allow(unsafe_code)]
pub(crate) fn keep_only_schema(
    connection: &Connection,
    page_bytes: usize,
    limits: &SqlLimits,
) -> Result<()> {
    unsafe extern "C" {
        /// One of our patches adds this.
        fn cirrus_forget_file(handle: *mut ffi::sqlite3, pages_max: u32) -> c_int;
    }

    // Texts may have a user's values, and a quick answer would reveal that a text is cached.
    connection.flush_prepared_statement_cache();
    drop_pages(connection)?;

    let pages_max = pages_max(limits.file_bytes(), page_bytes);
    // SAFETY: the handle belongs to an open connection, which nobody else uses.
    errors::check_code(unsafe { cirrus_forget_file(connection.handle(), pages_max) })
}

/// Returns the maximum number of pages in a file. It is never 0, which SQLite would ignore.
fn pages_max(bytes_max: usize, page_bytes: usize) -> u32 {
    u32::try_from(bytes_max / page_bytes)
        .unwrap_or(u32::MAX)
        .max(1)
}

/// Opens an empty database in memory, with the same limits.
pub(crate) fn open_empty(limits: &SqlLimits) -> Result<Connection> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
        | OpenFlags::SQLITE_OPEN_CREATE
        | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let connection = Connection::open_in_memory_with_flags(flags)?;
    configure_storage(&connection, limits.page_bytes, limits.database_bytes)?;
    configure(connection, Purpose::Requests, limits)
}

/// Gives a new connection our settings, limits, functions and callbacks.
fn configure(
    mut connection: Connection,
    purpose: Purpose,
    limits: &SqlLimits,
) -> Result<Connection> {
    // Views and triggers may use the functions and virtual tables that statements may use. The
    // authorizer sees them there, too. An import's statements are this crate's own, and may do
    // anything, so a file must not add to them.
    let trusts_schema = purpose == Purpose::Requests;

    for (setting, value) in [
        // Foreign keys are off, as in most builds of SQLite. In this build, they would be on by
        // default.
        (DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false),
        (DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, trusts_schema),
        (DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true),
    ] {
        connection.set_db_config(setting, value)?;
    }
    set_limits(&connection, purpose, limits)?;

    let double_quotes = match purpose {
        Purpose::Requests => DoubleQuotes::Names,
        // An import runs the CREATE statements of a file, which any SQLite may have written.
        Purpose::Import => DoubleQuotes::NamesOrStrings,
    };
    double_quotes.apply_to_statements(&connection)?;

    functions::define(&connection)?;
    connection.set_prepared_statement_cache_capacity(STATEMENTS_KEPT);
    connection.progress_handler(OPERATIONS_BETWEEN_CHECKS, Some(must_stop))?;
    connection.authorizer(Some(decide))?;
    Ok(connection)
}

/// Sets how SQLite uses its file.
fn configure_storage(connection: &Connection, page_bytes: usize, bytes_max: usize) -> Result<()> {
    let pages_max = pages_max(bytes_max, page_bytes);

    // - `locking_mode`: only one connection uses the file at a time, so SQLite need not check
    //   whether another one has changed it, nor count changes in its first page.
    // - `journal_mode`: with its journal in memory, SQLite can undo a single statement. A whole
    //   request is undone by dropping its pages.
    // - `secure_delete`: a freed page is filled with zeros, which take no space.
    connection.execute_batch(&format!(
        "PRAGMA page_size = {page_bytes};
         PRAGMA locking_mode = EXCLUSIVE;
         PRAGMA journal_mode = MEMORY;
         PRAGMA synchronous = OFF;
         PRAGMA temp_store = MEMORY;
         PRAGMA cache_size = -{CACHE_KIB};
         PRAGMA secure_delete = ON;
         PRAGMA cell_size_check = ON;
         PRAGMA max_page_count = {pages_max};"
    ))
}

fn set_limits(connection: &Connection, purpose: Purpose, limits: &SqlLimits) -> Result<()> {
    for (limit, value) in LIMITS {
        connection.set_limit(*limit, *value)?;
    }

    let attached_max = match purpose {
        Purpose::Requests => 0,
        Purpose::Import => 1,
    };
    connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, attached_max)?;
    connection.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, as_limit(limits.sql_bytes))?;

    let computed_bytes = as_limit(limits.computed_value_bytes());
    let row_bytes = as_limit(limits.value_bytes);
    connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, computed_bytes)?;
    patched_option(connection, cirrus_sqlite::ROW_BYTES_OPTION, row_bytes)?;
    Ok(())
}

/// Sets one of the options that our patches add to SQLite. Returns the value that is in effect.
#[allow(unsafe_code)]
pub(super) fn patched_option(connection: &Connection, option: i32, value: i32) -> Result<i32> {
    debug_assert!(
        [
            cirrus_sqlite::STORED_STRINGS_OPTION,
            cirrus_sqlite::ROW_BYTES_OPTION
        ]
        .contains(&option),
        "other options take other arguments"
    );

    let mut in_effect: c_int = 0;
    // SAFETY: the handle belongs to an open connection, which nobody else uses. Both options take
    // an integer, and a pointer to one that SQLite only uses during the call.
    let code =
        unsafe { ffi::sqlite3_db_config(connection.handle(), option, value, &raw mut in_effect) };
    errors::check_code(code)?;
    Ok(in_effect)
}

fn as_limit(bytes: usize) -> i32 {
    i32::try_from(bytes).unwrap_or(i32::MAX)
}

/// Passes SQLite's question to the running request's authorizer. Without a request, refuses.
fn decide(context: AuthContext<'_>) -> Authorization {
    ask(|running| running.authorizer.decide(&context)).unwrap_or(Authorization::Deny)
}

/// Sets what `last_insert_rowid()` returns.
#[allow(unsafe_code)]
pub(crate) fn set_last_insert_rowid(connection: &Connection, rowid: i64) {
    // SAFETY: the handle belongs to an open connection, which nobody else uses.
    unsafe { ffi::sqlite3_set_last_insert_rowid(connection.handle(), rowid) };
}

/// Sets what `changes()` and `total_changes()` return.
#[allow(unsafe_code)]
pub(crate) fn set_change_counts(connection: &Connection, changes: i64, total_changes: i64) {
    unsafe extern "C" {
        /// One of our patches adds this.
        fn cirrus_set_changes(handle: *mut ffi::sqlite3, changes: i64, total_changes: i64);
    }

    // The counts may come from a client, and SQLite adds to them without checking for an overflow.
    const COUNT_MAX: i64 = i64::MAX / 2;
    let changes = changes.clamp(0, COUNT_MAX);
    let total_changes = total_changes.clamp(0, COUNT_MAX);

    // SAFETY: the handle belongs to an open connection, which nobody else uses.
    unsafe { cirrus_set_changes(connection.handle(), changes, total_changes) };
}

const _: () = assert!(
    size_of::<c_int>() == size_of::<i32>(),
    "limits are C's integers"
);
