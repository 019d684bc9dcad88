//! SQLite's C library, with the patches that let a statement be stopped anywhere.
//!
//! The build script applies the files in `patches/`, in the order of their names, to the source
//! that `libsqlite3-sys` ships. Each file begins with its reason. A crate that uses `rusqlite` must
//! also link this one, or the linker misses SQLite's functions:
//!
//! ```text
//! use cirrus_sqlite as _;
//! ```

// Only the build script uses this dependency, to find the source.
use libsqlite3_sys as _;

/// The compile-time option that only a patched SQLite has. Ask for it with
/// `sqlite_compileoption_used`.
pub const PATCHES_OPTION: &str = "CIRRUS_PATCHES";

/// The option of `sqlite3_db_config` that allows double-quoted strings in the SQL that a database
/// has stored: 1 or 0, or -1 to leave it unchanged. Like the next one, it takes an `int`, and an
/// `int*` for the value that is then in effect.
pub const STORED_STRINGS_OPTION: i32 = 1900;

/// The option of `sqlite3_db_config` that limits the records which are written to the main
/// database, in bytes. 0 means no limit.
pub const ROW_BYTES_OPTION: i32 = 1901;
