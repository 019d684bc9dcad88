//! The arguments of `cirrus top`.

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct TopArguments {
    /// How long to count requests. With 0, only show what runs and waits now.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(0..=20))]
    pub(crate) seconds: u32,
    /// Maximum number of rows in each table.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) limit: u32,
    /// Count again and again, until you press Ctrl-C.
    #[arg(long)]
    pub(crate) watch: bool,
    /// End what runs or waits under this id, without any of its changes; exit 1 if it is too late.
    #[arg(long, value_name = "ID", conflicts_with_all = ["seconds", "limit", "watch"])]
    pub(crate) kill: Option<String>,
}
