//! Detects that a shard's leader has become silent.
//!
//! openraft reports the last elected leader until another election starts. If a majority of the
//! replicas is unreachable, none ever starts: a follower's pre-votes change nothing, and a leader
//! without followers still reports itself. This module therefore filters openraft's reports. It
//! stops announcing a leader that has been silent for longer than an election takes, until that
//! leader is heard from again or another one is elected.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::group::Group;
use crate::raft::types::TypeConfig;
use crate::shard::LeaderView;
use crate::shard::sleep::Sleep;
use crate::timing::SilenceLimits;

/// Announces the leader as long as it is not silent. Returns when the group has stopped.
pub(crate) async fn announce(
    replica_id: u64,
    group: Group,
    sleep: Arc<Sleep>,
    limits: SilenceLimits,
    mut known: watch::Receiver<LeaderView>,
    announced: watch::Sender<LeaderView>,
) {
    let mut leaderless_since = None;
    let mut unacknowledged_since = None;
    loop {
        let view = known.borrow_and_update().clone();
        let silence = match &view.leader {
            None => None,
            Some(_) if view.is_here => Some(silence_of_quorum(
                replica_id,
                &group,
                &mut unacknowledged_since,
            )),
            // The silence is `None` if this replica has not heard from the leader since it started.
            Some(_) => match silence_of_leader(&group).await {
                Ok(silence) => silence,
                Err(_) => return,
            },
        };
        let silence = silence
            .into_iter()
            .chain(view.leader.as_ref().and_then(|_| sleep.silence()))
            .min();
        let (view, look_again) = match silence.filter(|silence| *silence < limits.silence_max) {
            Some(silence) => {
                leaderless_since = None;
                (view, limits.silence_max - silence)
            }
            None => {
                let since = leaderless_since.get_or_insert_with(|| {
                    let now = Instant::now();
                    now.checked_sub(silence.unwrap_or_default()).unwrap_or(now)
                });
                let is_overdue = since.elapsed() >= limits.silence_max;
                (
                    LeaderView {
                        leader: None,
                        is_here: false,
                        is_overdue,
                        ..view
                    },
                    limits.listen_interval,
                )
            }
        };
        announced.send_if_modified(|current| {
            let changed = *current != view;
            *current = view;
            changed
        });
        tokio::select! {
            changed = known.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(look_again) => {}
        }
    }
}

/// Returns how long ago this follower last heard from its leader.
async fn silence_of_leader(group: &Group) -> Result<Option<Duration>, Fatal<TypeConfig>> {
    // The time of the vote would not do: openraft also renews it when the replica starts.
    group
        .with_raft_state(|state| state.last_leader_contact().map(|heard| heard.elapsed()))
        .await
}

/// Returns how long ago this leader last heard from a quorum.
fn silence_of_quorum(
    replica_id: u64,
    group: &Group,
    unacknowledged_since: &mut Option<Instant>,
) -> Duration {
    let alone = {
        let server = group.server_metrics();
        let membership = server.borrow_watched().membership_config.clone();
        membership
            .membership()
            .voter_ids()
            .all(|id| id == replica_id)
    };
    if alone {
        *unacknowledged_since = None;
        return Duration::ZERO;
    }
    match group.data_metrics().borrow_watched().last_quorum_acked {
        Some(acknowledged) => {
            *unacknowledged_since = None;
            acknowledged.elapsed()
        }
        // Until now, this leader was the only voter. Its first followers have only just become
        // voters.
        None => unacknowledged_since
            .get_or_insert_with(Instant::now)
            .elapsed(),
    }
}
