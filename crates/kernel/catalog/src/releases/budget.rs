//! Limits the processor time of work with hundreds of steps, each of which has its own limit.

use std::time::Duration;

use cirrus_platform::threads;
use cirrus_proto::{Failure, Reason};

/// Processor time for work on one thread.
#[derive(Clone, Copy)]
pub struct Budget {
    began: Duration,
    limit: Duration,
}

impl Budget {
    /// What the changes of a release may take. The catalog's executor does nothing else meanwhile.
    pub const CHANGES: Duration = Duration::from_secs(4);

    /// Begins to count this thread's time.
    pub fn begin(limit: Duration) -> Budget {
        Budget {
            began: threads::cpu_time(),
            limit,
        }
    }

    /// Must be called before each step. Fails with CHANGE_REFUSED once the time is used up.
    pub fn check(&self) -> Result<(), Failure> {
        // The watchdog would take all steps together for one that has stalled.
        cirrus_guarded_stack::start_time_limit(Duration::ZERO);

        let used = threads::cpu_time().saturating_sub(self.began);
        if used <= self.limit {
            return Ok(());
        }
        let problem = format!(
            "the release has used {} ms of CPU time, above the limit of {} ms; change fewer \
             libraries and schemas at once",
            used.as_millis(),
            self.limit.as_millis()
        );
        Err(Failure::new(Reason::ChangeRefused, problem))
    }
}
