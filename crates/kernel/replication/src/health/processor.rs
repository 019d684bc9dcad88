//! Measures whether this node gets a processor when it needs one.
//!
//! A quota, busy neighbours, a hypervisor and signals all have the same effect: timers fire late.
//! So they do on a node that is busy with its own load, but that node uses much processor time
//! meanwhile, and a starved one does not.

use std::ops::Range;
use std::time::Duration;

use cirrus_platform::{cpu_clock, threads};
use tokio::time::Instant;

/// A measurement lasts at least this long.
const WINDOW: Duration = Duration::from_secs(1);
/// The times between its timers. They are random, since timers at a fixed interval could all fall
/// into the part of a quota's period in which the node runs.
const TIMER_INTERVAL_MS: Range<u64> = 50..150;
/// A node that uses at least one part in this many of a processor is not starved.
const SHARE_DIVISOR: u32 = 4;
/// How long a probe tries to use a processor. That covers several of a quota's usual periods.
const PROBE_LENGTH: Duration = Duration::from_millis(300);

/// One measurement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProcessorSample {
    /// How late the timers have fired, on average.
    pub(crate) delay: Duration,
    elapsed: Duration,
    /// The processor time that all threads of the node have used.
    used: Duration,
}

impl ProcessorSample {
    /// Measures for about a second.
    pub(crate) async fn take() -> ProcessorSample {
        let began = Instant::now();
        let used_before = threads::process_cpu_time();

        let mut total_delay = Duration::ZERO;
        let mut timers = 0;
        while timers == 0 || began.elapsed() < WINDOW {
            let interval = Duration::from_millis(rand::random_range(TIMER_INTERVAL_MS));
            let due = Instant::now() + interval;
            tokio::time::sleep_until(due).await;
            total_delay += due.elapsed();
            timers += 1;
        }

        ProcessorSample {
            delay: total_delay / timers,
            elapsed: began.elapsed(),
            used: threads::process_cpu_time().saturating_sub(used_before),
        }
    }

    /// Returns the delay, unless the node's own work explains it. Leaders that left a busy node
    /// would take the load with them, and so go round the cluster for ever.
    pub(crate) fn starvation(&self) -> Duration {
        if is_enough(self.used, self.elapsed) {
            return Duration::ZERO;
        }
        self.delay
    }
}

fn is_enough(used: Duration, elapsed: Duration) -> bool {
    used >= elapsed / SHARE_DIVISOR
}

/// Keeps a thread busy for a moment, and returns whether the node has got enough processor time. A
/// node that leads nothing may need less than its quota, so its timers do not show that it has one.
pub(crate) async fn passes_probe() -> bool {
    // Simulated work takes no time, and the timers of a starved simulated node are always late.
    if threads::are_simulated() {
        return true;
    }

    let probing = threads::spawn_blocking(|| {
        let used_before = cpu_clock::process_time();
        let elapsed = cpu_clock::spin(PROBE_LENGTH);
        let used = cpu_clock::process_time().saturating_sub(used_before);
        is_enough(used, elapsed)
    });
    probing.await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_busy_with_its_own_load_is_not_starved() {
        let delay = Duration::from_millis(40);
        let with_use = |used_ms| ProcessorSample {
            delay,
            elapsed: Duration::from_secs(1),
            used: Duration::from_millis(used_ms),
        };
        assert_eq!(with_use(100).starvation(), delay);
        assert_eq!(with_use(950).starvation(), Duration::ZERO);
    }
}
