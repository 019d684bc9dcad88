//! Finds the replicas that run on this node, for requests from peers and for `read_index`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use cirrus_proto::internal::v1 as pb;
use cirrus_storage::NodeLog;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::raft::replica_ids::founding_replica;
use crate::shard::Shard;
use crate::shard::read_index::LedShard;
use crate::transport::link::Target;

/// The node's replicas by shard.
pub(crate) struct Groups {
    running: ArcSwap<BTreeMap<u32, Arc<Shard>>>,
    /// Replicas whose data is damaged or missing, with a description of the problem.
    lost: Mutex<BTreeMap<u32, Lost>>,
    /// The log, which records the last replica of each shard on this node.
    log: Arc<NodeLog>,
    /// Until this time, the node grants no votes; see [`Groups::may_vote`].
    silent_until: Option<Instant>,
    /// Reports the replicas that should be started on this node, because a leader already sends
    /// them entries.
    wanted: mpsc::Sender<WantedReplica>,
}

struct Lost {
    replica_id: u64,
    problem: String,
}

/// The replica that a peer addresses, or the reason why there is none.
pub(crate) enum Found {
    Here(Arc<Shard>),
    /// The replica was replaced, or its data is unusable.
    Gone,
    NotHere(String),
}

/// A replica that this node should start, usually because a leader already sends it entries.
#[derive(Clone, Copy, Debug)]
pub struct WantedReplica(pub(crate) Target);

impl WantedReplica {
    /// Names the `nth` replica, counted from 0, of a new shard.
    pub fn founding(shard_id: u32, nth: usize) -> Self {
        WantedReplica(Target {
            shard_id,
            replica_id: founding_replica(nth),
        })
    }

    /// Returns the replica's shard.
    pub fn shard_id(&self) -> u32 {
        self.0.shard_id
    }
}

impl Groups {
    pub(crate) fn new(
        log: Arc<NodeLog>,
        silent_until: Option<Instant>,
        wanted: mpsc::Sender<WantedReplica>,
    ) -> Self {
        Groups {
            running: ArcSwap::default(),
            lost: Mutex::default(),
            log,
            silent_until,
            wanted,
        }
    }

    pub(crate) fn get(&self, shard_id: u32) -> Option<Arc<Shard>> {
        self.running.load().get(&shard_id).cloned()
    }

    pub(crate) fn all(&self) -> BTreeMap<u32, Arc<Shard>> {
        BTreeMap::clone(&self.running.load())
    }

    pub(crate) fn insert(&self, shard: Arc<Shard>) {
        self.lost.lock().remove(&shard.id());
        self.running.rcu(|before| {
            let mut running = BTreeMap::clone(before);
            running.insert(shard.id(), shard.clone());
            running
        });
    }

    /// Drops what is known about a replica that the log has recorded as removed.
    pub(crate) fn forget(&self, shard_id: u32) {
        self.lost.lock().remove(&shard_id);
    }

    pub(crate) fn clear(&self) {
        self.running.store(Arc::default());
    }

    /// Records that a replica's data is unusable. The replica remains a member of the shard until a
    /// leader replaces it.
    pub(crate) fn set_lost(&self, replica: Target, problem: String) {
        self.running.rcu(|before| {
            let mut running = BTreeMap::clone(before);
            running.remove(&replica.shard_id);
            running
        });

        let lost = Lost {
            replica_id: replica.replica_id,
            problem,
        };
        self.lost.lock().insert(replica.shard_id, lost);
    }

    /// Returns what is wrong with each replica whose data is unusable, by shard.
    pub(crate) fn lost(&self) -> BTreeMap<u32, String> {
        self.lost
            .lock()
            .iter()
            .map(|(shard_id, lost)| (*shard_id, lost.problem.clone()))
            .collect()
    }

    /// Returns the shards whose running replicas have a damaged state, in the order of their ids.
    pub(crate) fn damaged(&self) -> Vec<u32> {
        let running = self.running.load();
        let damaged = running.values().filter(|shard| shard.state().is_damaged());
        damaged.map(|shard| shard.id()).collect()
    }

    /// Finds the replica that a peer addresses. If it is not running, and `may_begin` is set, asks
    /// the node to start it where that is allowed.
    pub(crate) fn find(&self, asked: Target, may_begin: bool) -> Found {
        if self.has_log_failed() {
            return Found::NotHere("the node's log has failed".to_owned());
        }
        let Some(shard) = self.get(asked.shard_id) else {
            return self.find_not_running(asked, may_begin);
        };

        // A shard's later replicas have higher ids.
        match asked.replica_id.cmp(&shard.replica_id()) {
            Ordering::Equal if shard.takes_part() => Found::Here(shard),
            Ordering::Equal => Found::NotHere("the replica has stopped".to_owned()),
            Ordering::Less => Found::Gone,
            Ordering::Greater => {
                if may_begin && shard.gives_way_to(asked.replica_id) {
                    self.request_start(asked);
                }
                Found::NotHere(format!(
                    "this node already has the healthy replica {} of shard {}",
                    shard.replica_id(),
                    asked.shard_id
                ))
            }
        }
    }

    /// Does the work of [`Self::find`] if no replica of the shard runs on this node.
    fn find_not_running(&self, asked: Target, may_begin: bool) -> Found {
        let Target {
            shard_id,
            replica_id,
        } = asked;
        let mut lost_id = self.lost.lock().get(&shard_id).map(|lost| lost.replica_id);
        let last_id = self.log.replica_id(shard_id);
        // Treat a removed replica like one that has lost its data.
        if self.log.is_removed(shard_id) {
            lost_id = Some(last_id);
        }

        let is_lost = lost_id.is_some_and(|lost_id| replica_id <= lost_id);
        let is_replaced = replica_id < last_id;
        if is_lost || is_replaced {
            return Found::Gone;
        }

        // `last_id` is 0 if this node has never had a replica of the shard.
        let has_no_usable_replica = last_id == 0 || lost_id.is_some();
        // If the replica already exists on this node, it may have failed to start. Let it try
        // again.
        let exists = last_id == replica_id;
        if may_begin && (has_no_usable_replica || exists) {
            self.request_start(asked);
        }
        Found::NotHere(format!(
            "replica {replica_id} of shard {shard_id} does not run here"
        ))
    }

    fn request_start(&self, replica: Target) {
        // If the channel is full, the peer will ask again.
        let _ = self.wanted.try_send(WantedReplica(replica));
    }

    /// Whether starting this replica would replace no other.
    pub(crate) fn has_room_for(&self, replica: Target) -> bool {
        let last_id = self.log.replica_id(replica.shard_id);
        let never_had_replica = last_id == 0;
        never_had_replica || last_id == replica.replica_id
    }

    pub(crate) fn has_log_failed(&self) -> bool {
        self.log.failure().is_some()
    }

    pub(crate) fn led(&self, shard_id: u32) -> Option<LedShard> {
        self.running.load().get(&shard_id)?.led()
    }

    /// Answers a leader that asks whether it still leads its shards. Returns a confirmation for
    /// each shard whose replica on this node has its newest vote for that leader and term.
    pub(crate) fn confirmed(&self, claimed: &pb::ConfirmLeader) -> Vec<pb::ConfirmedLeadership> {
        let running = self.running.load();
        let mut confirmed = Vec::new();
        for claim in &claimed.leaderships {
            if let Some(shard) = running.get(&claim.shard_id)
                && shard.holds_to(claim.replica_id, claim.term)
            {
                confirmed.push(pb::ConfirmedLeadership {
                    shard_id: claim.shard_id,
                    replica_id: shard.replica_id(),
                });
            }
        }
        confirmed
    }

    /// Answers a shared heartbeat, and lets the replicas that confirm it sleep.
    pub(crate) fn follow_idle(&self, claimed: &pb::ConfirmLeader) -> Vec<pb::ConfirmedLeadership> {
        let mut confirmed = Vec::new();
        for claim in &claimed.leaderships {
            let Some(shard) = self.get(claim.shard_id) else {
                continue;
            };
            let is_follower = shard.replica_id() != claim.replica_id;
            if is_follower && shard.rests_at(claim) {
                shard.sleep().follow(claim.term);
                confirmed.push(pb::ConfirmedLeadership {
                    shard_id: claim.shard_id,
                    replica_id: shard.replica_id(),
                });
            }
        }
        confirmed
    }

    /// Whether this node's replicas may vote. A restarted replica has forgotten which leader it
    /// granted a lease to, so it must not vote until one election timeout has passed. Otherwise a
    /// new leader could be elected while the old one still serves lease reads, which would be
    /// stale.
    pub(crate) fn may_vote(&self) -> bool {
        self.silent_until
            .is_none_or(|until| Instant::now() >= until)
    }
}
