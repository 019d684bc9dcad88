//! Scenarios in which one node of three is much slower than the others.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_proto::CATALOG_SHARD;
use cirrus_tests::node_client::NodeClient;
use futures::future::join_all;

use super::cluster::{Cluster, NODES};
use super::networks::{check_warns, status_at};
use super::others;
use crate::time;

/// After this time, the clients of the other nodes must be about as quick as before.
const ADAPTS_WITHIN: Duration = Duration::from_secs(15);
const MEASURES_FOR: Duration = Duration::from_secs(8);
/// How long the leaders of an idle cluster may take to return to a node that was slow once.
const RETURNS_WITHIN: Duration = Duration::from_secs(45);
/// Longer than a first probation, and shorter than the one after a relapse.
const BETWEEN_PROBATIONS: Duration = Duration::from_secs(35);

const SLOW_SYNC: Duration = Duration::from_millis(1500);
/// The default period of a quota in Linux.
const QUOTA_PERIOD: Duration = Duration::from_millis(100);
const CLIENTS_PER_NODE: usize = 2;
/// The scenarios have the catalog and this many data shards.
const LAST_SHARD: u32 = 3;

/// What makes a node slow.
#[derive(Clone, Copy)]
pub(super) enum Sickness {
    SlowDisk,
    Starved,
}

impl Sickness {
    fn begin(self, cluster: &Cluster, id: usize) {
        let host = cluster.host(id);
        match self {
            Sickness::SlowDisk => host.disk.delay_syncs(SLOW_SYNC),
            Sickness::Starved => host.starvation.begin(QUOTA_PERIOD),
        }
    }

    fn end(self, cluster: &Cluster, id: usize) {
        let host = cluster.host(id);
        match self {
            Sickness::SlowDisk => host.disk.delay_syncs(Duration::ZERO),
            Sickness::Starved => host.starvation.end(),
        }
    }

    fn warning(self, id: usize) -> String {
        match self {
            Sickness::SlowDisk => format!("the disk of node {id} is slow"),
            Sickness::Starved => format!("the CPU of node {id} is slow"),
        }
    }
}

/// The leader of the catalog, which also leads a data shard, becomes slow, and later recovers.
pub(super) fn one_slow_node(cluster: &mut Cluster, sickness: Sickness) -> Result<()> {
    let sick = settle(cluster)?;
    let usual = load(cluster, &others(sick), MEASURES_FOR)?;

    sickness.begin(cluster, sick);
    load(cluster, &others(sick), ADAPTS_WITHIN)?;
    ensure!(!leads_any(cluster, sick), "node {sick} still leads");
    let terms = cluster.terms();

    let beside_sick_node = load(cluster, &others(sick), MEASURES_FOR)?;
    ensure!(beside_sick_node.failures == 0, "requests still fail");
    cluster.check(
        "99 % of the others' requests are answered",
        beside_sick_node.p99,
        2 * usual.p99,
    )?;

    // Without any load, the node must not seem to have recovered.
    cluster.run_for(BETWEEN_PROBATIONS)?;
    ensure!(cluster.terms() == terms, "a leader has changed again");
    check_warns(cluster, others(sick)[0], &sickness.warning(sick))?;

    sickness.end(cluster, sick);
    cluster.within(RETURNS_WITHIN, "the leaders return", |cluster| {
        cluster.leads(sick, CATALOG_SHARD)
    })?;
    let warnings = status_at(cluster, sick)?.warnings.join("\n");
    ensure!(!warnings.contains("slow"), "{warnings}");
    Ok(())
}

/// A node is starved again and again, and each time for long enough to count as slow.
pub(super) fn relapses(cluster: &mut Cluster) -> Result<()> {
    let sick = settle(cluster)?;
    let starve_until_it_leads_nothing = |cluster: &mut Cluster| {
        Sickness::Starved.begin(cluster, sick);
        cluster.within(ADAPTS_WITHIN, "the others lead all shards", |cluster| {
            let is_led = |shard_id| cluster.leader_of(shard_id).is_ok();
            !leads_any(cluster, sick) && (0..=LAST_SHARD).all(is_led)
        })?;
        Sickness::Starved.end(cluster, sick);
        anyhow::Ok(())
    };

    starve_until_it_leads_nothing(cluster)?;
    cluster.within(BETWEEN_PROBATIONS, "the leaders return", |cluster| {
        cluster.leads(sick, CATALOG_SHARD)
    })?;

    // After a relapse, the same time of health is not enough.
    starve_until_it_leads_nothing(cluster)?;
    let terms = cluster.terms();
    for _ in 0..2 {
        cluster.run_for(BETWEEN_PROBATIONS)?;
        Sickness::Starved.begin(cluster, sick);
        cluster.run_for(Duration::from_secs(6))?;
        Sickness::Starved.end(cluster, sick);
    }
    ensure!(cluster.terms() == terms, "the leaders have moved again");

    // The slow node leaves an election to the one that is well.
    let leader = cluster.leader_of(CATALOG_SHARD)?;
    cluster.kill(leader, true);
    let mut well = others(sick);
    well.retain(|id| *id != leader);
    cluster.within(ADAPTS_WITHIN, "the third node leads all", |cluster| {
        leads_any(cluster, sick) || (0..=LAST_SHARD).all(|id| cluster.leads(well[0], id))
    })?;
    ensure!(!leads_any(cluster, sick), "the slow node was elected");
    Ok(())
}

/// All nodes are starved alike, so no leader would gain by moving.
pub(super) fn all_slow(cluster: &mut Cluster) -> Result<()> {
    settle(cluster)?;
    let terms = cluster.terms();
    for id in NODES {
        Sickness::Starved.begin(cluster, id);
    }
    load(cluster, &NODES, 2 * ADAPTS_WITHIN)?;
    ensure!(cluster.terms() == terms, "a leader has moved");
    Ok(())
}

/// Waits until the leaders are where they stay, and returns that of the catalog.
fn settle(cluster: &mut Cluster) -> Result<usize> {
    // With disks of different speeds, a write would take longer if any quick node fell out.
    for host in cluster.hosts() {
        host.disk.make_typical();
    }
    cluster.run_for(Duration::from_secs(8))?;
    cluster.leader_of(CATALOG_SHARD)
}

fn leads_any(cluster: &Cluster, id: usize) -> bool {
    (0..=LAST_SHARD).any(|shard_id| cluster.leads(id, shard_id))
}

/// What the clients have seen.
struct Latency {
    p99: Duration,
    failures: usize,
}

/// How one request has gone.
struct Outcome {
    took: Duration,
    has_failed: bool,
}

/// Lets clients of these nodes write and read keys of all shards.
fn load(cluster: &mut Cluster, ids: &[usize], duration: Duration) -> Result<Latency> {
    let until = time::now() + duration;
    let mut working = Vec::new();
    for id in ids {
        for _ in 0..CLIENTS_PER_NODE {
            working.push(work(cluster.client(*id, Duration::from_secs(2))?, until));
        }
    }

    let by_client = cluster.block_on(join_all(working))?;
    let mut outcomes: Vec<Outcome> = by_client.into_iter().flatten().collect();
    outcomes.sort_by_key(|outcome| outcome.took);
    Ok(Latency {
        p99: outcomes[outcomes.len() * 99 / 100].took,
        failures: outcomes.iter().filter(|outcome| outcome.has_failed).count(),
    })
}

async fn work(client: NodeClient, until: Duration) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    while time::now() < until {
        let key = format!("key-{}", rand::random_range(0..100));
        let began = time::now();
        let has_failed = if outcomes.len().is_multiple_of(2) {
            client.put(&key, "value").await.is_err()
        } else {
            client.value(&key).await.is_err()
        };
        outcomes.push(Outcome {
            took: time::now() - began,
            has_failed,
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    outcomes
}
