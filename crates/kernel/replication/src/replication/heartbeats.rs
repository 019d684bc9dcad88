//! Sends one heartbeat to each node for all idle groups that this node leads. `shard/sleep.rs`
//! decides which groups those are.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use tokio::time::Instant;

use crate::replication::groups::Groups;
use crate::shard::sleep::{Round, SharedHeartbeat};
use crate::timing::Timing;
use crate::transport::link::Target;
use crate::transport::timeouts::SILENCE_MAX;

/// Sends the shared heartbeats, and puts groups to sleep or wakes them, until the groups are gone.
pub(crate) async fn share_heartbeats(groups: Weak<Groups>, timing: Timing) {
    metrics::describe_counter!(
        "cirrus_group_wakes_total",
        "Writes that first had to wake an idle shard, which takes one round trip."
    );
    metrics::describe_counter!(
        "cirrus_group_wakes_by_followers_total",
        "Times that an idle shard woke because a follower had to catch up."
    );
    metrics::describe_counter!(
        "cirrus_group_heartbeats_total",
        "Raft heartbeats that this node has received from shards that are not idle."
    );
    metrics::describe_gauge!(
        "cirrus_replicas_asleep",
        "Replicas whose shards are idle, and so send no heartbeats of their own."
    );
    let asleep_gauge = metrics::gauge!("cirrus_replicas_asleep");
    // A sleeping leader wakes after `election_min_ms` without a quorum's confirmation, so two
    // heartbeats in that time are enough.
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

        for heartbeat in round.into_values() {
            tokio::spawn(send_heartbeat(Arc::downgrade(&groups), heartbeat, now));
        }
    }
}

/// Sends one node its shared heartbeat, and tells each leader whether its follower has confirmed.
async fn send_heartbeat(groups: Weak<Groups>, heartbeat: SharedHeartbeat, sent_at: Instant) {
    let SharedHeartbeat { link, claims } = heartbeat;
    let leaderships = claims.iter().map(|claim| claim.leadership).collect();
    let body = Body::SharedHeartbeat(pb::ConfirmLeader { leaderships });

    // Even a late answer matters, since a follower on a slow node must be able to wake its leader.
    let answer = link.ask(Target::default(), body, SILENCE_MAX).await;
    let Ok(Body::ConfirmLeaderResponse(response)) = answer else {
        // The next steps wake the groups that have no quorum without this node.
        return;
    };
    let Some(groups) = groups.upgrade() else {
        return;
    };

    let mut confirmed = BTreeSet::new();
    for confirmation in response.confirmed {
        confirmed.insert(Target {
            shard_id: confirmation.shard_id,
            replica_id: confirmation.replica_id,
        });
    }
    for claim in claims {
        let follower = Target {
            shard_id: claim.leadership.shard_id,
            replica_id: claim.follower_id,
        };
        let Some(shard) = groups.get(follower.shard_id) else {
            continue;
        };
        if confirmed.contains(&follower) {
            shard.sleep().note_confirmed(follower.replica_id, sent_at);
        } else {
            shard.sleep().note_declined(sent_at);
        }
    }
}
