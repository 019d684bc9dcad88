//! Runs SQL logic tests on Cirrus, over gRPC, and on plain SQLite. Both must give the same answers.
//!
//! A test file consists of records, which are statements or queries with the expected answer.
//! `cirrus` and `plain` run each record, and `comparison` reports the differences. Answers that
//! differ from those in the file are reported separately (`expected`), because an old file may
//! expect an answer that today's SQLite no longer gives. Nothing here may link `cirrus-sql`, which
//! configures SQLite for the whole process.
//!
//! The format is described at <https://www.sqlite.org/sqllogictest>; the crate `sqllogictest`
//! parses it.

mod cirrus;
mod comparison;
mod expected;
mod file;
mod plain;
mod words;

pub use cirrus::CirrusDatabase;
pub use comparison::{Note, Notes, Report, run_file};
pub use file::find_files;

use rusqlite::types::Value;

/// A statement's rows, or SQLite's error message.
type Answer = Result<Rows, String>;

#[derive(Clone, Debug, Default, PartialEq)]
struct Rows {
    columns: usize,
    rows: Vec<Vec<Value>>,
}
