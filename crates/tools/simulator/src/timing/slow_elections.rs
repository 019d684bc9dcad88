//! Scenarios in which a leader must be elected although the disks or the links are slow.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::cluster::{Cluster, NODES};
use super::networks::{check_serve, status_at};
use super::{HANDOVER_OUTAGE_MAX, SHARD, all_sleep, check_outage, load, others};
use crate::progress::PATIENCE;
use crate::time;

/// The number of data shards, which all share each node's log.
pub(super) const SHARDS: u32 = 8;
const SYNC_DELAY: Duration = Duration::from_secs(1);
/// How long it may take until every shard takes writes through every remaining node.
const SERVES_WITHIN: Duration = Duration::from_secs(15);
/// How many elections a shard may need. The second one is for split votes.
const ELECTIONS_MAX: u64 = 2;

fn slow_down_disks(cluster: &Cluster) {
    for host in cluster.hosts() {
        host.disk.delay_syncs(SYNC_DELAY);
    }
}

/// Lets the leader of [`SHARD`] fail, and checks that the other nodes soon serve all shards.
fn replace_leader(
    cluster: &mut Cluster,
    fault: impl FnOnce(&mut Cluster, usize) -> Result<()>,
) -> Result<()> {
    let leader = cluster.leader_of(SHARD)?;
    let survivors: Vec<usize> = cluster.ids().filter(|id| *id != leader).collect();
    let term = cluster.terms()[&SHARD];
    let began = time::now();
    fault(cluster, leader)?;

    cluster.within(SERVES_WITHIN, "an election has begun", |cluster| {
        cluster.terms()[&SHARD] > term
    })?;
    let warnings = status_at(cluster, survivors[0])?.warnings.join("\n");
    ensure!(!warnings.contains("cirrus recover"), "{warnings}");

    check_serve(cluster, &survivors, SERVES_WITHIN)?;
    cluster.check("all shards serve", time::now() - began, SERVES_WITHIN)?;
    let elections = cluster.terms()[&SHARD] - term;
    ensure!(elections <= ELECTIONS_MAX, "it took {elections} elections");
    Ok(())
}

/// Like [`replace_leader`], while clients write to disks that have been slow for a while.
fn replace_busy_leader(
    cluster: &mut Cluster,
    fault: impl FnOnce(&mut Cluster, usize) -> Result<()>,
) -> Result<()> {
    let _running = load(cluster, &NODES)?;
    slow_down_disks(cluster);
    cluster.run_for(Duration::from_secs(8))?;
    replace_leader(cluster, fault)
}

fn end_process(cluster: &mut Cluster, id: usize) -> Result<()> {
    cluster.kill(id, false);
    Ok(())
}

fn cut_power(cluster: &mut Cluster, id: usize) -> Result<()> {
    cluster.kill(id, true);
    Ok(())
}

pub(super) fn kill(cluster: &mut Cluster) -> Result<()> {
    replace_busy_leader(cluster, end_process)
}

pub(super) fn power_cut(cluster: &mut Cluster) -> Result<()> {
    replace_busy_leader(cluster, cut_power)
}

pub(super) fn stop(cluster: &mut Cluster) -> Result<()> {
    replace_busy_leader(cluster, |cluster, id| cluster.stop(&[id], SERVES_WITHIN))
}

/// The disks become slow while all shards sleep, so no node has measured them.
pub(super) fn asleep(cluster: &mut Cluster) -> Result<()> {
    // The new cluster first spreads its replicas.
    cluster.run_for(Duration::from_secs(30))?;
    cluster.within(PATIENCE, "all replicas sleep", all_sleep)?;
    slow_down_disks(cluster);
    replace_leader(cluster, cut_power)
}

/// All nodes lose power, and start on slow disks.
pub(super) fn cold_start(cluster: &mut Cluster) -> Result<()> {
    for id in NODES {
        cut_power(cluster, id)?;
    }
    slow_down_disks(cluster);

    let began = time::now();
    cluster.switch_on(&NODES)?;
    cluster.within(SERVES_WITHIN, "all nodes run", |cluster| {
        NODES.iter().all(|id| cluster.node(*id).is_some())
    })?;
    check_serve(cluster, &NODES, SERVES_WITHIN)?;
    cluster.check("all shards serve", time::now() - began, SERVES_WITHIN)
}

/// While the new node waits, it has no shard, and measures its slow disk again and again.
pub(super) fn first_start(cluster: &mut Cluster) -> Result<()> {
    const NEW_NODE: usize = 4;
    for id in NODES {
        end_process(cluster, id)?;
    }

    cluster.host(NEW_NODE).disk.delay_syncs(SYNC_DELAY);
    cluster.switch_on(&[NEW_NODE])?;
    cluster.run_for(Duration::from_secs(20))?;

    cluster.host(NEW_NODE).disk.delay_syncs(Duration::ZERO);
    cluster.switch_on(&NODES)?;
    cluster.within(PATIENCE, "the new node is ready", |cluster| {
        cluster.not_ready(NEW_NODE).is_none()
    })
}

/// A round trip takes longer than the interval between heartbeats, and than the random part of an
/// election timeout.
pub(super) fn slow_links(cluster: &mut Cluster) -> Result<()> {
    cluster.network().set_distance(Duration::from_millis(125));
    cluster.run_for(Duration::from_secs(5))?;
    check_serve(cluster, &NODES, SERVES_WITHIN)?;
    replace_leader(cluster, cut_power)
}

/// A leader whose disk alone is slow hands over as quickly as a healthy one.
pub(super) fn slow_leader_stops(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader_of(SHARD)?;
    let running = load(cluster, &others(leader))?;
    for host in cluster.hosts().filter(|host| host.id == leader) {
        host.disk.delay_syncs(SYNC_DELAY);
    }
    cluster.run_for(Duration::from_millis(200))?;
    cluster.stop(&[leader], SERVES_WITHIN)?;
    check_outage(cluster, running, HANDOVER_OUTAGE_MAX)
}
