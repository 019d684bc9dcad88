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

use crate::raft::elections::Elections;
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
    elections: Arc<Elections>,
    limits: SilenceLimits,
    mut known: watch::Receiver<LeaderView>,
    announced: watch::Sender<LeaderView>,
) {
    let mut leaderless_since = None;
    let mut unacknowledged_since = None;
    loop {
        let view = known.borrow_and_update().clone();
        let measuring =
            measure_silence(replica_id, &group, &sleep, &view, &mut unacknowledged_since);
        let Ok(silence) = measuring.await else {
            return;
        };

        let (announcement, next_check_in) = match silence {
            Some(silence) if silence < limits.silence_max => {
                leaderless_since = None;
                (view, limits.silence_max - silence)
            }
            _ => {
                let since = leaderless_since.get_or_insert_with(|| start_of_silence(silence));
                let leaderless = LeaderView {
                    leader: None,
                    is_here: false,
                    is_overdue: since.elapsed() >= limits.leaderless_max(elections.pace()),
                    ..view
                };
                (leaderless, limits.listen_interval)
            }
        };
        announcement.send_if_changed(&announced);

        tokio::select! {
            changed = known.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(next_check_in) => {}
        }
    }
}

/// Returns when a silence of this length began; the present time if its length is unknown.
fn start_of_silence(silence: Option<Duration>) -> Instant {
    let now = Instant::now();
    now.checked_sub(silence.unwrap_or_default()).unwrap_or(now)
}

/// Returns how long the leader in `view` has been out of touch: with this follower or, if it is
/// this replica, with a quorum. Returns `None` if there is no leader, or this replica has not heard
/// from it since it started. Fails if the group has stopped.
async fn measure_silence(
    replica_id: u64,
    group: &Group,
    sleep: &Sleep,
    view: &LeaderView,
    unacknowledged_since: &mut Option<Instant>,
) -> Result<Option<Duration>, Fatal<TypeConfig>> {
    if view.leader.is_none() {
        return Ok(None);
    }

    let in_group = if view.is_here {
        Some(silence_of_quorum(replica_id, group, unacknowledged_since))
    } else {
        silence_of_leader(group).await?
    };

    // A sleeping group stays in touch through shared heartbeats, which openraft does not see.
    let shortest = match (in_group, sleep.silence()) {
        (Some(in_group), Some(shared)) => Some(in_group.min(shared)),
        (in_group, shared) => in_group.or(shared),
    };
    Ok(shortest)
}

/// Returns how long ago this follower last heard from its leader.
async fn silence_of_leader(group: &Group) -> Result<Option<Duration>, Fatal<TypeConfig>> {
    // The time of the vote would not do: openraft also renews it when the replica starts.
    group
        .with_raft_state(|state| state.last_leader_contact().map(|heard| heard.elapsed()))
        .await
}

/// Returns how long ago this leader last heard from a quorum. If it never has, the time counts from
/// `unacknowledged_since`, which this function maintains between its calls.
fn silence_of_quorum(
    replica_id: u64,
    group: &Group,
    unacknowledged_since: &mut Option<Instant>,
) -> Duration {
    let is_only_voter = {
        let server = group.server_metrics();
        let membership = server.borrow_watched().membership_config.clone();
        membership
            .membership()
            .voter_ids()
            .all(|id| id == replica_id)
    };
    if is_only_voter {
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
