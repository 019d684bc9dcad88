//! The arguments of `cirrus debug`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Show or change the nodes' log level, without a restart.
    ///
    /// The exit status is 1 if a node does not respond.
    LogLevel(LogLevelArgs),
    /// Collect a debug bundle: all nodes' status, settings, metrics, events and recent logs.
    ///
    /// The bundle contains no secrets and no user data. The exit status is 1 if a part is missing.
    Bundle {
        /// The file to create. [default: cirrus-debug-TIME.tar.gz]
        file: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct LogLevelArgs {
    /// The log filter: LEVEL or MODULE=LEVEL, or a comma-separated list of both. The filter applies
    /// on top of the setting log.filter. The levels are off, error, warn, info, debug and trace.
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) filter: Option<String>,
    /// Apply the command only to this node. [default: all]
    #[arg(long, value_name = "ID")]
    pub(crate) node: Option<u64>,
    /// Return to the configured filter after this time, such as 10m. [default: at the next restart]
    #[arg(long = "for", value_name = "DURATION", requires = "filter")]
    #[arg(value_parser = positive_duration)]
    pub(crate) duration_ms: Option<u64>,
    /// Return to the configured filter now.
    #[arg(long, conflicts_with_all = ["filter", "duration_ms"])]
    pub(crate) reset: bool,
}

fn positive_duration(text: &str) -> Result<u64, String> {
    match crate::moments::parse_duration(text)? {
        0 => Err("must be at least 1ms".to_owned()),
        duration_ms => Ok(duration_ms),
    }
}
