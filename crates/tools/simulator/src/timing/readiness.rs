//! Checks that a node which returns is only ready once the next one may be stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::settings::TRANSFER_MIB_PER_SECOND;
use cirrus_proto::v1::change_settings_request::Change;
use cirrus_proto::v1::{ChangeSettingsRequest, Setting, StatusScope};

use super::cluster::Cluster;
use super::{HANDOVER_OUTAGE_MAX, SHARD, STOPS_WITHIN, all_sleep, check_outage, keys, load};
use crate::network::address;
use crate::progress::PATIENCE;

/// The node that stays, the one that returns, and the one that is stopped next.
const STAYING: usize = 1;
const NEXT: usize = 2;
const RETURNING: usize = 3;

/// These are few entries, but take several seconds to copy at 1 MiB a second.
const VALUES: usize = 10;
const VALUE_BYTES: usize = 900_000;
/// After this long without writes, a leader has purged its log.
pub(super) const QUIET_TIME: Duration = Duration::from_secs(45);
/// A node that has started is receiving its snapshot after this long.
const TRANSFER_RUNS_AFTER: Duration = Duration::from_secs(3);
/// How long a node that has missed nothing may take to be ready.
const READY_WITHIN: Duration = Duration::from_secs(2);

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    return_to_sleeping_shards(cluster)?;

    slow_down_transfers(cluster, &client)?;
    cluster.stop(&[RETURNING], STOPS_WITHIN)?;
    write_large_values(cluster)?;
    cluster.run_for(QUIET_TIME)?;

    let missed = applied_indexes(cluster, STAYING)?;
    cluster.switch_on(&[RETURNING])?;
    cluster.run_for(TRANSFER_RUNS_AFTER)?;
    check_snapshot_is_named(cluster, &client)?;
    check_next_may_stop(cluster, &missed)?;

    cluster.kill(RETURNING, false);
    cluster.wipe(RETURNING);
    let missed = applied_indexes(cluster, STAYING)?;
    cluster.switch_on(&[RETURNING])?;
    check_next_may_stop(cluster, &missed)
}

/// A sleeping leader sends no entries, from which a node could learn that it has caught up.
fn return_to_sleeping_shards(cluster: &mut Cluster) -> Result<()> {
    cluster.within(PATIENCE, "all replicas sleep", all_sleep)?;
    cluster.kill(RETURNING, false);
    cluster.switch_on(&[RETURNING])?;
    cluster.within(READY_WITHIN, "a node with idle shards is ready", is_ready)?;
    cluster.start_again(&[])
}

fn is_ready(cluster: &Cluster) -> bool {
    cluster.not_ready(RETURNING).is_none()
}

fn slow_down_transfers(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let setting = Setting {
        name: TRANSFER_MIB_PER_SECOND.name.to_owned(),
        value: 1,
    };
    let request = ChangeSettingsRequest {
        change: Some(Change::Set(setting)),
    };
    let client = client.clone();
    cluster.block_on(async move { client.admin().change_settings(request).await })??;
    Ok(())
}

fn write_large_values(cluster: &mut Cluster) -> Result<()> {
    for key in keys(cluster, "large", VALUES)? {
        let client = cluster.client(STAYING, PATIENCE)?;
        cluster.block_on(async move { client.put(&key, vec![1; VALUE_BYTES]).await })??;
    }
    Ok(())
}

/// Returns the index that a node has applied in each shard.
pub(super) fn applied_indexes(cluster: &Cluster, id: usize) -> Result<BTreeMap<u32, u64>> {
    let node = cluster.node(id).context("the node is off")?;
    let mut indexes = BTreeMap::new();
    for (shard_id, shard) in node.replication().shards() {
        indexes.insert(shard_id, shard.applied_next().saturating_sub(1));
    }
    Ok(indexes)
}

fn check_snapshot_is_named(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let reason = cluster.not_ready(RETURNING);
    ensure!(
        reason
            .as_ref()
            .is_some_and(|reason| reason.contains("catching up")),
        "a node that waits for a snapshot says {reason:?}"
    );

    let client = client.clone();
    let asking = async move {
        let admin = client.admin();
        admin
            .status_in(&address(STAYING), StatusScope::Cluster)
            .await
    };
    let warnings = cluster.block_on(asking)??.warnings;
    let expected = format!("node {RETURNING} waits for a snapshot of shard {SHARD}");
    ensure!(
        warnings
            .iter()
            .any(|warning| warning.starts_with(&expected)),
        "the status does not name the snapshot: {warnings:?}"
    );
    Ok(())
}

/// Stops the next node as soon as the returning one is ready, which it must become under load.
/// Checks that it then has what it has `missed`, and that writes go on.
fn check_next_may_stop(cluster: &mut Cluster, missed: &BTreeMap<u32, u64>) -> Result<()> {
    let running = load(cluster, &[STAYING])?;
    cluster.within(PATIENCE, "the node that has returned is ready", is_ready)?;

    let applied = applied_indexes(cluster, RETURNING)?;
    for (shard_id, index) in missed {
        ensure!(
            applied.get(shard_id) >= Some(index),
            "a ready node has applied {applied:?} of {missed:?}"
        );
    }

    cluster.stop(&[NEXT], STOPS_WITHIN)?;
    check_outage(cluster, running, HANDOVER_OUTAGE_MAX)?;
    cluster.start_again(&[NEXT])
}
