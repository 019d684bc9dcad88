//! Tells the other nodes about this node's damaged replicas, and hands their leadership over.
//!
//! A damaged replica keeps its vote, and may still win an election: it may be the only one that
//! can. It then hands over as soon as an intact voter has caught up.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::retry::Cooldown;
use cirrus_proto::Failure;
use cirrus_storage::NodeLog;
use futures::FutureExt as _;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::health::disk_reports::unfit_to_lead;
use crate::replication::groups::Groups;
use crate::shard::Shard;
use crate::transport::peers::Peers;

const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for a voter to become leader.
const TRANSFER_BOUND: Duration = Duration::from_secs(1);
/// The first pause after a hand-over has failed. Each failure stalls the shard's writes.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);

/// Watches the node's replicas until the groups are gone.
pub(super) async fn watch_damage(groups: Weak<Groups>, log: Weak<NodeLog>, peers: Arc<Peers>) {
    let damaged_gauge = metrics::gauge!("cirrus_replicas_damaged");
    let mut hand_overs = HandOvers::default();
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let (Some(groups), Some(log)) = (groups.upgrade(), log.upgrade()) else {
            return;
        };

        let damaged = groups.damaged();
        damaged_gauge.set(damaged.len() as f64);
        peers.damage().note(peers.own().node_id, &damaged);

        hand_overs.collect_ended();
        for (shard_id, shard) in groups.all() {
            if hand_overs.may_begin(shard_id)
                && let Some(successor) = best_successor(&shard, &log, &peers)
            {
                hand_overs.begin(shard, successor);
            }
        }
    }
}

/// The hand-overs of damaged leaders. Each has a task, since one to a slow node takes seconds.
#[derive(Default)]
struct HandOvers {
    running: BTreeMap<u32, JoinHandle<Result<(), Failure>>>,
    failures: BTreeMap<u32, Cooldown>,
}

impl HandOvers {
    fn may_begin(&self, shard_id: u32) -> bool {
        let cooldown = self.failures.get(&shard_id);
        let is_pausing = cooldown.is_some_and(|cooldown| cooldown.is_pausing(Instant::now()));
        !is_pausing && !self.running.contains_key(&shard_id)
    }

    fn begin(&mut self, shard: Arc<Shard>, successor: u64) {
        let shard_id = shard.id();
        tracing::warn!(
            shard = shard_id,
            successor,
            "transferring leadership, because the leader's replica is damaged"
        );
        let transfer = async move { shard.transfer_leader(successor, TRANSFER_BOUND).await };
        self.running.insert(shard_id, tokio::spawn(transfer));
    }

    /// Forgets the hand-overs that have ended, and begins a pause for each one that has failed.
    fn collect_ended(&mut self) {
        for (shard_id, mut task) in std::mem::take(&mut self.running) {
            let Some(ended) = (&mut task).now_or_never() else {
                self.running.insert(shard_id, task);
                continue;
            };
            if let Err(failure) = ended.unwrap_or_else(|error| Err(Failure::internal(error))) {
                tracing::warn!(
                    shard = shard_id,
                    %failure,
                    "the leadership transfer failed; if this node stops leading, the other nodes \
                     elect a leader"
                );
                let cooldown = self.failures.entry(shard_id).or_default();
                cooldown.fail(Instant::now(), FAILURE_PAUSE);
            }
        }
    }
}

/// Returns the node that should take over from a damaged leader. One that is slow or has a sick
/// disk only does so if no other replica is intact.
fn best_successor(shard: &Shard, log: &NodeLog, peers: &Peers) -> Option<u64> {
    let successors = shard.intact_successors();
    if successors.is_empty() {
        return None;
    }
    let unfit = unfit_to_lead(log, peers);
    successors
        .into_iter()
        .min_by_key(|node_id| unfit.contains(node_id))
}
