//! `cirrus`, the only binary: starts nodes, and sends them requests.
//!
//! This crate owns the command line (`arguments`, `help`), the output (`output`, `failure`) and the
//! commands (`commands`). `cirrus serve` runs a node with `cirrus_server::run`; all other commands
//! are clients of nodes.
//!
//! Invariants:
//! - Standard output contains only the answer; errors go to standard error, with exit status 2.
//! - Exit status 1 means a negative answer: for example, `get` found no value, or a condition did
//!   not hold.
//! - With `-o json`, answers and errors are JSON. Bytes that are not UTF-8 are printed as base64,
//!   in a field whose name says so, such as `key_base64`.
//! - `get` and `call` print text without quotation marks, so that a shell can use it.

mod arguments;
mod collection_dump;
mod commands;
mod confirmation;
mod dev_socket;
mod export_format;
mod exported_database;
mod failure;
mod first_certificates;
mod help;
mod idle_polling;
mod json_arguments;
mod library_directory;
mod library_tests;
mod moments;
mod output;
mod project;
mod project_sources;
mod retry;
mod scheduling;
mod schema_directory;
mod sqlite_file;
mod target;
mod timer_line;
mod version;

use std::process::ExitCode;

pub use crate::commands::import::fuzz::{fuzz_lines, fuzz_tokyo_cabinet};

/// Runs the command that the process's arguments name.
pub fn run() -> ExitCode {
    // A node runs the tests of a library in a child process, which is this program again.
    let arguments = std::env::args_os().skip(1);
    if arguments.eq([cirrus_proto::TEST_WORKER_ARGUMENT]) {
        library_tests::worker::run();
    }

    let cli = help::parse();
    let format = cli.global.output;
    match commands::run(cli) {
        Ok(code) => code,
        Err(error) => error.report(format),
    }
}
