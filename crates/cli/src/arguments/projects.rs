//! The arguments of `cirrus init`, `deploy`, `promote`, `rollback`, `releases` and `shadow`.

use std::path::PathBuf;
use std::time::Duration;

use cirrus_client::v1::ReleaseCheck;
use clap::{Args, Subcommand, ValueEnum};
use serde::Deserialize;

use super::Author;

#[derive(Debug, Subcommand)]
pub(crate) enum ProjectCommand {
    /// Write a new project: a library, its tests, a schema, a role and a schedule.
    ///
    /// Also writes the type definitions and settings for editors with luau-lsp, unless they exist.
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
    /// Make a canary run for all users, or for more of them; exit 1 if a check fails.
    Promote(PromoteArguments),
    /// Go back by one release; exit 1 if a check fails.
    ///
    /// This restores libraries, roles and schedules, or ends a canary. Schemas and data stay as
    /// they are.
    Rollback(RollbackArguments),
    /// List a project's latest releases.
    Releases {
        /// [default: the project in this directory, or else the cluster's only one]
        project: Option<String>,
    },
    /// Show what a project's latest shadow has found. `deploy --shadow` starts one.
    Shadow {
        /// [default: the project in this directory, or else the cluster's only one]
        project: Option<String>,
        /// End it first.
        #[arg(long)]
        stop: bool,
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
    /// Run the changed libraries for only this percentage of the users, until `cirrus promote`.
    ///
    /// The release is rolled back by itself if its calls fail more often than the others.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub(crate) canary: Option<u32>,
    #[command(flatten)]
    pub(crate) shadow: ShadowOptions,
    #[command(flatten)]
    pub(crate) options: ReleaseOptions,
}

#[derive(Debug, Args)]
pub(crate) struct ShadowOptions {
    /// First try the release on this many live calls, and stop if one of them differs or fails.
    ///
    /// That has no effect on the calls. With --dry-run, the release is tried, but not deployed.
    #[arg(long = "shadow", value_name = "CALLS")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) shadow_calls: Option<u64>,
    /// Let the shadow pass although this function behaves differently. Repeat it for each function.
    ///
    /// A call that fails with the release still stops the deploy.
    #[arg(long, value_name = "LIBRARY.FUNCTION", requires = "shadow_calls")]
    pub(crate) accept: Vec<String>,
    /// The share of the live calls on which it is tried.
    #[arg(
        long,
        value_name = "PERCENT",
        default_value_t = 100,
        requires = "shadow_calls"
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) shadow_percent: u32,
    /// Stop if there have not been enough calls after this time; up to 24h.
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "10min",
        requires = "shadow_calls"
    )]
    #[arg(value_parser = humantime::parse_duration)]
    pub(crate) shadow_timeout: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct PromoteArguments {
    /// A project, or a library that was uploaded. [default: the project in this directory]
    pub(crate) project: Option<String>,
    /// Keep it a canary, for this percentage of the users.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=99))]
    pub(crate) canary: Option<u32>,
    /// Only promote if this release is the current one, and not a colleague's later canary.
    #[arg(long, value_name = "RELEASE", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) from: Option<u64>,
    #[command(flatten)]
    pub(crate) options: ReleaseOptions,
}

#[derive(Debug, Args)]
pub(crate) struct RollbackArguments {
    /// A project, or a library that was uploaded. [default: the project in this directory]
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
