//! Decides when a batch has taken its time.
//!
//! All replies of a batch wait until the whole batch is applied, so slow commands must not delay
//! the replies to earlier ones for long. But a thread that the kernel has preempted has done no
//! work meanwhile. If its batch ended for that, a busy machine would cut batches into pieces, each
//! of which costs a round of Raft, and become busier still.

use std::time::Duration;

use cirrus_platform::threads::{self, CpuTimer};
use tokio::time::Instant;

use crate::shard::evaluator::ThreadKind;

/// A batch on a runtime thread takes no further command once it has used this much processor time.
pub(crate) const SHARED_TIME_TARGET: Duration = Duration::from_millis(2);
/// A batch on the shard's own thread, which may also wait for the disk, takes no further command
/// once its evaluation has taken this long.
pub(crate) const OWN_TIME_TARGET: Duration = Duration::from_millis(10);
/// For fewer waiting commands, the system call that reads the processor time would cost more than
/// it can save. Their batch ends by the time that has elapsed.
const MEASURED_FROM_COMMANDS: usize = 8;

/// The time that one batch may take.
pub(super) struct BatchTime {
    /// The batch's time is not up before this moment.
    ends_at: Instant,
    /// `None` if the elapsed time decides.
    timer: Option<CpuTimer>,
}

impl BatchTime {
    /// Begins a batch on this thread, for which `waiting` commands wait.
    pub(super) fn start(now: Instant, thread: ThreadKind, waiting: usize) -> BatchTime {
        match thread {
            ThreadKind::Own => BatchTime {
                ends_at: now + OWN_TIME_TARGET,
                timer: None,
            },
            ThreadKind::Shared => {
                // A simulation's commands use no processor time, and only pretend to take some.
                let is_measured = waiting >= MEASURED_FROM_COMMANDS && !threads::are_simulated();
                BatchTime {
                    ends_at: now + SHARED_TIME_TARGET,
                    timer: is_measured.then(CpuTimer::start),
                }
            }
        }
    }

    /// Whether the batch may take another command.
    #[inline]
    pub(super) fn allows_more(&mut self, now: Instant) -> bool {
        if now <= self.ends_at {
            return true;
        }
        let Some(timer) = &self.timer else {
            return false;
        };

        let left = SHARED_TIME_TARGET.saturating_sub(timer.used());
        self.ends_at = now + left;
        !left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use cirrus_platform::cpu_clock;

    use super::*;

    const MANY: usize = 100;

    #[test]
    fn a_batch_on_a_runtime_thread_ends_by_its_work_and_not_by_its_waits() {
        let started = Instant::now();
        let mut time = BatchTime::start(started, ThreadKind::Shared, MANY);
        let mut later = started + 10 * SHARED_TIME_TARGET;
        assert!(time.allows_more(later), "the thread has only waited");

        let before = cpu_clock::thread_time();
        while cpu_clock::thread_time() - before < SHARED_TIME_TARGET {}
        later += 10 * SHARED_TIME_TARGET;
        assert!(!time.allows_more(later), "the thread has worked");
    }

    #[test]
    fn a_batch_on_the_shards_thread_also_ends_by_waiting_for_the_disk() {
        let started = Instant::now();
        let mut time = BatchTime::start(started, ThreadKind::Own, MANY);
        assert!(time.allows_more(started + OWN_TIME_TARGET));
        assert!(!time.allows_more(started + 2 * OWN_TIME_TARGET));
    }
}
