//! Restarts groups that fail, and stops all groups if the node must not go on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_storage::{ShardState, StorageError};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Replication;
use crate::replication::groups::Groups;
use crate::shard::Shard;
use crate::transport::peers::Peers;

/// Maximum number of restarts of one group within [`RESTART_WINDOW`]. If a group needs more, the
/// node counts as failed.
const RESTARTS_MAX: usize = 5;
const RESTART_WINDOW: Duration = Duration::from_secs(60);
/// How long the status names a group that has failed. That is long enough for an alert.
const REPORTED_FOR: Duration = Duration::from_secs(30 * 60);

/// How often to check whether the log has failed.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// Limits the restarts of failed groups.
#[derive(Default)]
pub(super) struct Restarts {
    /// The times at which each group was restarted within [`RESTART_WINDOW`].
    times: Mutex<BTreeMap<u32, Vec<Instant>>>,
    /// Why each group that is not restarted any more has failed.
    failures: Mutex<BTreeMap<u32, String>>,
    /// The groups that have found the disk full, and have not been restarted since.
    waiting_for_space: Mutex<BTreeSet<u32>>,
}

impl Restarts {
    /// Returns the failure of a group that will not be restarted any more.
    pub(super) fn failure(&self) -> Option<String> {
        self.failures.lock().values().next().cloned()
    }

    /// Returns the shards whose groups have needed a restart within [`REPORTED_FOR`], in order.
    pub(super) fn recent(&self) -> Vec<u32> {
        let mut shard_ids = Vec::new();
        for (shard_id, times) in self.times.lock().iter() {
            if times.last().is_some_and(|at| at.elapsed() < REPORTED_FOR) {
                shard_ids.push(*shard_id);
            }
        }
        shard_ids
    }

    /// Returns the shards whose groups stay stopped until the disk has space, in order.
    pub(super) fn waiting_for_space(&self) -> Vec<u32> {
        self.waiting_for_space.lock().iter().copied().collect()
    }

    fn note_full_disk(&self, shard_id: u32) {
        let is_new = self.waiting_for_space.lock().insert(shard_id);
        if is_new {
            tracing::error!(
                shard = shard_id,
                "the disk is full, so this node's replica of the shard waits; it goes on by itself \
                 once there is free space"
            );
        }
    }

    fn give_up(&self, shard_id: u32, failure: String) {
        self.failures.lock().insert(shard_id, failure);
    }

    /// Forgets the failures of a group that a recovery has started anew.
    pub(super) fn forget(&self, shard_id: u32) {
        self.times.lock().remove(&shard_id);
        self.failures.lock().remove(&shard_id);
    }

    /// Whether a failed group may be restarted once more. Each call counts as a restart.
    fn may_restart(&self, shard_id: u32) -> bool {
        let mut restarts = self.times.lock();
        let recent = restarts.entry(shard_id).or_default();
        recent.retain(|at| at.elapsed() < RESTART_WINDOW);
        recent.push(Instant::now());
        recent.len() <= RESTARTS_MAX
    }
}

/// Waits until a group fails, counts the failure in a metric, and restarts the group from its log
/// and state. If a group keeps failing, the node fails.
pub(super) async fn supervise(replication: Arc<Replication>, shard: Arc<Shard>) {
    let shard_id = shard.id();
    let Some(failure) = shard.failed().await else {
        return;
    };
    metrics::counter!("cirrus_group_failures_total", "shard" => shard_id.to_string()).increment(1);
    tracing::error!(
        shard = shard_id,
        failure,
        "the shard's Raft group failed; the node restarts the group automatically. If this \
         repeats, check this node's disk, and report the failure if the disk is healthy"
    );

    let state = shard.state().clone();
    shard.stop().await;
    drop(shard);
    restart_or_give_up(&replication, shard_id, &state, &failure).await;
    close_if_replaced(state).await;
}

/// Restarts a stopped group, in as many attempts as a failed one gets. If none succeeds, the node
/// fails. A full disk uses up no attempts, since the group can go on once there is space.
pub(super) async fn restart_or_give_up(
    replication: &Arc<Replication>,
    shard_id: u32,
    state: &Arc<ShardState>,
    failure: &str,
) {
    let has_restarted = keep_restarting(replication, shard_id, state, failure).await;

    let restarts = &replication.restarts;
    restarts.waiting_for_space.lock().remove(&shard_id);
    if !has_restarted {
        restarts.give_up(shard_id, format!("shard {shard_id} failed: {failure}"));
    }
}

/// Returns whether an attempt has succeeded. Those that meet a full disk are not counted.
async fn keep_restarting(
    replication: &Arc<Replication>,
    shard_id: u32,
    state: &Arc<ShardState>,
    failure: &str,
) -> bool {
    let mut is_disk_full = StorageError::is_full_disk_in(failure);
    // A log that has failed never works again.
    while replication.context.log.failure().is_none() {
        if is_disk_full {
            replication.restarts.note_full_disk(shard_id);
        } else if !replication.restarts.may_restart(shard_id) {
            break;
        }

        let Err(failure) = restart_after_lease(replication, shard_id, state).await else {
            return true;
        };
        is_disk_full = StorageError::is_full_disk_in(&failure.message);
        if !is_disk_full {
            tracing::error!(
                shard = shard_id,
                %failure,
                "could not restart the shard's Raft group; the node fails after a few more \
                 attempts, and must be restarted. Check this node's disk"
            );
        }
    }
    false
}

/// Tries once to restart a stopped group.
pub(super) async fn restart_after_lease(
    replication: &Arc<Replication>,
    shard_id: u32,
    state: &Arc<ShardState>,
) -> Result<(), Failure> {
    // A restarted replica has forgotten which leader it granted a lease to, so it must not vote
    // until that lease has expired.
    let lease_length = Duration::from_millis(replication.config.timing.election_max_ms);
    tokio::time::sleep(lease_length).await;
    replication.restart_shard(shard_id, state.clone()).await
}

/// Lets go of the state with which a group ran before its restart. If another has replaced it, this
/// may close it, which waits for the disk.
pub(super) async fn close_if_replaced(state: Arc<ShardState>) {
    // There is nothing to do about a panic while it closes.
    let _ = threads::spawn_blocking(move || drop(state)).await;
}

/// Stops every group once another node finds that this node runs on an older copy of its data: such
/// a node must not vote.
pub(super) async fn stop_outdated(groups: Weak<Groups>, peers: Arc<Peers>) {
    let why = peers.until_outdated().await;
    let Some(groups) = groups.upgrade() else {
        return;
    };
    tracing::error!(why, "stopping all shards on this node");
    let shards = groups.all();
    groups.clear();
    futures::future::join_all(shards.values().map(|shard| shard.stop())).await;
}

/// Stops every group once the log has failed. An idle group would not notice the failure, and would
/// keep its leadership.
pub(super) async fn stop_groups_if_log_fails(groups: Weak<Groups>) {
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some(groups) = groups.upgrade() else {
            return;
        };
        if groups.has_log_failed() {
            futures::future::join_all(groups.all().values().map(|shard| shard.stop())).await;
            return;
        }
    }
}
