//! SQLite's C library, with the patches that let a statement be stopped anywhere
//! (docs/decisions/0084).
//!
//! The build script applies the files in `patches/`, in the order of their names, to the source
//! that `libsqlite3-sys` ships. Each file begins with its reason. A crate that uses `rusqlite` must
//! also link this one, or the linker misses SQLite's functions:
//!
//! ```text
//! use cirrus_sqlite as _;
//! ```

/// The compile-time option that only a patched SQLite has. Ask for it with
/// `sqlite_compileoption_used`.
pub const PATCHES_OPTION: &str = "CIRRUS_PATCHES";
