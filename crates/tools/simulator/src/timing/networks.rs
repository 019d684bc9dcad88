//! Scenarios in which the network breaks by halves, or addresses lead to the wrong nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::CATALOG_SHARD;
use cirrus_proto::v1::{StatusRequest, StatusResponse, StatusScope};

use super::cluster::{Cluster, NODES};
use super::{SHARD, keys, others};
use crate::broken_links::{Breakage, check_all_serve};
use crate::network::CLIENTS;
use crate::progress::PATIENCE;
use crate::time;

/// How long a leader to which nobody can connect may keep its shards.
const HANDS_OVER_WITHIN: Duration = Duration::from_secs(5);
/// How long the nodes may take to serve all shards again.
const SERVES_WITHIN: Duration = Duration::from_secs(7);
/// For how long the leaders must stay where they are. This covers the pauses after a first failure.
const STEADY_FOR: Duration = Duration::from_secs(12);

pub(super) fn check_serve(cluster: &mut Cluster, ids: &[usize], bound: Duration) -> Result<()> {
    let checking = check_all_serve(
        cluster.network().connector(CLIENTS),
        None,
        ids.to_vec(),
        bound,
    );
    cluster.block_on(checking)?
}

pub(super) fn status_at(cluster: &mut Cluster, id: usize) -> Result<StatusResponse> {
    let mut client = cluster.client(id, PATIENCE)?.cluster;
    let request: StatusRequest = StatusScope::Cluster.into();
    Ok(cluster
        .block_on(async move { client.status(request).await })??
        .into_inner())
}

/// Checks that a node's status names the problem, and gives no advice that would do harm.
pub(super) fn check_warns(cluster: &mut Cluster, id: usize, expected: &str) -> Result<()> {
    let warnings = status_at(cluster, id)?.warnings.join("\n");
    let misleads = warnings.contains("cirrus recover") || warnings.contains("start it");
    ensure!(
        warnings.contains(expected) && !misleads,
        "node {id} should warn of {expected:?}, and says: {warnings}"
    );
    Ok(())
}

/// Checks that these nodes become ready and stay so, and that no shard changes its leader any more.
fn check_steady(cluster: &mut Cluster, ids: &[usize]) -> Result<()> {
    let are_ready = |cluster: &Cluster| ids.iter().all(|id| cluster.not_ready(*id).is_none());
    cluster.within(SERVES_WITHIN, "the connected nodes are ready", are_ready)?;
    // Shards may still move on to the leaders that the layout prefers.
    cluster.run_for(Duration::from_secs(5))?;
    let before = cluster.terms();
    for _ in 0..STEADY_FOR.as_secs() {
        cluster.run_for(Duration::from_secs(1))?;
        ensure!(are_ready(cluster), "a connected node is no longer ready");
    }
    ensure!(
        cluster.terms() == before,
        "the terms went from {before:?} to {:?}",
        cluster.terms()
    );
    Ok(())
}

fn repair_links_and_settle(cluster: &mut Cluster) -> Result<()> {
    cluster.network().block(BTreeSet::new(), false);
    cluster.start_again(&[])
}

/// All nodes start while each address leads to another node. They open connections then, since
/// requests arrive.
pub(super) fn stale_names(cluster: &mut Cluster) -> Result<()> {
    cluster.stop(&NODES, PATIENCE)?;
    cluster.network().misdirect(true);
    cluster.switch_on(&NODES)?;
    cluster.run_for(Duration::from_secs(3))?;
    cluster.network().misdirect(false);
    check_serve(cluster, &NODES, SERVES_WITHIN)?;
    cluster.start_again(&[])?;

    // The same while the nodes run, and forward requests to the leaders that they know.
    cluster.network().misdirect(true);
    let refused = check_serve(cluster, &NODES, Duration::ZERO);
    ensure!(refused.is_err(), "the addresses were not wrong");
    cluster.run_for(Duration::from_secs(2))?;
    cluster.network().misdirect(false);
    check_serve(cluster, &NODES, SERVES_WITHIN)?;
    cluster.start_again(&[])?;
    let status = status_at(cluster, 1)?;
    ensure!(
        status.nodes.iter().all(|node| node.details.is_some()),
        "a node does not answer: {:?}",
        status.warnings
    );
    Ok(())
}

/// Nobody can connect to the leader of the catalog, whose shards sleep.
pub(super) fn unreachable_leader(cluster: &mut Cluster) -> Result<()> {
    cluster.run_for(Duration::from_secs(5))?;
    let leader = cluster.leader_of(0)?;
    let led: Vec<u32> = (0..=3)
        .filter(|shard_id| cluster.leader_of(*shard_id).is_ok_and(|id| id == leader))
        .collect();
    ensure!(led.len() > 1, "node {leader} leads no data shard");
    cluster
        .network()
        .block(Breakage::Incoming(leader).blocked(NODES.len()), false);
    let successors = others(leader);
    cluster.within(HANDS_OVER_WITHIN, "the others lead its shards", |cluster| {
        let has_moved = |shard_id: &u32| successors.iter().any(|id| cluster.leads(*id, *shard_id));
        led.iter().all(has_moved)
    })?;

    check_serve(cluster, &NODES, SERVES_WITHIN)?;
    check_steady(cluster, &others(leader))?;
    for id in NODES {
        check_warns(cluster, id, &format!("cannot connect to node {leader}"))?;
    }
    repair_links_and_settle(cluster)
}

/// Nobody can connect to a leader that has lost its disk, and so knows no members of the cluster.
pub(super) fn leader_without_catalog(cluster: &mut Cluster) -> Result<()> {
    // The layout prefers this leader, so the shard returns to it.
    cluster.run_for(Duration::from_secs(5))?;
    let wiped = cluster.leader_of(SHARD)?;
    cluster.kill(wiped, false);
    cluster.wipe(wiped);
    cluster.switch_on(&[wiped])?;

    let catalog_replica =
        |cluster: &Cluster| cluster.node(wiped)?.replication().shard(CATALOG_SHARD);
    cluster.within(PATIENCE, "it has an empty catalog", |cluster| {
        catalog_replica(cluster).is_some()
    })?;
    cluster.host(wiped).controls().stall_catalog();
    cluster.within(PATIENCE, "the wiped node leads again", |cluster| {
        cluster.leads(wiped, SHARD)
    })?;

    let catalog = catalog_replica(cluster).context("the catalog's replica is gone")?;
    ensure!(catalog.applied_next() == 0, "node {wiped} has the catalog");

    cluster
        .network()
        .block(Breakage::Incoming(wiped).blocked(NODES.len()), false);
    let successors = others(wiped);
    cluster.within(HANDS_OVER_WITHIN, "another node leads", |cluster| {
        successors.iter().any(|id| cluster.leads(*id, SHARD))
    })?;
    check_serve(cluster, &successors, SERVES_WITHIN)
}

/// A leader can no longer connect to any node.
pub(super) fn no_way_out(cluster: &mut Cluster) -> Result<()> {
    let mute = cluster.leader_of(SHARD)?;
    let is_elsewhere = |shard_id: &u32| !cluster.leads(mute, *shard_id);
    let untouched: Vec<(u32, u64)> = cluster
        .terms()
        .into_iter()
        .filter(|(shard_id, _)| is_elsewhere(shard_id))
        .collect();
    cluster
        .network()
        .block(Breakage::Outgoing(mute).blocked(NODES.len()), false);
    check_serve(cluster, &others(mute), SERVES_WITHIN)?;

    let says_so = |cluster: &Cluster| {
        cluster
            .not_ready(mute)
            .is_some_and(|why| why.starts_with("cannot connect to"))
    };
    cluster.within(SERVES_WITHIN, "it says why it is not ready", says_so)?;

    // Its answers come by their deadline, too.
    let refused = check_serve(cluster, &[mute], Duration::from_secs(1))
        .err()
        .map(|error| error.to_string());
    ensure!(
        refused
            .as_ref()
            .is_some_and(|why| why.contains("did not succeed")),
        "{refused:?}"
    );
    check_steady(cluster, &others(mute))?;
    ensure!(
        says_so(cluster),
        "node {mute} says {:?}",
        cluster.not_ready(mute)
    );
    let terms = cluster.terms();
    ensure!(
        untouched.iter().all(|(id, term)| terms[id] == *term),
        "the terms went from {untouched:?} to {terms:?}"
    );
    check_warns(
        cluster,
        others(mute)[0],
        &format!("node {mute} cannot connect to"),
    )?;
    repair_links_and_settle(cluster)
}

/// Nodes 1 and 2 do not reach each other.
pub(super) fn broken_link(cluster: &mut Cluster) -> Result<()> {
    cluster
        .network()
        .block(Breakage::BothWays(1, 2).blocked(NODES.len()), false);
    check_serve(cluster, &NODES, SERVES_WITHIN)?;
    check_steady(cluster, &NODES)?;
    for id in NODES {
        check_warns(cluster, id, "the link between nodes 1 and 2 is broken")?;
    }

    // A link that works only now and then moves no leader.
    let before = cluster.terms();
    for _ in 0..2 {
        cluster.network().block(BTreeSet::new(), false);
        cluster.run_for(Duration::from_secs(4))?;
        cluster
            .network()
            .block(Breakage::BothWays(1, 2).blocked(NODES.len()), false);
        cluster.run_for(Duration::from_secs(5))?;
    }
    ensure!(
        cluster.terms() == before,
        "the terms went from {before:?} to {:?}",
        cluster.terms()
    );
    repair_links_and_settle(cluster)
}

/// Each of five nodes has a broken link, so that no choice of leaders lets all nodes call them
/// directly.
pub(super) fn broken_links(cluster: &mut Cluster) -> Result<()> {
    let ids = [1, 2, 3, 4, 5];
    // The new cluster first spreads its replicas.
    cluster.run_for(Duration::from_secs(10))?;
    let pairs = [(1, 2), (3, 4), (5, 1)]
        .map(|(one, other)| Breakage::BothWays(one, other).blocked(ids.len()));
    cluster
        .network()
        .block(pairs.into_iter().flatten().collect(), false);
    check_serve(cluster, &ids, SERVES_WITHIN)?;
    // One replica of the catalog cannot hear its leader, whichever that is. Its node forwards
    // requests all the same.
    check_steady(cluster, &[])?;
    check_serve(cluster, &ids, Duration::from_secs(1))?;
    let status = status_at(cluster, 1)?;
    ensure!(
        status.nodes.iter().all(|node| node.details.is_some()),
        "a node does not answer: {:?}",
        status.warnings
    );
    check_warns(cluster, 1, "the link between nodes 3 and 4 is broken")
}

/// A put takes hardly longer among many than alone: it does not wait a round trip until it is
/// proposed.
pub(super) fn distance(cluster: &mut Cluster) -> Result<()> {
    const ONE_WAY: Duration = Duration::from_millis(30);
    cluster.network().set_distance(ONE_WAY);
    cluster.run_for(Duration::from_secs(10))?;
    let keys = keys(cluster, "far", 32)?;
    let leader = cluster.leader_of(SHARD)?;
    let mut median = |count: usize| {
        let client = cluster.client(leader, PATIENCE)?;
        let keys = keys[..count].to_vec();
        let write = async move |key: &String| {
            let mut times = Vec::new();
            for _ in 0..30 {
                tokio::time::sleep(ONE_WAY.mul_f64(rand::random_range(0.0..2.0))).await;
                let began = time::now();
                client.put(key, "").await?;
                times.push(time::now() - began);
            }
            anyhow::Ok(times)
        };
        let mut times = cluster
            .block_on(async move {
                futures::future::try_join_all(keys.iter().map(|key| write(key))).await
            })??
            .concat();
        times.sort_unstable();
        anyhow::Ok(times[times.len() / 2])
    };
    let alone = median(1)?;
    let among_many = median(32)?;
    cluster.check("a put among many is answered", among_many, alone + ONE_WAY)
}
