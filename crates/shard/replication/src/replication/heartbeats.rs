//! Sends one heartbeat to each node for all idle groups that this node leads. `shard/sleep.rs`
//! decides which groups those are.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use tokio::time::Instant;

use crate::replication::groups::Groups;
use crate::shard::sleep::Round;
use crate::timing::Timing;
use crate::transport::link::{PeerLink, Target};

/// Sends the shared heartbeats, and puts groups to sleep or wakes them, until the groups are gone.
pub(crate) async fn share_heartbeats(groups: Weak<Groups>, timing: Timing) {
    metrics::describe_counter!(
        "cirrus_group_wakes_total",
        "Writes that first had to wake their group"
    );
    metrics::describe_gauge!(
        "cirrus_replicas_asleep",
        "Replicas whose groups sleep because they are idle"
    );
    let asleep_gauge = metrics::gauge!("cirrus_replicas_asleep");
    let bound = Duration::from_millis(timing.election_min_ms);
    // A sleeping leader wakes after `bound` without a confirmation, so two heartbeats in that time
    // are enough.
    let sleeping_steps = (timing.election_min_ms / 2 / timing.heartbeat_ms.max(1)).max(1);

    for step in 0..u64::MAX {
        tokio::time::sleep(Duration::from_millis(timing.heartbeat_ms)).await;
        let Some(groups) = groups.upgrade() else {
            return;
        };

        let shards = groups.all();
        let now = Instant::now();
        let mut round = Round::new();
        let includes_sleeping_leaders = step.is_multiple_of(sleeping_steps);
        for shard in shards.values() {
            let is_skipped = !includes_sleeping_leaders && shard.is_asleep() && shard.leads();
            if !is_skipped {
                shard.sleep().step(shard, now, &mut round);
            }
        }
        let asleep_count = shards.values().filter(|shard| shard.is_asleep()).count();
        asleep_gauge.set(asleep_count as f64);

        for (link, leaderships) in round.into_values() {
            let groups = Arc::downgrade(&groups);
            tokio::spawn(send_heartbeat(groups, link, leaderships, now, bound));
        }
    }
}

/// Sends one node the shared heartbeat for `leaderships`, and waits at most `bound` for the answer.
/// Records each confirmation in its shard, whose leader may sleep once all its followers have
/// confirmed.
async fn send_heartbeat(
    groups: Weak<Groups>,
    link: Arc<PeerLink>,
    leaderships: Vec<pb::Leadership>,
    sent_at: Instant,
    bound: Duration,
) {
    let heartbeat = Body::SharedHeartbeat(pb::ConfirmLeader { leaderships });
    let answer = link.ask(Target::default(), heartbeat, bound).await;
    let Ok(Body::ConfirmLeaderResponse(response)) = answer else {
        // Without an answer, the next steps wake the groups.
        return;
    };
    let Some(groups) = groups.upgrade() else {
        return;
    };

    for confirmed in response.confirmed {
        if let Some(shard) = groups.get(confirmed.shard_id) {
            shard.sleep().note_confirmed(confirmed.replica_id, sent_at);
        }
    }
}
