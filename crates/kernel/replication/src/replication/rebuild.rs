//! Rebuilds the damaged state of a replica from that of its leader.
//!
//! The replica keeps its id, its vote and its log, so to Raft, a rebuild is only a restart:
//!
//! 1. The replica's node reports the damage in its pings.
//! 2. The leader, if it is intact, sends a snapshot.
//! 3. The replica reads all blocks of the snapshot, and checks that its own log continues it.
//! 4. It stops its group, and replaces its state. Only this discards the damaged one.
//! 5. It starts its group again, which first applies the entries after the snapshot.
//!
//! Without an intact replica, writes are not refused when uncompacted files pile up, since the
//! shard's own entries would still add files.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::retry::Cooldown;
use cirrus_platform::threads;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::Status;

use super::Replication;
use super::groups::Groups;
use super::install::{log_id_at, stopped};
use super::supervisor::{close_if_replaced, restart_after_lease, restart_or_give_up};
use crate::node::Node;
use crate::raft::types::{LogId, SnapshotMeta, Vote};
use crate::shard::Shard;
use crate::snapshot::source::{OwnState, SnapshotSource};
use crate::snapshot::transfer::{self, Delivery, Purpose, Received};
use crate::transport::link::Target;
use crate::transport::links::Links;

const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// The first pause between two snapshots for the same replica. It also follows a success, which
/// the leader only sees in one of the next pings.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(3);
/// Time limit for a replica to apply the entries that the snapshot covers.
const CATCH_UP_BOUND: Duration = Duration::from_secs(10);

/// Sends snapshots to the damaged followers of the shards that this node leads, one at a time.
pub(super) struct Rebuilder {
    links: Arc<Links>,
    /// Limits the snapshots that the node sends, for whatever purpose.
    transfers: Arc<Semaphore>,
    /// The folder for the snapshots' files.
    folder: PathBuf,
    /// The replicas that were recently sent a snapshot, and are still reported as damaged.
    attempts: BTreeMap<Target, Cooldown>,
}

/// A follower that this node can rebuild.
struct DamagedFollower {
    target: Target,
    node: Node,
    leader: Weak<Shard>,
}

impl Rebuilder {
    pub(super) fn new(links: Arc<Links>, transfers: Arc<Semaphore>, folder: PathBuf) -> Self {
        Rebuilder {
            links,
            transfers,
            folder,
            attempts: BTreeMap::new(),
        }
    }

    /// Runs until the groups are gone.
    pub(super) async fn run(mut self, groups: Weak<Groups>) {
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let Some(followers) = groups.upgrade().map(|it| self.damaged_followers(&it)) else {
                return;
            };
            self.attempts
                .retain(|target, _| followers.iter().any(|follower| follower.target == *target));

            for follower in followers {
                let mut cooldown = self
                    .attempts
                    .get(&follower.target)
                    .copied()
                    .unwrap_or_default();
                if cooldown.is_pausing(Instant::now()) {
                    continue;
                }
                self.rebuild(&follower).await;
                cooldown.fail(Instant::now(), ATTEMPT_PAUSE);
                self.attempts.insert(follower.target, cooldown);
            }
        }
    }

    fn damaged_followers(&self, groups: &Groups) -> Vec<DamagedFollower> {
        let mut followers = Vec::new();
        for (shard_id, shard) in groups.all() {
            let damaged_nodes = self.links.peers().damage().nodes_with(shard_id);
            if damaged_nodes.is_empty() || !is_intact_leader(&shard) {
                continue;
            }

            let members = shard.stored_membership();
            for (&replica_id, node) in members.membership().nodes() {
                let target = Target {
                    shard_id,
                    replica_id,
                };
                let is_reached =
                    self.links.is_connected(node.node_id) && !self.links.is_gone(target, node);
                if damaged_nodes.contains(&node.node_id) && is_reached {
                    followers.push(DamagedFollower {
                        target,
                        node: node.clone(),
                        leader: Arc::downgrade(&shard),
                    });
                }
            }
        }
        followers
    }

    /// Sends a follower a snapshot, unless this node has stopped being its intact leader meanwhile.
    async fn rebuild(&self, follower: &DamagedFollower) {
        // The semaphore is never closed.
        let _permit = self.transfers.acquire().await;
        let Some(leader) = follower.leader.upgrade().filter(|it| is_intact_leader(it)) else {
            return;
        };
        let delivery = Delivery {
            links: &self.links,
            node: &follower.node,
            target: follower.target,
            vote: vote_of(&leader),
            purpose: Purpose::Rebuild,
        };
        let source = SnapshotSource::Own(OwnState {
            state: leader.state().clone(),
            folder: self.folder.clone(),
        });
        drop(leader);

        let shard_id = follower.target.shard_id;
        let node_id = follower.node.node_id;
        tracing::info!(shard = shard_id, node_id, "rebuilds a damaged replica");
        // The files of an own state say themselves where it stands in the log.
        if let Err(problem) = transfer::send_from(delivery, source, SnapshotMeta::default()).await {
            tracing::warn!(
                shard = shard_id,
                node_id,
                problem,
                "could not send this node's copy of the shard to node {node_id}, whose replica is \
                 damaged; retrying. If this repeats, check both nodes' disks, and the network"
            );
        }
    }
}

fn is_intact_leader(shard: &Shard) -> bool {
    shard.leads() && !shard.state().is_damaged()
}

fn vote_of(shard: &Shard) -> Vote {
    let server = shard.group().server_metrics();
    server.borrow_watched().vote
}

impl Replication {
    /// Replaces a replica's damaged state with a snapshot whose blocks have all been read, and
    /// restarts its group. Must not be cancelled.
    pub(super) async fn rebuild(
        self: Arc<Self>,
        shard: Arc<Shard>,
        received: Received,
    ) -> Result<(), Status> {
        let shard_id = shard.id();
        let Some(last) = received.header.meta.last_log_id else {
            return Err(Status::invalid_argument("the snapshot is empty"));
        };
        check_log_continues(&shard, last).await?;

        let one_at_a_time = self.files.lock_replica(shard_id).await;
        // A group that has resigned belongs to a stopping node, and must not stand for election
        // again after a restart.
        let stays_follower = shard.takes_part() && !shard.has_resigned() && !shard.leads();
        if !stays_follower || !shard.state().is_damaged() {
            return Err(Status::unavailable("the replica has changed meanwhile"));
        }
        shard.stop().await;
        let replaced = replace_state(&shard, last, received).await;

        let state = shard.state().clone();
        drop(shard);
        drop(one_at_a_time);
        // This is no failure of the group, so the first attempt does not count as one.
        if let Err(failure) = restart_after_lease(&self, shard_id, &state).await {
            restart_or_give_up(&self, shard_id, &state, &failure.message).await;
        }
        close_if_replaced(state).await;
        replaced
    }
}

/// Waits until the replica has applied a snapshot's last entry, and checks that it is the same
/// entry. The snapshot is then an earlier version of the replica's own state, and skips no split.
async fn check_log_continues(shard: &Shard, last: LogId) -> Result<(), Status> {
    shard
        .wait_applied(last.index, Instant::now() + CATCH_UP_BOUND)
        .await
        .map_err(stopped)?;
    if log_id_at(shard, last.index).await? != Some(last) {
        return Err(log_has_gap());
    }
    Ok(())
}

/// Replaces the state of a stopped group with a snapshot that ends with the entry `last`.
async fn replace_state(shard: &Shard, last: LogId, received: Received) -> Result<(), Status> {
    // Only now can the log no longer be purged.
    let last_purged = shard.log().state().last_purged;
    if last_purged.is_some_and(|purged| purged.index > last.index) {
        return Err(log_has_gap());
    }

    let state = shard.state().clone();
    let files = received.directory;
    threads::spawn_blocking(move || state.rebuild(files.path()))
        .await
        .map_err(stopped)?
        .map_err(stopped)?;

    metrics::counter!("cirrus_replicas_rebuilt_total").increment(1);
    tracing::warn!(
        shard = shard.id(),
        index = last.index,
        "replaced a damaged replica's state with a copy from the leader"
    );
    Ok(())
}

fn log_has_gap() -> Status {
    Status::failed_precondition("the replica's log does not continue the snapshot")
}
