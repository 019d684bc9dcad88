//! Gives the other voters a head start in elections while this node is slow. If it won, it would
//! only hand the shard over again. It does stand in the end, since its log may be the only one that
//! is complete.

use std::time::Duration;

use tokio::time::Instant;

use crate::timing::Timing;

/// The length of the head start, in election timeouts. The others can ask for votes twice in it.
const TIMEOUTS: u64 = 3;

/// The time for which one replica on a slow node asks for no votes.
pub(super) struct HeadStart {
    length: Duration,
    /// When the replica first wanted to stand, after it last heard from a leader.
    began: Option<Instant>,
}

impl HeadStart {
    pub(super) fn new(timing: &Timing) -> HeadStart {
        HeadStart {
            length: Duration::from_millis(timing.election_max_ms.saturating_mul(TIMEOUTS)),
            began: None,
        }
    }

    /// Records that the replica wants to stand. That begins a head start, unless one has begun
    /// since the last message from a leader.
    pub(super) fn note_election_due(&mut self, leader_heard: Option<Instant>, now: Instant) {
        // `None` is less than any time.
        if self.began.is_none() || self.began < leader_heard {
            self.began = Some(now);
        }
    }

    pub(super) fn lasts(&self, now: Instant) -> bool {
        self.began.is_some_and(|began| now - began < self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_others_get_one_head_start_for_each_leader_that_falls_silent() {
        let mut head_start = HeadStart::new(&Timing::default());
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut waits = |leader_heard_ms, now_ms| {
            head_start.note_election_due(Some(at(leader_heard_ms)), at(now_ms));
            head_start.lasts(at(now_ms))
        };

        assert!(waits(0, 1000));
        assert!(waits(0, 2700));
        assert!(!waits(0, 2800));
        assert!(!waits(0, 60_000));
        assert!(waits(61_000, 62_000));
    }
}
