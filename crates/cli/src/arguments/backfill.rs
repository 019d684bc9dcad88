//! The arguments of `cirrus backfill`.

use std::ffi::OsString;

use cirrus_client::v1::Backfill;
use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct BackfillArgs {
    /// The procedure to call, as library.function or library@version.function.
    #[arg(value_name = "LIB[@VERSION].FUNCTION")]
    #[arg(required_unless_present = "resume")]
    pub(crate) procedure: Option<String>,
    /// Read the arguments as JSON, like `cirrus call --json`.
    #[arg(long)]
    pub(crate) json: bool,
    /// Report the failures and how many users would change, and write nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Maximum number of users to call per second, up to 10000. Default: 100.
    #[arg(long, value_name = "USERS_PER_SECOND")]
    pub(crate) rate: Option<u32>,
    /// Stop when the call has failed for more than this many users, up to 1000. Default: 100.
    #[arg(long, value_name = "N")]
    pub(crate) max_failures: Option<u32>,
    /// Resume a stopped backfill: call the procedure only for the users who have failed or were not
    /// reached. For a running backfill, this option changes --rate and --max-failures.
    #[arg(long, value_name = "JOB", value_parser = backfill_id)]
    #[arg(conflicts_with_all = ["procedure", "json", "dry_run"])]
    pub(crate) resume: Option<u64>,
    /// The procedure's other arguments. After `--`, arguments may begin with a dash.
    #[arg(value_name = "ARG", allow_negative_numbers = true)]
    pub(crate) args: Vec<OsString>,
}

fn backfill_id(name: &str) -> Result<u64, &'static str> {
    Backfill::id_of(name).ok_or("expected a job name from `cirrus jobs`, such as backfill-3")
}
