//! Decides how many threads a node has, and how the kernel schedules them.

use cirrus_server::Scheduling;

/// Maximum number of processors for which a node has only one thread. On such a machine, one thread
/// serves more requests than several would: it can poll for events, and never has to wake another
/// thread. The log writer, flushes and procedure calls have their own threads anyway.
const PROCESSORS_OF_ONE_THREAD: usize = 2;

/// Returns the default number of threads for a node on a machine with that many processors.
pub(crate) fn worker_threads(processors: usize) -> usize {
    if processors <= PROCESSORS_OF_ONE_THREAD {
        1
    } else {
        processors
    }
}

/// Sets the scheduling policy of this thread, and of all threads that it starts later.
///
/// With `SCHED_BATCH`, a woken thread does not interrupt a running one. If only Cirrus nodes use
/// the machine's processors, more work gathers before the thread runs, and each message, fsync and
/// reply serves more requests. But if another process keeps the processors busy, a node's thread
/// that wakes up must wait until that process's time slice ends. The policy needs no privilege, and
/// keeps the nice value.
#[cfg(target_os = "linux")]
pub(crate) fn set_policy(scheduling: Scheduling) -> std::io::Result<()> {
    use nix::libc::{SCHED_BATCH, sched_param, sched_setscheduler};
    if scheduling == Scheduling::Normal {
        return Ok(());
    }
    let parameter = sched_param { sched_priority: 0 };
    // SAFETY: the call only reads through the pointer, which points to a value that is still alive.
    // 0 means the calling thread.
    #[allow(unsafe_code)]
    let outcome = unsafe { sched_setscheduler(0, SCHED_BATCH, &raw const parameter) };
    if outcome == 0 {
        Ok(())
    } else {
        Err(std::io::Error::last_os_error())
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn set_policy(_: Scheduling) -> std::io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_threads_need_more_than_two_processors() {
        let cases = [(0, 1), (1, 1), (2, 1), (3, 3), (16, 16)];
        for (processors, expected) in cases {
            assert_eq!(
                worker_threads(processors),
                expected,
                "{processors} processors"
            );
        }
    }
}
