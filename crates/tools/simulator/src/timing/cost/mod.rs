//! Fixed loads on three healthy nodes, for `scripts/ci/cost`. A load is exactly the same in each
//! run, so its instructions can be counted.
//!
//! Much of a request's cost is its share of a log entry, so batches must form as in a real cluster.
//! Every message, fsync and piece of blocking work therefore takes a fixed, short time. Real nodes
//! under Valgrind would be so slow that their batches formed differently in each run.

mod callgrind;
mod requests;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Client, ClientConfig};
use cirrus_platform::Connector;
use clap::ValueEnum as _;
use futures::future::try_join_all;

use self::requests::{Request, Sender};
use super::SHARD;
use super::cluster::{Cluster, NODES};
use crate::host::Settings;
use crate::network::{CLIENTS, address};
use crate::observer::Observer;

/// Enough time for the leaders to be spread over the nodes, and for the feature level to be raised.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Enough time for what follows the last answer, such as applying on followers.
const AFTERMATH_TIME: Duration = Duration::from_millis(100);
/// Every second client begins this much later. Real clients fall into two such groups, since a
/// leader has two proposals in flight. Here, computing takes no time, so nothing would part them.
const SECOND_GROUP_DELAY: Duration = Duration::from_millis(3);
/// How often each client sends before the counting begins.
const WARM_UP_ROUNDS: usize = 4;

/// What is counted. Its name is that of the request, as in `put`, perhaps with a route, as in
/// `put:8-shards` and `put:forwarded`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    request: Request,
    route: Route,
}

/// How requests reach their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// There is one shard, and the clients use its leader.
    OneShard,
    /// There are eight shards, and the clients use the leader of each.
    EightShards,
    /// There is one shard, and the clients reach only a follower.
    Forwarded,
}

impl FromStr for Load {
    type Err = String;

    fn from_str(name: &str) -> Result<Load, String> {
        let (request, route) = match name.split_once(':') {
            None => (name, Route::OneShard),
            Some((request, "8-shards")) => (request, Route::EightShards),
            Some((request, "forwarded")) => (request, Route::Forwarded),
            Some((_, other)) => return Err(format!("{other:?} is not 8-shards or forwarded")),
        };

        let ignores_case = false;
        let request = Request::from_str(request, ignores_case)?;
        Ok(Load { request, route })
    }
}

/// What the counted part of a load has done. It is printed as three numbers.
pub(crate) struct Counts {
    requests: usize,
    log: LogSize,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogSize { entries, bytes } = self.log;
        write!(f, "{} {entries} {bytes}", self.requests)
    }
}

/// What one node has logged, on average. Each node has a replica of every shard.
#[derive(Clone, Copy)]
struct LogSize {
    entries: u64,
    bytes: u64,
}

impl LogSize {
    fn of(cluster: &Cluster) -> LogSize {
        let nodes = NODES.len() as u64;
        LogSize {
            entries: cluster.counter("cirrus_proposals_applied_total") / nodes,
            bytes: cluster.counter("cirrus_log_append_bytes_total") / nodes,
        }
    }

    fn since(self, earlier: LogSize) -> LogSize {
        LogSize {
            entries: self.entries - earlier.entries,
            bytes: self.bytes - earlier.bytes,
        }
    }
}

/// Starts a cluster, warms it up, and runs the load. Fails if any request does.
pub(crate) fn run(load: Load, seed: u64, observer: &Observer) -> Result<Counts> {
    let mut settings = Settings::defaults();
    settings.shards = match load.route {
        Route::OneShard | Route::Forwarded => 1,
        Route::EightShards => 8,
    };
    // The process ends after this run, so the nodes need not be dropped.
    let cluster = Box::leak(Box::new(Cluster::start_regular(seed, settings, observer)?));
    cluster.run_for(SETTLE_TIME)?;

    let senders = prepare_senders(cluster, load)?;
    let senders = send(cluster, senders, WARM_UP_ROUNDS)?;

    let terms = cluster.terms();
    let log_before = LogSize::of(cluster);
    ensure!(
        log_before.entries > 0 && log_before.bytes > 0,
        "the log's metrics have other names"
    );

    let rounds = load.request.rounds();
    let senders = callgrind::count(|| send(cluster, senders, rounds))?;
    ensure!(
        cluster.terms() == terms,
        "an election or a split has disturbed the load"
    );

    Ok(Counts {
        requests: senders.len() * rounds * load.request.requests_in_flight(),
        log: LogSize::of(cluster).since(log_before),
    })
}

/// Stores what the load needs, and returns its clients.
fn prepare_senders(cluster: &mut Cluster, load: Load) -> Result<Vec<Sender>> {
    let network = cluster.network();
    let connector = match load.route {
        Route::OneShard | Route::EightShards => network.connector(CLIENTS),
        Route::Forwarded => {
            let leader = cluster.leader_of(SHARD)?;
            let follower = NODES.into_iter().find(|id| *id != leader);
            network.connector_to(CLIENTS, address(follower.context("no follower")?))
        }
    };
    let config = ClientConfig {
        connector: connector.clone(),
        request_ids: load.request.has_request_id(),
        ..cluster.client_config()
    };

    cluster.block_on(connect_senders(load.request, config, connector))?
}

async fn connect_senders(
    request: Request,
    config: ClientConfig,
    connector: Connector,
) -> Result<Vec<Sender>> {
    let client = Client::connect(config).await?;
    request
        .prepare(&client.without_pipelining(), &connector)
        .await?;

    let mut senders = Vec::new();
    for number in 0..request.clients() {
        senders.push(Sender::connect(request, number, &client, &connector).await?);
    }
    Ok(senders)
}

/// Lets all clients send requests, round after round, until the cluster has finished them.
fn send(cluster: &mut Cluster, senders: Vec<Sender>, rounds: usize) -> Result<Vec<Sender>> {
    let repeat = |(number, mut sender): (usize, Sender)| async move {
        if number % 2 == 1 {
            tokio::time::sleep(SECOND_GROUP_DELAY).await;
        }
        for _ in 0..rounds {
            sender.send().await?;
        }
        anyhow::Ok(sender)
    };

    let repeating: Vec<_> = senders.into_iter().enumerate().map(repeat).collect();
    let senders = cluster.block_on(try_join_all(repeating))??;
    cluster.run_for(AFTERMATH_TIME)?;
    Ok(senders)
}
