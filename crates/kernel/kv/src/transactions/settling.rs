//! Brings a transaction to an end whose runs keep missing other data.
//!
//! All runs have the same seed, and what is locked does not change: a transaction that inherits
//! writes does not get here. So a run gets further than the one before it, unless its keys depend
//! on the home shard's data or on the time. If it does not, it has *stalled*, and these two are
//! made to stand still, one after the other:
//!
//! | a run of `kv.incr("hits/" .. kv.get(key) .. now())` | sees the time | afterwards |
//! | --- | --- | --- |
//! | misses `hits/a100` | 100 | that user is locked |
//! | misses `hits/a104`, and has stalled | 104 | the home user `key` is locked, too |
//! | misses `hits/a109`, and has stalled again | 109 | the time is fixed at 109 |
//! | misses nothing | 109 | it commits |
//!
//! Invariant: a run's time is never earlier than the last write to a user whose data it sees. A run
//! with the current time has that from the clocks that locks and unlocks pass on. A run with a
//! fixed time uses only what is locked, even in its home shard, and the time is set free again if a
//! user was written between that time and its lock.
//!
//! Fixing the time in the first run would let a call act before others whose writes it reads. A
//! user who is locked after the time was fixed is checked for later writes, not for later reads.

use super::Needs;

/// After this many discarded runs with locks, a transaction locks the users of its home shard even
/// if it has never stalled. It may be following a list there that grows as fast as it is read.
const RUNS_BEFORE_HOME_LOCKS: usize = 8;

/// What one attempt of a transaction does to make its keys settle. The default is for an attempt
/// whose first locks do not come from a run.
#[derive(Debug, Default)]
pub struct Settling {
    discarded_runs: usize,
    /// The highest [`Needs::progress`] so far.
    best_progress: Option<u64>,
    locks_home_users: bool,
    fixed_time_ms: Option<u64>,
}

impl Settling {
    /// Begins an attempt that first locks what a run without locks has missed.
    pub fn after_run(needs: &Needs) -> Settling {
        // A run that was skipped is no measure for the next one.
        let has_run = !needs.is_foreseen;
        Settling {
            best_progress: has_run.then_some(needs.progress),
            ..Settling::default()
        }
    }

    /// Returns the time that the next run must see, in Unix milliseconds; `None` for the current
    /// time.
    pub fn fixed_time_ms(&self) -> Option<u64> {
        self.fixed_time_ms
    }

    /// Notes a run that was discarded. Adds the users of the home shard to what it needs, if they
    /// must be locked.
    pub fn note_discarded_run(&mut self, needs: &mut Needs) {
        let has_stalled = self
            .best_progress
            .is_some_and(|best| needs.progress <= best);
        self.best_progress = self.best_progress.max(Some(needs.progress));
        self.discarded_runs += 1;

        // The time is only fixed once the home shard's data is ruled out as the cause.
        let is_home_ruled_out = self.locks_home_users || !needs.has_home_users();
        if has_stalled && is_home_ruled_out && self.fixed_time_ms.is_none() {
            self.fixed_time_ms = Some(needs.now_ms);
        }

        if has_stalled || self.discarded_runs >= RUNS_BEFORE_HOME_LOCKS {
            self.locks_home_users = true;
        }
        if self.locks_home_users {
            needs.add_home_users();
        }
    }

    /// Notes a new lock, whose users were last written at `written_at_ms`. `now_ms` is the home
    /// shard's time, after it has followed the lock's.
    pub fn note_lock(&mut self, written_at_ms: u64, now_ms: u64) {
        let is_outdated = self
            .fixed_time_ms
            .is_some_and(|fixed_ms| fixed_ms < written_at_ms);

        // The home shard does not follow a clock that is far ahead, so no run would reach its time.
        let can_catch_up = written_at_ms <= now_ms;
        if is_outdated && can_catch_up {
            self.fixed_time_ms = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Notes a run that has used an unlocked user of its home shard. Returns whether that is to be
    /// locked.
    fn discard(settling: &mut Settling, progress: u64, now_ms: u64) -> bool {
        let mut needs = Needs::default();
        needs.progress = progress;
        needs.now_ms = now_ms;
        needs.note_home_user(b"ada");

        settling.note_discarded_run(&mut needs);
        needs.first_user().is_some()
    }

    #[test]
    fn a_call_that_gets_further_keeps_the_current_time_and_only_locks_home_in_the_end() {
        let mut settling = Settling::after_run(&Needs::default());
        for run in 1..=20 {
            let locks_home = discard(&mut settling, run as u64, 100);
            assert_eq!(locks_home, run >= RUNS_BEFORE_HOME_LOCKS, "run {run}");
            assert_eq!(settling.fixed_time_ms(), None);
        }
    }

    #[test]
    fn a_call_that_stalls_first_locks_home_and_then_fixes_the_time() {
        let mut settling = Settling::after_run(&Needs::default());
        assert!(discard(&mut settling, 0, 104));
        assert_eq!(settling.fixed_time_ms(), None);

        discard(&mut settling, 0, 109);
        discard(&mut settling, 0, 115);
        assert_eq!(settling.fixed_time_ms(), Some(109));
    }

    #[test]
    fn a_later_write_sets_the_time_free_unless_its_clock_is_out_of_reach() {
        for (written_at_ms, expected) in [(109, Some(109)), (110, None), (300_000, Some(109))] {
            let mut settling = Settling::after_run(&Needs::default());
            discard(&mut settling, 0, 104);
            discard(&mut settling, 0, 109);

            settling.note_lock(written_at_ms, 112);
            assert_eq!(settling.fixed_time_ms(), expected, "{written_at_ms}");
        }
    }
}
