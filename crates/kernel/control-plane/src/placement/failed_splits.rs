//! Spaces out the attempts at a split that keeps failing. Each attempt quiesces the shard, so
//! without a pause, new SQL transactions would wait for ever.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_platform::retry::Cooldown;
use tokio::time::Instant;

use crate::planning::steps::Step;

/// The pause after a split's first failure. It is short, since most failures do not repeat.
const FIRST_PAUSE: Duration = Duration::from_secs(2);

/// The shards whose latest attempt at a split has failed on this node.
#[derive(Default)]
pub(super) struct FailedSplits {
    cooldowns: BTreeMap<u32, Cooldown>,
}

impl FailedSplits {
    /// Forgets a shard's failures if this step has split it.
    pub(super) fn note_success(&mut self, shard_id: u32, step: Step) {
        if matches!(step, Step::Split(_)) {
            self.cooldowns.remove(&shard_id);
        }
    }

    /// Begins a pause for a shard if this step has failed to split it.
    pub(super) fn note_failure(&mut self, shard_id: u32, step: Step, now: Instant) {
        if matches!(step, Step::Split(_)) {
            let cooldown = self.cooldowns.entry(shard_id).or_default();
            cooldown.fail(now, FIRST_PAUSE);
        }
    }

    /// Forgets the shards that this node no longer leads. Their splits may have failed only because
    /// the leadership was lost.
    pub(super) fn retain_led(&mut self, is_led: impl Fn(u32) -> bool) {
        self.cooldowns.retain(|shard_id, _| is_led(*shard_id));
    }

    /// Whether a shard gets no [`Step::Split`] for now.
    pub(super) fn is_pausing(&self, shard_id: u32, now: Instant) -> bool {
        let cooldown = self.cooldowns.get(&shard_id);
        cooldown.is_some_and(|cooldown| cooldown.is_pausing(now))
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::SplitShard;

    use super::*;

    fn split() -> Step {
        Step::Split(SplitShard::default())
    }

    #[test]
    fn a_split_that_keeps_failing_leaves_its_shard_alone_for_ever_longer() {
        let mut failed = FailedSplits::default();
        let mut now = Instant::now();
        for seconds in [2, 4, 8, 16, 32, 64, 64] {
            failed.note_failure(1, split(), now);
            // The shard's other steps go on, and do not end the pause.
            failed.note_success(1, Step::RemoveIdleLearners);
            assert!(!failed.is_pausing(2, now));

            now += Duration::from_secs(seconds);
            assert!(failed.is_pausing(1, now - Duration::from_millis(1)));
            assert!(!failed.is_pausing(1, now));
        }

        failed.note_success(1, split());
        failed.note_failure(1, split(), now);
        assert!(!failed.is_pausing(1, now + FIRST_PAUSE));
    }

    #[test]
    fn neither_another_step_nor_an_earlier_leadership_delays_a_split() {
        let mut failed = FailedSplits::default();
        let now = Instant::now();
        failed.note_failure(1, Step::HandOver(2), now);
        assert!(!failed.is_pausing(1, now));

        failed.note_failure(1, split(), now);
        failed.retain_led(|shard_id| shard_id != 1);
        assert!(!failed.is_pausing(1, now));
    }
}
