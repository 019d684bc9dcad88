//! Implements `scripts/ci/life`, which lives a cluster's life with the microblog example under a
//! steady load. It checks that no request fails and that nothing is lost, and reports what each
//! phase costs.

mod account;
mod bulk;
mod load;
mod microblog;
mod model;
mod phases;
mod population;
mod progress;
mod report;
mod violations;

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::phases::Life;
use crate::population::Size;
use crate::progress::say;

/// Lives a cluster's life under load: it grows from one node to five, splits, replaces a dead node,
/// deletes most data, and is restored into new nodes.
///
/// Exit status: 0 if everything was as promised, and 1 otherwise.
#[derive(Debug, Parser)]
#[command(name = "life")]
struct Arguments {
    /// The size of the keys and values in each copy of the data. Below the default, shards split
    /// at a size that is smaller in proportion.
    #[arg(long, default_value_t = Size::FULL.megabytes)]
    #[arg(value_parser = clap::value_parser!(u64).range(20..))]
    megabytes: u64,
    /// The number of accounts that share this data.
    #[arg(long, default_value_t = Size::FULL.users)]
    #[arg(value_parser = clap::value_parser!(u32).range(100..))]
    users: u32,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    let Arguments { megabytes, users } = Arguments::parse();

    if let Err(error) = run(Size { megabytes, users }).await {
        say(&format!("FAILED: {error:#}"));
        return ExitCode::FAILURE;
    }
    say("No request failed, and nothing was lost.");
    ExitCode::SUCCESS
}

async fn run(size: Size) -> Result<()> {
    let mut life = Life::start(size).await?;
    let outcome = life.live().await;

    if outcome.is_err() {
        life.keep_files();
    }
    say(&format!(
        "\nWith {} MB and {} users:",
        size.megabytes, size.users
    ));
    life.print_table();
    outcome
}
