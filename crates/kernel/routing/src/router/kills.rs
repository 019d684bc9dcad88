//! Finds out whether the kill of an attempt on this node has ended its request.

use std::time::Duration;

use cirrus_diagnosis::{AttemptShard, KilledAttempt, Uncertainty};
use cirrus_proto::Failure;
use cirrus_replication::Shard;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::Router;

/// How long a kill waits for a quorum to confirm this node's leadership.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

impl Router {
    /// Returns the reply to a kill: false if it has found no attempt to end.
    ///
    /// # Errors
    /// KILL_UNCERTAIN if the request may go on, or may have taken effect.
    pub(crate) fn confirm_kill(
        &self,
        killed: Option<KilledAttempt>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(async move {
            let Some(attempt) = killed else {
                return Ok(false);
            };
            if let Some(uncertainty) = attempt.uncertainty {
                return Err(uncertainty.into_failure());
            }

            let shard_id = match &attempt.shard {
                AttemptShard::Id(shard_id) => *shard_id,
                AttemptShard::OfUser(user) => self.shard_of_user(user)?,
            };
            if let Some(shard) = self.replication.shard(shard_id)
                && has_kept_leader(&shard, &attempt, deadline).await
            {
                return Ok(true);
            }
            Err(Uncertainty::Leadership.into_failure())
        })
    }
}

/// Whether no other leader can have received the request since the attempt began.
async fn has_kept_leader(shard: &Shard, attempt: &KilledAttempt, deadline: Instant) -> bool {
    let view = shard.leader().borrow().clone();
    let term_age = view.term_known_since.map(|since| since.elapsed());
    if term_age.is_none_or(|age| age < attempt.age) {
        return false;
    }
    if !view.is_here {
        return attempt.may_run_on_follower && view.leader.is_some();
    }

    // A leader that is cut off does not know of its successor. The operator must be answered in
    // time, since a repeated kill would only find that the attempt is over.
    let now = Instant::now();
    let timeout = QUORUM_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
    let is_confirmed = shard.read_barrier(now + timeout).await.is_ok();
    let term = shard.leader().borrow().term;
    is_confirmed && term == view.term
}
