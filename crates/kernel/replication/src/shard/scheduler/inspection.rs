//! Shows operators the commands that wait for locks, and kills them.

use cirrus_diagnosis::{AttemptShard, KilledAttempt, account_of, short_name};
use cirrus_kv::describe;
use cirrus_proto::internal::v1::NodeLockWait;
use cirrus_proto::v1::LockWait;
use cirrus_proto::{Failure, Reason};

use super::waiters::{Wait, Waiter};
use super::{Place, Scheduler};
use crate::shard::mailbox::Envelope;

impl Scheduler {
    /// Returns the commands that wait for locks. Their ids lack the node.
    pub(super) fn lock_waits(&self) -> Vec<NodeLockWait> {
        let mut waits = Vec::new();
        for (place, waiter) in self.waiters.iter() {
            let Some(envelope) = blocked_command(waiter) else {
                continue;
            };

            let since = waiter.reservation.since.unwrap_or(envelope.queued_at);
            let wait = LockWait {
                id: format!("w{}-{:x}", self.shard_id, number_of(place)),
                shard_id: self.shard_id,
                user: short_name(envelope.visible_user()),
                account: account_of(envelope.command.principal()),
                description: envelope.summary(),
                waited_us: since.elapsed().as_micros() as u64,
                ..LockWait::default()
            };
            let lock_ids = match &waiter.wait {
                Wait::UserLocks { holders } => holders.iter().copied().collect(),
                Wait::LocalLock { holder } => vec![*holder],
                _ => Vec::new(),
            };
            waits.push(NodeLockWait {
                wait: Some(wait),
                lock_ids,
            });
        }
        waits
    }

    /// Fails the command with the number in its id. Returns `None` if it no longer waits.
    pub(super) fn kill_waiter(&mut self, number: u64) -> Option<KilledAttempt> {
        let found = self.waiters.iter().find_map(|(place, waiter)| {
            (number_of(place) == number && blocked_command(waiter).is_some()).then_some(place)
        });
        let envelope = self.waiters.take(found?)?;
        let attempt = KilledAttempt {
            shard: AttemptShard::Id(self.shard_id),
            age: envelope.queued_at.elapsed(),
            may_run_on_follower: false,
            uncertainty: envelope.uncertainty_of_kill(),
        };

        let is_sql = describe(&envelope.command)
            .scope()
            .databases()
            .next()
            .is_some();
        let reason = if is_sql {
            Reason::SqlKilled
        } else {
            Reason::CallKilled
        };
        let text = "an operator has killed the request while it waited for a lock; ask the \
                    operator before retrying";
        self.fail(envelope, Failure::new(reason, text));
        Some(attempt)
    }
}

/// The tie breaker is partly random, so an id from before a restart matches nothing after it.
fn number_of(place: Place) -> u64 {
    place.tie_breaker ^ place.serial
}

/// Returns a waiter's command if that waits for a lock, and its sender is still there.
fn blocked_command(waiter: &Waiter) -> Option<&Envelope> {
    let waits_for_lock = matches!(
        waiter.wait,
        Wait::UserLocks { .. } | Wait::LocalLock { .. } | Wait::Reservation
    );
    if !waits_for_lock || waiter.is_abandoned() {
        return None;
    }
    waiter.envelope.as_deref()
}
