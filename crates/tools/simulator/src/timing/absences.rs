//! Checks that idle shards sleep while a node is away, and wake when that is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_proto::v1::ReadConsistency;

use super::cluster::Cluster;
use super::readiness::{QUIET_TIME, applied_indexes};
use super::{REPORTS_WITHIN, all_sleep, all_sleep_on, check_refuses_in_time, keys};
use crate::progress::PATIENCE;

const STAYING: [usize; 2] = [1, 2];
const AWAY: usize = 3;

/// How long the shards may take to replace their leaders, and to fall asleep.
const SLEEPS_WITHIN: Duration = Duration::from_secs(10);
/// How long the heartbeats are counted. One shard that is awake sends ten in a second.
const COUNTED_TIME: Duration = Duration::from_secs(10);
/// How long a node may take to catch up. An attempt to connect that began before its return may
/// take 2 s to fail.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Absence {
    Killed,
    Paused,
    CutOff,
}

impl Absence {
    fn begin(self, cluster: &mut Cluster) {
        match self {
            Absence::Killed => cluster.kill(AWAY, false),
            Absence::Paused => cluster.pause(AWAY),
            Absence::CutOff => cluster.isolate(AWAY),
        }
    }

    fn end(self, cluster: &mut Cluster) -> Result<()> {
        match self {
            Absence::Killed => cluster.switch_on(&[AWAY])?,
            Absence::Paused => cluster.resume(AWAY),
            Absence::CutOff => cluster.network().cut(BTreeSet::new()),
        }
        Ok(())
    }
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let key = keys(cluster, "key", 1)?.concat();
    for absence in [Absence::Killed, Absence::Paused, Absence::CutOff] {
        cluster.within(PATIENCE, "all replicas sleep", all_sleep)?;
        absence.begin(cluster);
        // A follower sleeps on for a second after its leader has gone.
        cluster.run_for(Duration::from_secs(2))?;
        wait_until_the_others_sleep(cluster)?;

        write_and_read(cluster, &key, &format!("{absence:?}"))?;
        cluster.run_for(QUIET_TIME)?;
        check_no_heartbeats(cluster)?;
        check_return(cluster, absence)?;
    }
    check_lost_quorum_is_noticed(cluster)
}

fn wait_until_the_others_sleep(cluster: &mut Cluster) -> Result<()> {
    cluster.within(SLEEPS_WITHIN, "the other replicas sleep", |cluster| {
        all_sleep_on(cluster, &STAYING)
    })
}

/// Wakes a shard with a write, which both kinds of consistent reads must then see on both nodes.
fn write_and_read(cluster: &mut Cluster, key: &str, value: &str) -> Result<()> {
    let client = cluster.client(STAYING[0], PATIENCE)?;
    let written_key = key.to_owned();
    let written_value = value.to_owned();
    cluster.block_on(async move { client.put(&written_key, written_value).await })??;

    for id in STAYING {
        for consistency in [ReadConsistency::Linearizable, ReadConsistency::Lease] {
            wait_until_the_others_sleep(cluster)?;
            let client = cluster.client(id, PATIENCE)?;
            let key = key.to_owned();
            let read = cluster.block_on(async move { client.get(&key, consistency).await })??;
            ensure!(read.value == value.as_bytes(), "node {id} read {read:?}");
        }
    }
    Ok(())
}

fn check_no_heartbeats(cluster: &mut Cluster) -> Result<()> {
    let terms = cluster.terms();
    let before = cluster.counter("cirrus_group_heartbeats_total");
    ensure!(before > 0, "the first heartbeats were not counted");

    cluster.run_for(COUNTED_TIME)?;
    let heartbeats = cluster.counter("cirrus_group_heartbeats_total") - before;
    ensure!(heartbeats == 0, "idle shards sent {heartbeats} heartbeats");
    ensure!(cluster.terms() == terms, "idle shards held elections");
    for id in STAYING {
        let reason = cluster.not_ready(id);
        ensure!(reason.is_none(), "node {id} is not ready: {reason:?}");
    }
    Ok(())
}

/// Lets the node return, and checks that it gets what it has missed, without any client's request.
fn check_return(cluster: &mut Cluster, absence: Absence) -> Result<()> {
    let missed = applied_indexes(cluster, STAYING[0])?;
    let wakes = cluster.counter("cirrus_group_wakes_by_followers_total");

    absence.end(cluster)?;
    cluster.within(CATCHES_UP_WITHIN, "the node has caught up", |cluster| {
        has_applied(cluster, &missed) && cluster.not_ready(AWAY).is_none()
    })?;
    let wakes = cluster.counter("cirrus_group_wakes_by_followers_total") - wakes;
    cluster.note(&format!("the node has woken {wakes} shards"));

    // The node gets its leaderships back.
    cluster.start_again(&[])
}

fn has_applied(cluster: &Cluster, missed: &BTreeMap<u32, u64>) -> bool {
    let Ok(applied) = applied_indexes(cluster, AWAY) else {
        return false;
    };
    missed
        .iter()
        .all(|(shard_id, index)| applied.get(shard_id) >= Some(index))
}

/// While the shards sleep on two nodes, one of these falls silent. The last node must notice that
/// before any client asks it.
fn check_lost_quorum_is_noticed(cluster: &mut Cluster) -> Result<()> {
    let [last, silent] = STAYING;
    cluster.kill(AWAY, false);
    cluster.run_for(Duration::from_secs(2))?;
    wait_until_the_others_sleep(cluster)?;

    cluster.pause(silent);
    let has_noticed = |cluster: &Cluster| {
        cluster
            .not_ready(last)
            .is_some_and(|why| why.starts_with("no shard has a leader"))
    };
    cluster.within(REPORTS_WITHIN, "the last node has no leaders", has_noticed)?;
    check_refuses_in_time(cluster, last)
}
