//! Increments a counter through memcached's protocol. Each reply must be the next number, unless a
//! connection has broken since.

use anyhow::{Result, ensure};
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
        let Ok(count) = add(&connector, &site, 1).await else {
            unknown += 1;
            continue;
        };
        ensure!(
            (last + 1..=last + 1 + unknown).contains(&count),
            "memcached counts {count} after {last}, with {unknown} unknown"
        );
        unknown -= count - last - 1;
        last = count;
    }
    let count = within(PATIENCE, "memcached's port answers", async || {
        add(&connector, &site, 0).await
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

/// Adds to the counter through a random node, and returns the sum.
async fn add(connector: &Connector, site: &Site, delta: u64) -> Result<u64> {
    let login = login_command(site);
    let commands = format!("{login}ma memcached-counter N0 J{delta} D{delta} v\r\nquit\r\n");

    let mut replies = String::new();
    let exchange = async {
        let node = rand::random_range(1..=site.machines.len());
        let mut stream = connector.connect(&address(node)).await?;
        stream.write_all(commands.as_bytes()).await?;
        stream.read_to_string(&mut replies).await
    };
    tokio::time::timeout(std::time::Duration::from_secs(15), exchange).await??;
    ensure!(
        replies.contains("VA ") && replies.ends_with('\n'),
        "{replies:?}"
    );
    Ok(replies.lines().last().unwrap_or_default().parse()?)
}
