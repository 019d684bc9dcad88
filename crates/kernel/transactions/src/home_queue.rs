//! Lets the transactions of one home user take turns. They would conflict anyway, and each conflict
//! costs rounds through the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::concurrency::hold_at_most;

/// A transaction that takes longer probably waits for a shard without a leader, which the user's
/// next ones may not need.
const TURN_MAX: Duration = Duration::from_millis(250);

type Turns = Arc<tokio::sync::Mutex<()>>;

/// The users with a running transaction.
#[derive(Default)]
pub(crate) struct HomeQueue {
    users: Mutex<BTreeMap<Vec<u8>, Turns>>,
}

/// A place in a user's queue.
pub(crate) struct Ticket<'q> {
    queue: &'q HomeQueue,
    user: Vec<u8>,
    turns: Turns,
    turn: Option<OwnedMutexGuard<()>>,
}

impl HomeQueue {
    /// Joins a user's queue. The ticket has its turn at once if nobody else is there.
    pub(crate) fn join(&self, user: &[u8]) -> Ticket<'_> {
        let turns = self.users.lock().entry(user.to_vec()).or_default().clone();
        let turn = turns.clone().try_lock_owned().ok();
        Ticket {
            queue: self,
            user: user.to_vec(),
            turns,
            turn,
        }
    }
}

impl Ticket<'_> {
    pub(crate) fn has_turn(&self) -> bool {
        self.turn.is_some()
    }

    /// Waits until the earlier tickets are dropped.
    pub(crate) async fn wait(&mut self) {
        if self.turn.is_none() {
            self.turn = Some(self.turns.clone().lock_owned().await);
        }
    }

    /// Does a transaction's work, and keeps the turn meanwhile. After [`TURN_MAX`], gives up the
    /// turn and finishes the work without it.
    pub(crate) async fn hold_during<T>(self, work: impl Future<Output = T>) -> T {
        hold_at_most(self, TURN_MAX, work).await
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut users = self.queue.users.lock();

        // Drop both of the ticket's references to the user's mutex while the map is locked. The
        // last ticket then sees that only the map's reference is left.
        self.turn = None;
        self.turns = Turns::default();

        let was_last = users
            .get(&self.user)
            .is_some_and(|turns| Arc::strong_count(turns) == 1);
        if was_last {
            users.remove(&self.user);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn one_users_transactions_take_turns_and_leave_nothing_behind() {
        let queue = HomeQueue::default();
        let first = queue.join(b"ada");
        let mut second = queue.join(b"ada");
        let other = queue.join(b"bob");
        assert!(first.has_turn() && other.has_turn() && second.wait().now_or_never().is_none());
        drop(first);
        assert!(second.wait().now_or_never().is_some());
        drop((second, other));
        assert!(queue.users.lock().is_empty());
    }

    #[tokio::test]
    async fn a_transaction_that_is_stuck_does_not_keep_its_turn() {
        let queue = HomeQueue::default();
        let first = queue.join(b"ada");
        let mut second = queue.join(b"ada");
        let next_begins = first.hold_during(second.wait());
        assert!(
            tokio::time::timeout(Duration::from_secs(60), next_begins)
                .await
                .is_ok()
        );
    }
}
