//! Floods the cluster with increments whenever the fault "overload" asks for it, and checks that
//! those that were refused have had no effect.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_platform::{Connector, threads};
use cirrus_proto::v1::IncrementRequest;
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::wait::within;
use tonic::Status;

use super::Site;
use crate::network::address;
use crate::open_loop::{self, Ended, Fate, count};
use crate::progress::PATIENCE;

/// During a flood, each shard serves at most 100 commands a second.
const COMMAND_TIME: Duration = Duration::from_millis(10);
const REQUESTS_PER_SECOND: u32 = 400;
const TIMEOUT: Duration = Duration::from_secs(1);
/// Each is a user of its own.
const COUNTERS: usize = 16;

fn counter(number: usize) -> String {
    format!("flood-{}", number % COUNTERS)
}

pub(super) async fn run(client: Client, connector: Connector, site: Site) -> Result<()> {
    let mut ended = Vec::new();
    while site.goes_on(200).await {
        let wanted = site.progress.wanted_flood.lock().take();
        if let Some(duration) = wanted {
            ended.extend(flood(&connector, &site, duration).await?);
        }
    }
    if ended.is_empty() {
        return Ok(());
    }

    let mut sum = 0;
    for number in 0..COUNTERS {
        let value = within(PATIENCE, "a counter of the floods is read", async || {
            Ok(client.increment(counter(number), 0).await?)
        });
        sum += value.await? as usize;
    }

    let done = count(&ended, Fate::Done);
    let unknown = count(&ended, Fate::Unknown);
    ensure!(
        (done..=done + unknown).contains(&sum),
        "floods have added {sum}, with {done} increments acknowledged and {unknown} unknown"
    );
    Ok(())
}

/// Slows all shards down, and sends more increments than they can serve, to all nodes in turn.
async fn flood(connector: &Connector, site: &Site, duration: Duration) -> Result<Vec<Ended>> {
    let mut nodes = Vec::new();
    for id in 1..=site.machines.len() {
        let node = NodeClient::with_connector(&address(id), TIMEOUT, connector.clone())?;
        nodes.push(node);
    }
    let token = site.progress.token.lock().clone();
    let send = |number: usize| {
        let node = nodes[number % nodes.len()].clone();
        increment(node, counter(number), token.clone())
    };

    threads::simulate_command_time(Some(COMMAND_TIME));
    let sending = open_loop::run(REQUESTS_PER_SECOND, duration, send);
    let recovering = async {
        tokio::time::sleep(duration).await;
        threads::simulate_command_time(None);
    };
    let (ended, ()) = tokio::join!(sending, recovering);
    ended
}

/// Sends one increment, without a request id.
async fn increment(mut node: NodeClient, key: String, token: Option<String>) -> Result<(), Status> {
    let mut request = tonic::Request::new(IncrementRequest {
        key: key.into(),
        delta: 1,
        ..IncrementRequest::default()
    });
    if let Some(token) = token {
        let header = format!("Bearer {token}").parse().expect("a token is ASCII");
        request.metadata_mut().insert("authorization", header);
    }

    // The client's own timer does not cover the time that it takes to connect.
    match tokio::time::timeout(2 * TIMEOUT, node.key_value.increment(request)).await {
        Ok(answer) => answer.map(drop),
        Err(_elapsed) => Err(Status::cancelled("no answer")),
    }
}
