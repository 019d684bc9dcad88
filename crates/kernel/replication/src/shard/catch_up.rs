//! Finds out when a replica that has started, or has long been without a leader, has caught up.
//! Until then, its shard could not commit at once with this replica in the quorum.
//!
//! The number of missing entries does not tell: a few large ones may take minutes, and under load
//! some are always missing. So this measures time, in rounds, as section 4.2.1 of Ongaro's
//! dissertation does for new servers. A replica has caught up once it applies, within one round,
//! all that its leader had committed when the round began.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::sleep::Sleep;
use super::{LeaderView, Shard};
use crate::raft::applied_index::AppliedIndex;
use crate::raft::group::Group;

/// The length of a round.
const ROUND: Duration = Duration::from_secs(2);
/// How often to check whether a known leader has sent its commit index.
const COMMIT_POLL: Duration = Duration::from_millis(20);

/// The log index at which a replica has caught up; `None` while it has not.
pub(super) type CaughtUpIndex = Arc<Mutex<Option<u64>>>;

/// The task that watches one replica.
pub(super) struct CatchUp {
    pub(super) group: Group,
    pub(super) sleep: Arc<Sleep>,
    pub(super) applied: Arc<AppliedIndex>,
    pub(super) leader: watch::Receiver<LeaderView>,
}

impl CatchUp {
    /// Starts the task, and returns the place where it keeps its result.
    pub(super) fn start(self) -> CaughtUpIndex {
        let result = CaughtUpIndex::default();
        tokio::spawn(self.run(result.clone()));
        result
    }

    /// Runs until the group has stopped. While the replica keeps its leader, this costs nothing.
    async fn run(mut self, result: CaughtUpIndex) {
        while let Some(index) = self.until_caught_up().await {
            *result.lock() = Some(index);

            // The others may have gone on without a replica that has lost its leader.
            let has_stopped = self.leader.wait_for(|view| view.is_overdue).await.is_err();
            if has_stopped {
                return;
            }
            *result.lock() = None;
        }
    }

    /// Returns the index at which the replica has caught up; `None` if the group stops first.
    async fn until_caught_up(&mut self) -> Option<u64> {
        loop {
            let has_leader = |view: &LeaderView| view.leader.is_some();
            let has_stopped = self.leader.wait_for(has_leader).await.is_err();
            if has_stopped {
                return None;
            }

            // A sleeping leader sends no commit index. But a replica only sleeps if it has applied
            // its leader's whole log.
            if self.sleep.is_asleep() {
                return Some(self.applied.next().saturating_sub(1));
            }

            // A new leader only knows what is committed once it has committed an entry of its own.
            let reading = self.group.with_raft_state(|state| {
                let committed = state.cluster_committed()?;
                let is_current = committed.leader_id.term == state.vote_ref().leader_id().term;
                is_current.then_some(committed.index)
            });
            let Some(commit_index) = reading.await.ok()? else {
                tokio::time::sleep(COMMIT_POLL).await;
                continue;
            };

            let round = self.group.wait(Some(ROUND));
            let applying = round.applied_index_at_least(Some(commit_index), "catch up");
            if applying.await.is_ok() {
                return Some(commit_index);
            }
        }
    }
}

impl Shard {
    /// Returns the log index at which this replica has caught up with its leader; `None` if it has
    /// not done so since it started, or since its leader was last overdue. A replica that falls
    /// behind later still counts as having caught up.
    pub fn caught_up_index(&self) -> Option<u64> {
        *self.caught_up_index.lock()
    }
}
