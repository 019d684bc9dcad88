//! Appends to lists in MULTI, and passes jobs to a blocked worker, through Redis's protocol.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_platform::Connector;
use cirrus_tests::redis::{Appends, RedisClient, show};
use cirrus_tests::wait::within;
use tokio::time::timeout;

use super::Site;
use crate::network::address;
use crate::progress::PATIENCE;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

async fn connect(connector: &Connector, site: &Site) -> Result<RedisClient> {
    let node = rand::random_range(1..=site.machines.len());
    let stream = connector.connect(&address(node)).await?;
    let mut client = RedisClient::new(Box::new(stream));

    let token = site.progress.token.lock().clone();
    if let Some(token) = token {
        client.expect(&format!("AUTH {token}"), "OK").await?;
    }
    Ok(client)
}

pub(super) async fn run(connector: Connector, site: Site) -> Result<()> {
    let appends = Appends::default();
    let append = async || {
        while site.goes_on(800).await {
            // The history has noted that the outcome is unknown.
            let _ = timeout(ATTEMPT_TIMEOUT, async {
                appends
                    .run_one(&mut connect(&connector, &site).await?, rand::random())
                    .await
            })
            .await;
        }
    };
    let ((), (), woken) = tokio::join!(append(), append(), wake_worker(&connector, &site));
    woken?;

    let read = async || {
        timeout(ATTEMPT_TIMEOUT, async {
            Appends::read_lists(&mut connect(&connector, &site).await?).await
        })
        .await?
    };
    appends.check(&within(PATIENCE, "Redis's port answers", read).await?)
}

/// A worker that has been blocked through the faults must get the next job, unless its connection
/// has ended.
async fn wake_worker(connector: &Connector, site: &Site) -> Result<()> {
    let Ok(Ok(mut worker)) = timeout(ATTEMPT_TIMEOUT, connect(connector, site)).await else {
        return Ok(());
    };
    let is_blocked = worker.send("BLPOP jobs 0").await.is_ok();
    while site.goes_on(500).await {}

    let push = async || {
        let attempt = async { connect(connector, site).await?.call("RPUSH jobs one").await };
        let reply = timeout(ATTEMPT_TIMEOUT, attempt).await??;
        let length: u64 = show(&reply).parse()?;
        Ok(length)
    };
    within(PATIENCE, "a job is pushed", push).await?;

    // Only sending shows that the other end has crashed.
    if !is_blocked || worker.send("PING").await.is_err() {
        return Ok(());
    }
    match worker.read().await {
        Ok(reply) => {
            let text = show(&reply);
            let is_error = text.starts_with('-');
            ensure!(text == "[jobs one]" || is_error, "the worker got {reply:?}");
        }
        Err(error) => {
            let has_timed_out = error.is::<tokio::time::error::Elapsed>();
            ensure!(!has_timed_out, "a blocked worker was not woken");
        }
    }
    Ok(())
}
