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

async fn add(connector: &Connector, site: &Site, delta: u64) -> Result<u64> {
    let secret = site
        .progress
        .token
        .lock()
        .as_ref()
        .map(|token| format!("_token {token}"));
    let login = secret
        .map(|secret| format!("set login 0 0 {}\r\n{secret}\r\n", secret.len()))
        .unwrap_or_default();
    let mut replies = String::new();
    let exchange = async {
        let mut stream = connector
            .connect(&address(rand::random_range(1..=site.machines.len())))
            .await?;
        stream
            .write_all(
                format!("{login}ma memcached-counter N0 J{delta} D{delta} v\r\nquit\r\n")
                    .as_bytes(),
            )
            .await?;
        stream.read_to_string(&mut replies).await
    };
    tokio::time::timeout(std::time::Duration::from_secs(15), exchange).await??;
    ensure!(
        replies.contains("VA ") && replies.ends_with('\n'),
        "{replies:?}"
    );
    Ok(replies.lines().last().unwrap_or_default().parse()?)
}
