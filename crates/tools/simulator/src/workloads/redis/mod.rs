//! Appends to lists in MULTI, and passes jobs to a blocked worker, through Redis's protocol.
//! Scripts and subscribers run beside that.

mod pubsub;
mod scripts;

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_platform::Connector;
use cirrus_redis_commands::Reply;
use cirrus_tests::redis::{Appends, RedisClient, show};
use cirrus_tests::wait::within;
use rand::seq::SliceRandom as _;
use tokio::time::timeout;

use super::Site;
use crate::network::address;
use crate::progress::PATIENCE;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// What a client knows about a command that it has sent.
#[derive(Debug)]
enum Outcome {
    Acknowledged,
    /// With this error. It must have no effect.
    Refused(String),
    /// It may take effect at any later time, but only once.
    Unknown,
}

impl Outcome {
    fn of(reply: Reply) -> Outcome {
        match reply {
            Reply::Error(error) => Outcome::Refused(error),
            _ => Outcome::Acknowledged,
        }
    }

    fn is_acknowledged(&self) -> bool {
        matches!(self, Outcome::Acknowledged)
    }
}

/// Returns the nodes that are in service, of which there is at least one, in a random order.
fn shuffled_nodes(site: &Site) -> Vec<usize> {
    let mut nodes = Vec::from_iter(site.progress.in_service.lock().clone());
    nodes.shuffle(&mut rand::rng());
    nodes
}

async fn connect(connector: &Connector, site: &Site) -> Result<RedisClient> {
    connect_to(connector, site, shuffled_nodes(site)[0]).await
}

async fn connect_to(connector: &Connector, site: &Site, node: usize) -> Result<RedisClient> {
    let stream = connector.connect(&address(node)).await?;
    let mut client = RedisClient::new(Box::new(stream));

    let token = site.progress.token.lock().clone();
    if let Some(token) = token {
        client.expect(&format!("AUTH {token}"), "OK").await?;
    }
    Ok(client)
}

/// Sends one command to a random node.
async fn call(connector: &Connector, site: &Site, command: &str) -> Result<Reply> {
    let attempt = async { connect(connector, site).await?.call(command).await };
    timeout(ATTEMPT_TIMEOUT, attempt).await?
}

pub(super) async fn run(connector: Connector, site: Site) -> Result<()> {
    tokio::try_join!(
        append_to_lists(&connector, &site),
        wake_worker(&connector, &site),
        scripts::run(&connector, &site),
        pubsub::run(&connector, &site),
    )?;
    Ok(())
}

async fn append_to_lists(connector: &Connector, site: &Site) -> Result<()> {
    let appends = Appends::default();
    let append = async || {
        while site.goes_on(800).await {
            // The history has noted that the outcome is unknown.
            let _ = timeout(ATTEMPT_TIMEOUT, async {
                appends
                    .run_one(&mut connect(connector, site).await?, rand::random())
                    .await
            })
            .await;
        }
    };
    tokio::join!(append(), append());

    let read = async || {
        timeout(ATTEMPT_TIMEOUT, async {
            Appends::read_lists(&mut connect(connector, site).await?).await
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
        let reply = call(connector, site, "RPUSH jobs one").await?;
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
