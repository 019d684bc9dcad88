//! Spaces out the hand-overs to nodes that have failed to take over. Each failure stalls a shard's
//! writes for about a second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cirrus_platform::retry::Cooldown;
use tokio::time::Instant;

use crate::planning::steps::Step;

/// The first pause before a node is again offered a shard that has a good leader.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(8);
/// The same for a shard whose leader has broken links.
const STEP_ASIDE_PAUSE: Duration = Duration::from_secs(2);

/// The nodes whose latest hand-over failed. This is kept by node, not by shard, since a failure
/// usually costs the leadership, and the node would fail with other shards as well.
#[derive(Default)]
pub(super) struct FailedHandOvers {
    handed_over: BTreeMap<u64, Cooldown>,
    stepped_aside: BTreeMap<u64, Cooldown>,
}

impl FailedHandOvers {
    /// Forgets the failures of a node that has taken over in this step.
    pub(super) fn note_success(&mut self, step: Step) {
        if let Step::HandOver(node_id) | Step::Resign(node_id) = step {
            self.handed_over.remove(&node_id);
            self.stepped_aside.remove(&node_id);
        }
    }

    /// Begins a pause for a node that has failed to take over in this step.
    pub(super) fn note_failure(&mut self, step: Step, now: Instant) {
        let (Step::HandOver(node_id) | Step::Resign(node_id)) = step else {
            return;
        };
        let cooldown = self.handed_over.entry(node_id).or_default();
        cooldown.fail(now, HAND_OVER_PAUSE);

        if matches!(step, Step::Resign(_)) {
            let cooldown = self.stepped_aside.entry(node_id).or_default();
            cooldown.fail(now, STEP_ASIDE_PAUSE);
        }
    }

    /// Returns the nodes that get no [`Step::HandOver`] for now.
    pub(super) fn paused(&self, now: Instant) -> BTreeSet<u64> {
        pausing(&self.handed_over, now)
    }

    /// Returns the nodes that get no [`Step::Resign`] for now.
    pub(super) fn paused_aside(&self, now: Instant) -> BTreeSet<u64> {
        pausing(&self.stepped_aside, now)
    }

    /// Keeps only the first hand-over to each node whose last one has failed, so that another
    /// failure stalls only one shard. All other steps stay.
    pub(super) fn thin_out<T>(&self, steps: &mut Vec<(T, Step)>) {
        let mut tried = BTreeSet::new();
        steps.retain(|(_, step)| match step {
            Step::HandOver(node_id) if self.handed_over.contains_key(node_id) => {
                // This is true only for the first step with that node.
                tried.insert(*node_id)
            }
            _ => true,
        });
    }
}

fn pausing(cooldowns: &BTreeMap<u64, Cooldown>, now: Instant) -> BTreeSet<u64> {
    cooldowns
        .iter()
        .filter(|(_, cooldown)| cooldown.is_pausing(now))
        .map(|(node_id, _)| *node_id)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_fails_to_take_over_gets_one_shard_after_ever_longer_pauses() {
        let mut failed = FailedHandOvers::default();
        let mut now = Instant::now();
        for seconds in [8, 16, 32, 64, 64] {
            // Several shards that fail together count once.
            (0..3).for_each(|_| failed.note_failure(Step::HandOver(2), now));
            now += Duration::from_secs(seconds);
            let just_before = now - Duration::from_millis(1);
            assert_eq!(failed.paused(just_before), BTreeSet::from([2]));
            assert!(failed.paused_aside(just_before).is_empty());
            assert!(failed.paused(now).is_empty());
        }
        let offered = |failed: &FailedHandOvers| {
            let mut steps = [2, 2, 3, 3]
                .map(|node_id| ((), Step::HandOver(node_id)))
                .to_vec();
            failed.thin_out(&mut steps);
            steps.len()
        };
        assert_eq!(offered(&failed), 3);
        failed.note_success(Step::HandOver(2));
        assert_eq!(offered(&failed), 4);
    }
}
