//! A whole shard in memory, for tests and for trying out procedures.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Effect;
use cirrus_proto::limits::Limits;

use crate::{MemoryView, Moment, ShardHead, Transaction, View};

/// A shard without replication, a disk or an executor. A transaction's effects are applied at once,
/// and the clock moves only when it is told to.
///
/// [`run`](Self::run) and [`try_run`](Self::try_run) take a transaction from its beginning to its
/// end. [`begin`](Self::begin) and [`apply`](Self::apply) are their single steps.
///
/// The fields are public, so that a test can look at them, or set up a state that would take a
/// cluster to reach. The default shard is empty, is at the time 0, and has the default limits.
#[derive(Debug, Default)]
pub struct MemoryShard {
    /// The state, with all effects applied.
    pub view: MemoryView,
    /// The head with which the next transaction begins. It is not stored in `view`.
    pub head: ShardHead,
    /// The limits of the next transactions.
    pub limits: Limits,
    /// The effects of the last transaction that was applied.
    pub last_effects: Vec<Effect>,
}

impl MemoryShard {
    /// Creates an empty shard whose clock is at this time, in Unix milliseconds.
    pub fn starting_at(now_ms: u64, limits: Limits) -> Self {
        let mut shard = MemoryShard {
            limits,
            ..MemoryShard::default()
        };
        shard.advance_to(now_ms);
        shard
    }

    /// Advances the clock to this time, in Unix milliseconds. It never goes backwards.
    pub fn advance_to(&mut self, now_ms: u64) {
        self.head.advance_to(Moment { now_ms });
    }

    /// Runs `work` in a transaction, and applies what it has written, whatever it returns.
    pub fn run<T>(&mut self, work: impl FnOnce(&mut Transaction<'_>) -> T) -> T {
        let mut transaction = self.begin();
        let outcome = work(&mut transaction);

        let (effects, head) = transaction.finish();
        self.apply(effects, head);
        outcome
    }

    /// Like [`run`](Self::run), but changes nothing if `work` fails.
    pub fn try_run<T>(
        &mut self,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut transaction = self.begin();
        let outcome = work(&mut transaction)?;

        let (effects, head) = transaction.finish();
        self.apply(effects, head);
        Ok(outcome)
    }

    /// Begins a transaction. It changes the shard only if it is [applied](Self::apply).
    pub fn begin(&self) -> Transaction<'_> {
        self.begin_over(&self.view)
    }

    /// Like [`begin`](Self::begin), but reads through a view that wraps the shard's own, for
    /// example to count the reads.
    pub fn begin_over<'v>(&self, view: &'v dyn View) -> Transaction<'v> {
        Transaction::new(view, self.head, &self.limits)
    }

    /// Applies what [`Transaction::finish`] has returned.
    pub fn apply(&mut self, effects: Vec<Effect>, head: ShardHead) {
        self.view.apply(&effects);
        self.head = head;
        self.last_effects = effects;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_proto::Reason;

    use super::*;

    /// Writes a key that expires at the time 2000, and returns its version.
    fn put(transaction: &mut Transaction<'_>) -> Result<u64, Failure> {
        transaction.put("key".into(), "value".into(), 2000, 0)
    }

    fn put_and_fail(transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        put(transaction)?;
        Err(Failure::internal("the work fails after a write"))
    }

    fn has_key(shard: &MemoryShard) -> bool {
        shard.begin().get(b"key").unwrap().is_some()
    }

    #[test]
    fn a_transaction_sees_the_writes_and_the_head_of_the_one_before() {
        let mut shard = MemoryShard::default();
        assert_eq!(shard.try_run(put).unwrap(), 1);
        assert!(has_key(&shard));
        assert_eq!(shard.try_run(put).unwrap(), 2);
    }

    #[test]
    fn work_that_fails_is_applied_by_run_but_not_by_try_run() {
        let mut shard = MemoryShard::default();
        shard.try_run(put_and_fail).unwrap_err();
        assert!(!has_key(&shard));
        assert_eq!(shard.head, ShardHead::default());

        shard.run(put_and_fail).unwrap_err();
        assert!(has_key(&shard));
    }

    #[test]
    fn only_the_last_transactions_effects_are_kept() {
        let mut shard = MemoryShard::default();
        shard.try_run(put).unwrap();
        assert!(!shard.last_effects.is_empty());

        shard.run(|_| ());
        assert!(shard.last_effects.is_empty());
    }

    #[test]
    fn transactions_run_at_the_shards_time() {
        let mut shard = MemoryShard::starting_at(1000, Limits::DEFAULT);
        assert_eq!(shard.begin().now_ms(), 1000);
        shard.try_run(put).unwrap();

        shard.advance_to(3000);
        assert!(!has_key(&shard));
    }

    #[test]
    fn transactions_have_the_shards_limits() {
        let limits = Limits {
            write_set_bytes: 0,
            ..Limits::DEFAULT
        };
        let mut shard = MemoryShard::starting_at(0, limits);
        let failure = shard.try_run(put).unwrap_err();
        assert_eq!(failure.reason, Reason::WriteSetTooLarge);
    }
}
