//! Increments a counter through memcached's protocol, in pipelines. Each reply must be the next
//! number, unless a connection has broken since.

use anyhow::{Context as _, Result, ensure};
use cirrus_platform::Connector;
use cirrus_tests::wait::within;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::Site;
use crate::network::address;
use crate::progress::PATIENCE;

pub(super) async fn run(connector: Connector, site: Site) -> Result<()> {
    let mut last = 0;
    // The increments without an answer that have not shown up in the count, but still may.
    let mut unknown = 0;
    while site.goes_on(500).await {
        let commands = rand::random_range(1..=6);
        let counts = add(&connector, &site, 1, commands)
            .await
            .unwrap_or_default();
        for &count in &counts {
            ensure!(
                (last + 1..=last + 1 + unknown).contains(&count),
                "memcached counts {count} after {last}, with {unknown} unknown"
            );
            unknown -= count - last - 1;
            last = count;
        }
        // These count only now, since they cannot have run before one that was answered.
        unknown += (commands - counts.len()) as u64;
    }
    let count = within(PATIENCE, "memcached's port answers", async || {
        let counts = add(&connector, &site, 0, 1).await?;
        counts.first().copied().context("the command has failed")
    })
    .await?;
    ensure!(
        (last..=last + unknown).contains(&count),
        "memcached ends with {count} after {last}, with {unknown} unknown"
    );
    Ok(())
}

/// Returns the command that logs in, which is empty unless the cluster checks rights.
fn login_command(site: &Site) -> String {
    let Some(token) = site.progress.token.lock().clone() else {
        return String::new();
    };
    let secret = format!("_token {token}");
    format!("set login 0 0 {}\r\n{secret}\r\n", secret.len())
}

/// Adds to the counter several times through a random node, and returns the sums that it gets.
async fn add(connector: &Connector, site: &Site, delta: u64, times: usize) -> Result<Vec<u64>> {
    let login = login_command(site);
    let additions = format!("ma memcached-counter N0 J{delta} D{delta} v\r\n").repeat(times);
    let commands = format!("{login}{additions}quit\r\n");

    let mut replies = String::new();
    let exchange = async {
        let node = rand::random_range(1..=site.machines.len());
        let mut stream = connector.connect(&address(node)).await?;
        stream.write_all(commands.as_bytes()).await?;
        stream.read_to_string(&mut replies).await
    };
    tokio::time::timeout(std::time::Duration::from_secs(15), exchange).await??;
    ensure!(replies.ends_with('\n'), "{replies:?}");
    // The other lines are headers and errors.
    Ok(replies
        .lines()
        .filter_map(|line| line.parse().ok())
        .collect())
}
