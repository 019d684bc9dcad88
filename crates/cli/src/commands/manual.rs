//! `cirrus config`, `cirrus completions` and `cirrus man-pages`, whose output is generated from the
//! definitions of settings and commands.

use std::path::Path;
use std::process::ExitCode;

use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::arguments::Cli;
use crate::failure::Outcome;
use crate::server::Server;
use crate::{help, output};

/// Prints a configuration file that explains every setting.
pub(super) fn config(server: &dyn Server) -> Outcome {
    output::bytes(server.explained_config().as_bytes(), false)?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the script that enables completion in a shell.
pub(super) fn completions(shell: Shell) -> Outcome {
    // Do not generate directly to standard output: this would panic if the reader closed the pipe
    // early.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "cirrus", &mut script);
    output::bytes(&script, false)?;
    Ok(ExitCode::SUCCESS)
}

/// Writes a manual page for each command, such as `cirrus-proc-list.1`.
pub(super) fn pages(directory: &Path) -> Outcome {
    let written = std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(help::with_examples(), directory));
    written.map_err(|error| output::at(directory, error))?;
    Ok(ExitCode::SUCCESS)
}
