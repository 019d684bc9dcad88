//! The command line of the program `cirrus`: a client of nodes.
//!
//! This crate owns the arguments (`arguments`, `help`), the output (`output`, `failure`) and the
//! commands (`commands`). It leaves `cirrus serve` and `cirrus doctor` to a [`Server`].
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
pub mod first_certificates;
mod help;
mod json_arguments;
mod library_directory;
mod library_tests;
mod moments;
pub mod output;
mod project;
mod project_sources;
mod retry;
mod scheduling;
mod schema_directory;
mod server;
mod sqlite_file;
mod target;
mod timer_line;
mod version;

use std::process::ExitCode;

pub use crate::arguments::{Format, ServeArgs};
pub use crate::commands::import::fuzz::{fuzz_lines, fuzz_tokyo_cabinet};
pub use crate::commands::signals::StopSignals;
pub use crate::failure::{CommandError, EXIT_ERROR, Outcome, success_if};
pub use crate::scheduling::worker_threads;
pub use crate::server::{Server, UnknownVariable};

/// Runs the command that the process's arguments name.
pub fn run(server: &'static dyn Server) -> ExitCode {
    // A node runs the tests of a library in a child process, which is this program again.
    let arguments = std::env::args_os().skip(1);
    if arguments.eq([cirrus_proto::TEST_WORKER_ARGUMENT]) {
        library_tests::worker::run();
    }

    let cli = help::parse();
    let format = cli.global.output;
    match commands::run(cli, server) {
        Ok(code) => code,
        Err(error) => error.report(format),
    }
}
