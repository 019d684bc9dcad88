//! Reads how much processor time a thread or a process has used, in user and in kernel mode.
//!
//! These clocks are real even in a simulation, so they can end code that would run for ever. For
//! what must be the same in every run of a seed, use
//! [`threads::cpu_time`].

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;

use crate::threads;

/// [`recent_thread_time`] is behind by less than this.
pub const RECENT: Duration = Duration::from_micros(200);

thread_local! {
    static LAST_READING: Cell<Option<Reading>> = const { Cell::new(None) };
}

/// What a thread's CPU clock has shown.
#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    thread_time: Duration,
}

/// Returns the processor time that the calling thread has used since it started.
#[inline]
pub fn thread_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)
        .expect("every thread has a CPU clock")
        .into()
}

/// Returns what [`thread_time`] showed less than [`RECENT`] before `now`. That takes a system
/// call, which all pieces of work that begin within this time share.
#[inline]
pub fn recent_thread_time(now: Instant) -> Duration {
    // A simulation's clocks are cheap, and no run may depend on the one before it.
    if threads::are_simulated() {
        return thread_time();
    }

    if let Some(reading) = LAST_READING.get()
        && now.duration_since(reading.at) < RECENT
    {
        return reading.thread_time;
    }

    let reading = Reading {
        at: now,
        thread_time: thread_time(),
    };
    LAST_READING.set(Some(reading));
    reading.thread_time
}

/// Returns the processor time of a piece of work that began on this thread `elapsed` ago, when
/// [`recent_thread_time`] returned `at_start`.
///
/// The work has used no more than the elapsed time, and no more than the CPU clock has advanced.
/// The smaller of the two is less than [`RECENT`] too large, however long the thread has waited. So
/// work that ends sooner need not read the clock.
#[inline]
pub fn used_since(at_start: Duration, elapsed: Duration) -> Duration {
    if elapsed < RECENT {
        return elapsed;
    }
    let advanced = thread_time().saturating_sub(at_start);
    elapsed.min(advanced)
}

/// Returns a number that changes with each tick of the kernel's timer, which is every 1 to 10 ms.
/// That only reads memory, which is several times cheaper than reading the time.
#[inline]
pub fn kernel_tick() -> u64 {
    let time: Duration = clock_gettime(ClockId::CLOCK_MONOTONIC_COARSE)
        .expect("Linux has a coarse clock")
        .into();
    // A simulation's clock advances at each reading, so drop what is finer than any tick.
    time.as_secs() * 1000 + u64::from(time.subsec_millis())
}

/// Returns the processor time that all threads of this process have used.
pub fn process_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID)
        .expect("every process has a CPU clock")
        .into()
}

/// Returns the processor time that all threads of another process have used.
///
/// # Errors
/// If there is no such process.
pub fn process_time_of(process_id: u32) -> io::Result<Duration> {
    let clock = clock_getcpuclockid(Pid::from_raw(process_id.cast_signed()))?;
    Ok(clock_gettime(clock)?.into())
}

/// Uses all the processor time that the calling thread can get for `duration`. Returns how much
/// time has passed, which is more if the thread did not run at the end.
#[allow(clippy::disallowed_methods)]
pub fn spin(duration: Duration) -> Duration {
    let began = Instant::now();
    while began.elapsed() < duration {}
    began.elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn work_that_begins_soon_shares_a_reading() {
        let began = Instant::now();
        let first = recent_thread_time(began);
        while thread_time() == first {}

        assert_eq!(recent_thread_time(began + RECENT / 2), first);
        assert!(recent_thread_time(began + RECENT) > first);
    }
}
