//! Reads how much processor time a thread or a process has used, in user and in kernel mode.
//!
//! These clocks are real even in a simulation, so they can end code that would run for ever. For
//! what must be the same in every run of a seed, use
//! [`threads::cpu_time`](crate::threads::cpu_time).

use std::io;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;

/// Returns the processor time that the calling thread has used since it started.
#[inline]
pub fn thread_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)
        .expect("every thread has a CPU clock")
        .into()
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
