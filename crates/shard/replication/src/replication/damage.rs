//! Tells the other nodes about this node's damaged replicas, and hands their leadership over.
//!
//! A damaged replica keeps its vote, and may still win an election: it may be the only one that
//! can. It then hands over as soon as an intact voter has caught up.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::retry::Cooldown;
use tokio::time::Instant;

use crate::replication::groups::Groups;
use crate::shard::Shard;
use crate::transport::peers::Peers;

const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// Time limit for a voter to become leader.
const TRANSFER_BOUND: Duration = Duration::from_secs(1);
/// The first pause after a hand-over has failed. Each failure stalls the shard's writes.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);

/// Watches the node's replicas until the groups are gone.
pub(super) async fn watch_damage(groups: Weak<Groups>, peers: Arc<Peers>) {
    let damaged_gauge = metrics::gauge!("cirrus_replicas_damaged");
    let mut failures: BTreeMap<u32, Cooldown> = BTreeMap::new();
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Some(groups) = groups.upgrade() else {
            return;
        };

        let damaged = groups.damaged();
        damaged_gauge.set(damaged.len() as f64);
        peers.damage().note(peers.own().node_id, &damaged);

        let now = Instant::now();
        let mut hand_overs = Vec::new();
        for (shard_id, shard) in groups.all() {
            let is_pausing = failures.get(&shard_id).is_some_and(|it| it.is_pausing(now));
            if !is_pausing && let Some(successor) = shard.intact_successor() {
                hand_overs.push(hand_over(shard, successor));
            }
        }
        drop(groups);

        for outcome in futures::future::join_all(hand_overs).await {
            if let Err(shard_id) = outcome {
                let cooldown = failures.entry(shard_id).or_default();
                cooldown.fail(Instant::now(), FAILURE_PAUSE);
            }
        }
    }
}

/// Hands a shard over to a node. The error is the shard's id.
async fn hand_over(shard: Arc<Shard>, successor: u64) -> Result<(), u32> {
    let shard_id = shard.id();
    tracing::warn!(shard = shard_id, successor, "a damaged leader hands over");
    if let Err(failure) = shard.transfer_leader(successor, TRANSFER_BOUND).await {
        tracing::warn!(shard = shard_id, %failure, "leadership was not taken over");
        return Err(shard_id);
    }
    Ok(())
}
