//! Tells which of a request's units belong to one connection, and must keep their order.

use cirrus_proto::internal::v1::{RedisExecute, RedisJob};
use cirrus_proto::v1::RedisResult;

/// The job of a request that names none.
const ALL_UNITS: RedisJob = RedisJob {
    unit_count: u32::MAX,
    is_overdue: false,
    waiter: None,
    is_abandoned: false,
};

/// Follows a request's jobs, unit by unit.
pub(crate) struct Jobs<'r> {
    later: std::slice::Iter<'r, RedisJob>,
    /// `None` once it is postponed, or if it is abandoned.
    current: Option<&'r RedisJob>,
    units_left: u32,
}

impl<'r> Jobs<'r> {
    pub(crate) fn of(request: &'r RedisExecute) -> Self {
        Jobs {
            later: request.jobs.iter(),
            current: None,
            units_left: 0,
        }
    }

    /// Returns the next unit's job; `None` if that is postponed or abandoned.
    pub(crate) fn advance(&mut self) -> Option<&'r RedisJob> {
        while self.units_left == 0 {
            let job = self.later.next().unwrap_or(&ALL_UNITS);
            self.units_left = job.unit_count;
            self.current = if job.is_abandoned { None } else { Some(job) };
        }
        self.units_left -= 1;
        self.current
    }

    /// Postpones the remaining units of the current job.
    pub(crate) fn postpone(&mut self) {
        self.current = None;
    }
}

/// Returns the result of a unit that must be sent again.
pub(crate) fn postponed() -> RedisResult {
    RedisResult {
        is_postponed: true,
        ..RedisResult::default()
    }
}

/// A job yields to the waiters whose tickets are below its rank. That is its own blocked client's
/// ticket. Other jobs come after all tickets.
#[inline]
pub fn rank_of_job(job: &RedisJob) -> u64 {
    match job.waiter {
        Some(waiter) if waiter.ticket != 0 => waiter.ticket,
        _ => u64::MAX,
    }
}
