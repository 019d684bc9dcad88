//! The arguments of `cirrus jobs`.

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct JobsArgs {
    #[command(subcommand)]
    pub(crate) command: Option<JobsCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum JobsCommand {
    /// Show a job's progress until it ends. Ctrl-C only ends the waiting.
    Follow {
        /// The job's name, as `cirrus jobs` lists it.
        job: String,
    },
    /// End a job early. A cluster's restore is undone; a rollout and the moves are paused.
    Cancel {
        /// The job's name, as `cirrus jobs` lists it.
        job: String,
    },
}
