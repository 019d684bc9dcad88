//! The arguments of `cirrus jobs`.

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct JobsArgs {
    #[command(subcommand)]
    pub(crate) command: Option<JobsCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum JobsCommand {
    /// Show a job's progress until the job ends. Ctrl-C does not cancel the job.
    Follow {
        /// The job's name, as `cirrus jobs` lists it.
        job: String,
    },
    /// Cancel a job.
    ///
    /// Cancelling a cluster restore undoes the restore. Schema rollouts and replica moves are only
    /// paused.
    Cancel {
        /// The job's name, as `cirrus jobs` lists it.
        job: String,
    },
}
