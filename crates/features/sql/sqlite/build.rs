//! Applies `patches/` to the source of SQLite that `libsqlite3-sys` ships, and compiles the result.
//!
//! `libsqlite3-sys` only says where its source is if it also compiles it. The linker gets our
//! library first and whole, and so has no reason to take the unpatched one.

#[path = "../../../kernel/lua/patching.rs"]
mod patching;

use std::error::Error;
use std::path::Path;
use std::{env, fs};

use patching::{PATCHES, apply, patch_files};

/// SQLite's compile-time options. They decide which statements a node accepts, so
/// docs/sql/compatibility.md must follow a change. Compare them with those of `libsqlite3-sys` when
/// you upgrade that crate.
const OPTIONS: &[&str] = &[
    // What `libsqlite3-sys` sets, and `rusqlite` may therefore rely on.
    "SQLITE_CORE",
    "SQLITE_DEFAULT_FOREIGN_KEYS=1",
    "SQLITE_ENABLE_API_ARMOR",
    "SQLITE_ENABLE_COLUMN_METADATA",
    "SQLITE_ENABLE_DBSTAT_VTAB",
    "SQLITE_ENABLE_FTS3",
    "SQLITE_ENABLE_FTS3_PARENTHESIS",
    "SQLITE_ENABLE_FTS5",
    "SQLITE_ENABLE_JSON1",
    "SQLITE_ENABLE_LOAD_EXTENSION=1",
    "SQLITE_ENABLE_RTREE",
    "SQLITE_ENABLE_STAT4",
    "SQLITE_SOUNDEX",
    "SQLITE_THREADSAFE=1",
    "SQLITE_USE_URI",
    "HAVE_ISNAN",
    "HAVE_LOCALTIME_R",
    "HAVE_USLEEP=1",
    // What SQLite's own shell has in addition, and users therefore expect.
    "SQLITE_ENABLE_FTS4",
    "SQLITE_ENABLE_MATH_FUNCTIONS",
    "SQLITE_ENABLE_OFFSET_SQL_FUNC",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={PATCHES}");

    let original = Path::new(&env::var("DEP_SQLITE3_INCLUDE")?).join("sqlite3.c");
    let mut source = fs::read_to_string(&original)?;
    for patch in patch_files()? {
        source = apply(&patch, &source).map_err(|error| {
            format!(
                "{} does not apply to {}: {error}",
                patch.display(),
                original.display()
            )
        })?;
    }

    let patched = Path::new(&env::var("OUT_DIR")?).join("sqlite3.c");
    fs::write(&patched, source)?;

    // Clippy runs a copy of this script for itself, and links nothing.
    if !cfg!(clippy) {
        compile(&patched)?;
    }
    Ok(())
}

fn compile(source: &Path) -> Result<(), cc::Error> {
    let mut build = cc::Build::new();
    for option in OPTIONS {
        build.flag(format!("-D{option}"));
    }
    build
        .file(source)
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .try_compile("cirrus_sqlite3")
}
