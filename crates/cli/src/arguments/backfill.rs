//! The arguments of `cirrus backfill`.

use std::ffi::OsString;

use cirrus_client::v1::Backfill;
use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct BackfillArgs {
    /// library.function, or library@version.function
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
    /// Stop once more users than this have failed, up to 1000. Default: 100.
    #[arg(long, value_name = "N")]
    pub(crate) max_failures: Option<u32>,
    /// Continue a stopped backfill: call only the users who have failed, or were not called yet.
    /// For a running backfill, this changes --rate and --max-failures.
    #[arg(long, value_name = "JOB", value_parser = backfill_id)]
    #[arg(conflicts_with_all = ["procedure", "json", "dry_run"])]
    pub(crate) resume: Option<u64>,
    /// The function's other arguments. After `--`, they may begin with a dash.
    #[arg(value_name = "ARG", allow_negative_numbers = true)]
    pub(crate) args: Vec<OsString>,
}

fn backfill_id(name: &str) -> Result<u64, &'static str> {
    Backfill::id_of(name).ok_or("expected a name from `cirrus jobs`, such as backfill-3")
}
