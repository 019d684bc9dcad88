//! The arguments of `cirrus init`, `deploy`, `rollback` and `releases`.

use std::path::PathBuf;

use cirrus_client::v1::ReleaseCheck;
use clap::{Args, Subcommand, ValueEnum};
use serde::Deserialize;

use super::Author;

#[derive(Debug, Subcommand)]
pub(crate) enum ProjectCommand {
    /// Write a new project: a library, its tests, a schema, a role and a schedule.
    Init {
        /// The directory, which is created if it is missing.
        #[arg(default_value = ".")]
        dir: PathBuf,
        /// The project's name. [default: that of the directory]
        #[arg(long)]
        name: Option<String>,
    },
    /// Check a project, and apply it as one release; exit 1 if a check fails.
    Deploy(DeployArguments),
    /// Go back by one release; exit 1 if a check fails.
    ///
    /// This restores libraries, roles and schedules. Schemas and data stay as they are.
    Rollback(RollbackArguments),
    /// List a project's latest releases.
    Releases {
        /// [default: the project in this directory, or else the cluster's only one]
        project: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DeployArguments {
    /// A project, or any directory with libraries.
    #[arg(default_value = ".")]
    pub(crate) dir: PathBuf,
    /// The same as `--skip tests`.
    #[arg(long, hide = true)]
    pub(crate) skip_tests: bool,
    /// The same as `--skip rollouts`.
    #[arg(long, hide = true)]
    pub(crate) mixed_versions: bool,
    #[command(flatten)]
    pub(crate) options: ReleaseOptions,
}

#[derive(Debug, Args)]
pub(crate) struct RollbackArguments {
    /// [default: the project in this directory]
    pub(crate) project: Option<String>,
    /// Only go back if this release is the current one, so that the command is safe to repeat.
    #[arg(long, value_name = "RELEASE", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) from: Option<u64>,
    #[command(flatten)]
    pub(crate) options: ReleaseOptions,
}

#[derive(Debug, Args)]
pub(crate) struct ReleaseOptions {
    /// Run the checks and show the plan, but change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Leave out these checks.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "CHECK,…")]
    pub(crate) skip: Vec<Check>,
    #[command(flatten)]
    pub(crate) author: Author,
}

/// A check that can be skipped.
#[derive(Clone, Copy, Debug, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Check {
    /// The tests pass.
    Tests,
    /// The libraries' constant SQL fits the schemas.
    Sql,
    /// Real databases can be upgraded. In a rollback: the migrations have only added something.
    Migrations,
    /// No library, role, timer or message names a function that goes.
    References,
    /// Nothing belongs to another project.
    Ownership,
    /// No library changes during the rollout of one of the project's schemas.
    Rollouts,
}

impl Check {
    /// Returns its number in a request's `skip_checks`.
    pub(crate) fn number(self) -> i32 {
        let check = match self {
            Check::Tests => ReleaseCheck::Tests,
            Check::Sql => ReleaseCheck::Sql,
            Check::Migrations => ReleaseCheck::Migrations,
            Check::References => ReleaseCheck::References,
            Check::Ownership => ReleaseCheck::Ownership,
            Check::Rollouts => ReleaseCheck::Rollouts,
        };
        check.into()
    }
}
