//! Measures how much more processor time this process could have used.
//!
//! Two things limit that: what all programs leave idle on the machine, which matters if nodes share
//! it, and what this process leaves of the processors that it may use, as in a container.

use std::time::Duration;

use tokio::time::Instant;

use crate::{processors, threads};

/// What a simulated node reports: one idle processor, since its work takes no time.
const SIMULATED_IDLE_PERCENT: u32 = 100;

/// A running measurement.
pub struct IdleProcessors {
    last: Reading,
}

impl IdleProcessors {
    /// Begins to measure.
    pub fn start() -> IdleProcessors {
        IdleProcessors {
            last: Reading::now(),
        }
    }

    /// Returns what was idle since the last call or the start, in percent of one processor.
    pub fn take_percent(&mut self) -> u32 {
        if threads::are_simulated() {
            return SIMULATED_IDLE_PERCENT;
        }

        let earlier = std::mem::replace(&mut self.last, Reading::now());
        let idle = self.last.idle_since(&earlier, processors());
        (idle * 100.0) as u32
    }
}

/// The counters at one moment.
struct Reading {
    at: Instant,
    process_time: Duration,
    /// `None` if the system does not report them.
    machine: Option<MachineTicks>,
}

impl Reading {
    fn now() -> Reading {
        Reading {
            at: Instant::now(),
            process_time: threads::process_cpu_time(),
            machine: MachineTicks::read(),
        }
    }

    /// Returns the average number of idle processors, for a process that may use `allowed` ones.
    fn idle_since(&self, earlier: &Reading, allowed: usize) -> f64 {
        let elapsed = self.at - earlier.at;
        if elapsed.is_zero() {
            return 0.0;
        }
        let used = self.process_time.saturating_sub(earlier.process_time);
        let unused = (allowed as f64 - used.div_duration_f64(elapsed)).max(0.0);

        match (self.machine, earlier.machine) {
            (Some(now), Some(before)) if now.total > before.total => {
                let idle_ticks = now.idle.saturating_sub(before.idle);
                let idle_share = idle_ticks as f64 / (now.total - before.total) as f64;
                unused.min(idle_share * now.processors as f64)
            }
            _ => unused,
        }
    }
}

/// How all processors of the machine have spent their time since it started.
#[derive(Clone, Copy)]
struct MachineTicks {
    idle: u64,
    total: u64,
    processors: usize,
}

impl MachineTicks {
    #[allow(clippy::disallowed_methods)]
    fn read() -> Option<MachineTicks> {
        if threads::are_simulated() {
            return None;
        }
        MachineTicks::parse(&std::fs::read_to_string("/proc/stat").ok()?)
    }

    /// Parses `/proc/stat`, whose first line has the sums. A line for each processor follows.
    fn parse(text: &str) -> Option<MachineTicks> {
        let mut lines = text.lines();
        let words = lines.next()?.strip_prefix("cpu ")?.split_whitespace();
        let ticks: Vec<u64> = words.map_while(|word| word.parse().ok()).collect();
        let [user, nice, system, idle, io_wait, irq, soft_irq, stolen] = *ticks.first_chunk()?;

        // A processor whose threads all wait for a disk could run others.
        let available = idle + io_wait;
        Some(MachineTicks {
            idle: available,
            total: available + user + nice + system + irq + soft_irq + stolen,
            processors: lines.filter(|line| line.starts_with("cpu")).count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what was idle in a second on a machine with four processors.
    fn idle(sums: &str, used_ms: u64, allowed: usize) -> f64 {
        let stat = |sums| format!("cpu  {sums}\ncpu0 0\ncpu1 0\ncpu2 0\ncpu3 0\nintr 7\n");
        let earlier = Reading {
            at: Instant::now(),
            process_time: Duration::ZERO,
            machine: MachineTicks::parse(&stat("0 0 0 0 0 0 0 0 0 0")),
        };
        let later = Reading {
            at: earlier.at + Duration::from_secs(1),
            process_time: Duration::from_millis(used_ms),
            machine: MachineTicks::parse(&stat(sums)),
        };
        later.idle_since(&earlier, allowed)
    }

    #[test]
    fn processors_are_idle_only_if_nobody_uses_them_and_the_process_may() {
        let one_is_busy = "100 0 0 250 50 0 0 0 0 0";
        assert_eq!(idle(one_is_busy, 1000, 4), 3.0);
        assert_eq!(idle(one_is_busy, 1000, 1), 0.0, "a quota");
        assert_eq!(idle("300 0 50 0 0 0 0 50 0 0", 1000, 4), 0.0, "others");
        assert_eq!(idle("unknown", 1500, 4), 2.5);
    }
}
