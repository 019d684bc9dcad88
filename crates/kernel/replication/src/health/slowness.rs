//! Decides whether this node's disk or processor is much slower than those of its peers.
//!
//! About once a second, a node compares its own latency with the latencies that its peers report.
//! Each comparison in which it lags adds to the evidence, and each other one takes away from it.
//! With enough evidence, the resource counts as slow until it has been well for a whole probation.
//!
//! ```text
//!   lags       no  yes  no  yes yes yes yes yes  no  no  no  no  ...  no
//!   evidence    0   1    0   1   2   3   4   4    3   2   1   0        0
//!   slow                                 ├───────────────────────────────┤
//!                                            └─────── probation ─────────┘
//! ```

use std::time::Duration;

use cirrus_platform::retry::{Retries, RetryPolicy};
use tokio::time::Instant;

/// A resource becomes slow at this much evidence. A single pause, however long, adds only one.
const EVIDENCE_MAX: u32 = 4;
/// A resource lags if its latency is this many times that of its peers.
const LAG_FACTOR: u32 = 4;
/// The limits for a resource that is slow already are lower by this factor, so that a latency near
/// them does not move leaders back and forth.
const HYSTERESIS: u32 = 2;
/// How long a slow resource must be well. Each relapse doubles that.
const PROBATION: RetryPolicy =
    RetryPolicy::exponential(Duration::from_secs(20), Duration::from_secs(320));
/// A resource that has been well for this long begins with the shortest probation again.
const RELAPSES_FORGOTTEN_AFTER: Duration = Duration::from_secs(30 * 60);

/// Whether one resource of this node is slow.
pub(crate) struct Slowness {
    /// A latency up to this one is never slow, however quick the peers are.
    floor: Duration,
    evidence: u32,
    state: State,
    probations: Retries,
}

#[derive(Clone, Copy)]
enum State {
    Well {
        since: Instant,
    },
    Slow {
        /// When the evidence was last complete.
        confirmed_at: Instant,
        probation: Duration,
    },
}

impl Slowness {
    pub(crate) fn new(floor: Duration, now: Instant) -> Slowness {
        Slowness {
            floor,
            evidence: 0,
            state: State::Well { since: now },
            probations: PROBATION.start(),
        }
    }

    pub(crate) fn is_slow(&self) -> bool {
        matches!(self.state, State::Slow { .. })
    }

    /// Compares a new measurement with the latest ones of the peers.
    pub(crate) fn observe(&mut self, own: Duration, peers: &[Duration], now: Instant) {
        if !self.lags(own, peers) {
            self.evidence = self.evidence.saturating_sub(1);
            return;
        }

        self.evidence = EVIDENCE_MAX.min(self.evidence + 1);
        if self.evidence < EVIDENCE_MAX {
            return;
        }
        match &mut self.state {
            State::Slow { confirmed_at, .. } => *confirmed_at = now,
            State::Well { .. } => self.begin_probation(now),
        }
    }

    fn lags(&self, own: Duration, peers: &[Duration]) -> bool {
        let mut sorted = peers.to_vec();
        sorted.sort_unstable();
        let Some(&quickest) = sorted.first() else {
            return false;
        };

        // A slow node does not become well only because a second one has become slow.
        if self.is_slow() {
            return own > self.floor.max(quickest * LAG_FACTOR) / HYSTERESIS;
        }
        // More than half of the peers are at least as quick as this one.
        let median = sorted[sorted.len() / 2];
        own > self.floor.max(median * LAG_FACTOR)
    }

    /// Makes the resource count as slow, for longer than the last time.
    pub(crate) fn begin_probation(&mut self, now: Instant) {
        if let State::Well { since } = self.state
            && now - since >= RELAPSES_FORGOTTEN_AFTER
        {
            self.probations.reset();
        }
        let probation = self.probations.next_pause();
        self.state = State::Slow {
            confirmed_at: now,
            probation,
        };
    }

    /// Whether the resource counts as slow, but has been well for long enough.
    pub(crate) fn has_passed_probation(&self, now: Instant) -> bool {
        match self.state {
            State::Slow {
                confirmed_at,
                probation,
            } => self.evidence == 0 && now >= confirmed_at + probation,
            State::Well { .. } => false,
        }
    }

    pub(crate) fn recover(&mut self, now: Instant) {
        debug_assert!(self.has_passed_probation(now), "no recovery is early");
        self.state = State::Well { since: now };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A resource with a floor of 100 ms, which is measured once a second.
    struct Resource {
        slowness: Slowness,
        now: Instant,
    }

    impl Resource {
        fn new() -> Resource {
            let now = Instant::now();
            let slowness = Slowness::new(Duration::from_millis(100), now);
            Resource { slowness, now }
        }

        /// Lets some seconds pass with these latencies. Returns whether it is slow afterwards.
        fn run(&mut self, seconds: u32, own_ms: u64, peers_ms: &[u64]) -> bool {
            let own = Duration::from_millis(own_ms);
            let peers = Vec::from_iter(peers_ms.iter().copied().map(Duration::from_millis));
            for _ in 0..seconds {
                self.now += Duration::from_secs(1);
                self.slowness.observe(own, &peers, self.now);
                if self.slowness.has_passed_probation(self.now) {
                    self.slowness.recover(self.now);
                }
            }
            self.slowness.is_slow()
        }
    }

    #[test]
    fn only_a_minority_that_is_above_the_floor_and_far_behind_is_slow() {
        let is_slow = |own_ms, peers_ms: &[u64]| Resource::new().run(60, own_ms, peers_ms);
        assert!(is_slow(1500, &[2, 5]));
        assert!(is_slow(1500, &[2]));
        assert!(is_slow(1500, &[2, 2, 5, 1500]), "two of five");

        assert!(!is_slow(90, &[1, 1]), "below the floor");
        assert!(!is_slow(300, &[100, 100]), "not far behind");
        assert!(!is_slow(1500, &[2, 1500]), "two of three");
        assert!(!is_slow(1500, &[]), "alone");
    }

    #[test]
    fn short_spells_do_not_count() {
        let mut resource = Resource::new();
        for _ in 0..10 {
            assert!(!resource.run(3, 1500, &[2, 2]));
            assert!(!resource.run(3, 2, &[2, 2]));
        }
        assert!(resource.run(4, 1500, &[2, 2]));
    }

    #[test]
    fn each_relapse_doubles_the_probation_until_it_is_forgotten() {
        let mut resource = Resource::new();
        for probation_seconds in [20, 40, 80, 160, 320, 320] {
            assert!(resource.run(100, 1500, &[2, 2]));
            assert!(resource.run(probation_seconds - 1, 2, &[2, 2]));
            assert!(!resource.run(1, 2, &[2, 2]));
        }

        resource.run(30 * 60, 2, &[2, 2]);
        assert!(resource.run(4, 1500, &[2, 2]));
        assert!(!resource.run(20, 2, &[2, 2]));
    }

    #[test]
    fn a_slow_resource_recovers_only_if_it_is_about_as_quick_as_all_others() {
        let mut resource = Resource::new();
        assert!(resource.run(4, 1500, &[2, 2]));
        assert!(resource.run(600, 90, &[2, 2]), "just below the floor");
        assert!(resource.run(600, 1500, &[2, 1500]), "a second slow node");
        assert!(!resource.run(20, 1500, &[1500, 1500]), "all are alike");
    }
}
