//! The arguments of `cirrus top`.

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct TopArguments {
    /// How long to sample requests, in seconds. With 0, show only the requests that are running or
    /// waiting now.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(0..=20))]
    pub(crate) seconds: u32,
    /// Maximum number of rows in each table.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) limit: u32,
    /// Refresh continuously, until you press Ctrl-C.
    #[arg(long)]
    pub(crate) watch: bool,
    /// Kill the running or waiting request with this id, and roll back its changes. The exit status
    /// is 1 if the request has already ended, or is committing.
    #[arg(long, value_name = "ID", conflicts_with_all = ["seconds", "limit", "watch"])]
    pub(crate) kill: Option<String>,
}
