//! Sends snapshots to followers that lag behind their leader. A follower that is still too slow has
//! to start over with a newer snapshot.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_storage::ShardLog;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use openraft::type_config::alias::SnapshotOf;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use crate::errors::text;
use crate::node::Node;
use crate::raft::types::{AppendRequest, TypeConfig, Vote};
use crate::snapshot::source::SnapshotSource;
use crate::snapshot::transfer::{self, Delivery, NO_ROOM, Purpose};
use crate::transport::link::{Call, Target};
use crate::transport::links::Links;

/// Maximum number of snapshots that a node sends at the same time, for all shards together. The
/// limit is low, since each transfer keeps files on disk that the shard itself no longer needs.
pub(crate) const TRANSFERS_MAX: usize = 2;
/// How long the log keeps the entries after a snapshot once the snapshot's transfer has ended or
/// failed. During this time, openraft updates the follower's position or tries again.
const GRACE: Duration = Duration::from_secs(10);
/// How long to wait before each attempt to send a snapshot to a node whose disk is nearly full.
const LOW_DISK_DELAY: Duration = Duration::from_secs(5);
/// How long to wait after a node has refused a snapshot for lack of room.
pub(crate) const NO_ROOM_DELAY: Duration = Duration::from_secs(2);
/// How long each attempt takes to fail while this replica's state is damaged.
const DAMAGED_DELAY: Duration = Duration::from_secs(5);
/// Why a snapshot is useless once entries that follow it are purged.
const LOG_HAS_GAP: &str = "the log no longer continues the snapshot";

/// Keeps track of the streams and snapshots through which a shard's leader updates its followers,
/// and of the commits that it has announced to them. Linearizable reads depend on the latter.
pub(crate) struct Followers {
    shard_id: u32,
    log: ShardLog,
    /// Limits the transfers of all shards on the node.
    transfers: Arc<Semaphore>,
    followers: Mutex<HashMap<u64, Follower>>,
    announced_commit_index: AtomicU64,
}

#[derive(Default)]
struct Follower {
    /// The open stream that sends entries to the follower.
    entries: Weak<Call>,
    snapshot: Option<SentSnapshot>,
}

impl Follower {
    /// Ends the append stream to this follower, if there is one. Otherwise openraft would wait for
    /// all answers on a stream that it no longer needs, and keep the shard's files open meanwhile.
    /// A follower whose disk hangs would never send them.
    fn end_stream(&self) {
        if let Some(entries) = self.entries.upgrade() {
            entries.forget();
        }
    }
}

struct SentSnapshot {
    last_index: u64,
    /// When the transfer ended, successfully or not.
    ended: Option<Instant>,
    given_up: Arc<Notify>,
}

impl SentSnapshot {
    fn is_needed(&self) -> bool {
        self.ended.is_none_or(|ended| ended.elapsed() < GRACE)
    }
}

impl Followers {
    pub(crate) fn new(shard_id: u32, log: ShardLog, transfers: Arc<Semaphore>) -> Arc<Self> {
        Arc::new(Followers {
            shard_id,
            log,
            transfers,
            followers: Mutex::default(),
            announced_commit_index: AtomicU64::new(0),
        })
    }

    /// Returns the newest term in which this replica has voted.
    pub(crate) fn term(&self) -> u64 {
        self.log.vote().map_or(0, |vote| vote.term)
    }

    /// Records the commit index of a request. Call this before the request is sent.
    pub(crate) fn note_request(&self, request: &AppendRequest) {
        if let Some(committed) = request.leader_commit {
            self.announced_commit_index
                .fetch_max(committed.index, Ordering::AcqRel);
        }
    }

    /// Returns the highest commit index that this replica has sent. A follower may have applied
    /// that entry before this replica has.
    pub(crate) fn announced_commit_index(&self) -> u64 {
        self.announced_commit_index.load(Ordering::Acquire)
    }

    /// Records the stream that now sends entries to a follower, and ends the one before it.
    pub(crate) fn streams_to(&self, replica_id: u64, entries: &Arc<Call>) {
        let mut followers = self.followers.lock();
        let follower = followers.entry(replica_id).or_default();
        follower.end_stream();
        follower.entries = Arc::downgrade(entries);
    }

    /// Ends the streams to all followers. Call this after the group has stopped.
    pub(crate) fn end_streams(&self) {
        self.followers
            .lock()
            .values()
            .for_each(Follower::end_stream);
    }

    /// Returns the index of the last entry in the snapshot that a follower is receiving or has just
    /// received.
    pub(crate) fn snapshot_sent_to(&self, follower: u64) -> Option<u64> {
        let followers = self.followers.lock();
        let snapshot = followers.get(&follower)?.snapshot.as_ref()?;
        snapshot.is_needed().then_some(snapshot.last_index)
    }

    /// Cancels everything that is being sent to a follower whose next entries are about to be
    /// purged. openraft then starts over with a snapshot.
    pub(crate) fn leave_behind(&self, follower: u64) {
        let Some(left) = self.followers.lock().remove(&follower) else {
            return;
        };
        tracing::warn!(
            shard = self.shard_id,
            follower,
            "a follower fell behind the retained log, and gets a new snapshot automatically"
        );
        let shard = self.shard_id.to_string();
        metrics::counter!("cirrus_followers_left_behind_total", "shard" => shard).increment(1);

        left.end_stream();
        if let Some(snapshot) = left.snapshot {
            snapshot.given_up.notify_one();
        }
    }

    /// Sends a snapshot to a follower. If too many transfers are already running, first waits until
    /// one of them has ended. Until the transfer has ended, the log keeps the entries after the
    /// snapshot. Returns the follower's vote.
    pub(crate) async fn send_snapshot(
        &self,
        target: Target,
        node: &Node,
        links: &Links,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotSource>,
    ) -> Result<Vote, RPCError<TypeConfig>> {
        let unreachable =
            |problem: String| RPCError::Unreachable(Unreachable::from_string(problem));
        let follower = target.replica_id;
        if !links.to(node).is_connected() {
            return Err(unreachable(
                "there is no connection to the follower".to_owned(),
            ));
        }
        // Each attempt would flush the shard's state. Heartbeats notice if the replica returns.
        if links.is_gone(target, node) {
            return Err(unreachable("the replica lost its data".to_owned()));
        }

        // Record the transfer before looking at the log, which from then on keeps its entries.
        let last_index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        let sending = self.begin(follower, last_index);
        let last_purged = self.log.state().last_purged;
        if last_purged.is_some_and(|purged| purged.index > last_index) {
            // openraft tries again immediately, with the newest snapshot.
            return Err(RPCError::Network(NetworkError::from_string(LOG_HAS_GAP)));
        }

        let transfer = async {
            if snapshot.snapshot.is_damaged() {
                // The follower would refuse it, and openraft tries again at once.
                tokio::time::sleep(DAMAGED_DELAY).await;
                return Err(
                    "the leader's replica is damaged; Cirrus rebuilds it automatically from an \
                     intact replica, and `cirrus status` warns until then"
                        .to_owned(),
                );
            }

            // The node will probably refuse the snapshot. Do not try too often, since each attempt
            // flushes the shard's state on this node.
            if links.peers().space().is_peer_low(node.node_id) {
                tokio::time::sleep(LOW_DISK_DELAY).await;
            }
            let permit = self.transfers.acquire().await.map_err(text)?;

            let delivery = Delivery {
                links,
                node,
                target,
                vote,
                purpose: Purpose::CatchUp,
            };
            let sent = transfer::send_from(delivery, snapshot.snapshot, snapshot.meta).await;
            drop(permit);

            // A node may lack room for as long as another shard's transfer lasts, although its disk
            // is far from full. openraft would try again, and flush, twenty times a second.
            if let Err(problem) = &sent
                && problem.starts_with(NO_ROOM)
            {
                tokio::time::sleep(NO_ROOM_DELAY).await;
            }
            sent
        };
        tokio::select! {
            sent = transfer => sent.map_err(|problem| {
                tracing::warn!(
                    shard = self.shard_id,
                    follower,
                    problem,
                    "could not send a snapshot (a copy of the shard) to a follower; Cirrus retries \
                     automatically. If this warning repeats, check the follower's log and disk"
                );
                unreachable(problem)
            }),
            () = sending.given_up.notified() => Err(unreachable(LOG_HAS_GAP.to_owned())),
        }
    }

    /// Records that a snapshot is being sent to a follower, until the result is dropped.
    fn begin(&self, follower: u64, last_index: u64) -> Sending<'_> {
        let given_up = Arc::new(Notify::new());
        let snapshot = SentSnapshot {
            last_index,
            ended: None,
            given_up: given_up.clone(),
        };
        self.followers.lock().entry(follower).or_default().snapshot = Some(snapshot);
        Sending {
            followers: self,
            follower,
            given_up,
        }
    }
}

/// A running transfer.
struct Sending<'a> {
    followers: &'a Followers,
    follower: u64,
    given_up: Arc<Notify>,
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        let mut followers = self.followers.followers.lock();
        let Some(follower) = followers.get_mut(&self.follower) else {
            return;
        };
        // Ignore the snapshot if it belongs to a later transfer.
        if let Some(snapshot) = &mut follower.snapshot
            && Arc::ptr_eq(&snapshot.given_up, &self.given_up)
        {
            snapshot.ended = Some(Instant::now());
        }
    }
}
