//! Keeps work from beginning if it would only end after its deadline.

use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

use crate::recent_median::RecentMedian;

/// The typical time is the median of this many. A stall delays the two proposals that a shard has
/// in flight, and must not change it.
const SAMPLES: usize = 5;
/// Work only begins with this many typical times left, since half of it takes longer than one.
const SAFETY_FACTOR: u32 = 2;

/// How long a queue's work takes from its beginning to its answer.
///
/// A queue that is too long reaches each request just before its deadline. If it began these, all
/// of them would take effect, and none would be answered in time.
#[derive(Debug, Default)]
pub struct ServiceTime {
    typical: RecentMedian<SAMPLES>,
}

impl ServiceTime {
    /// Records how long some work has taken.
    pub fn record(&mut self, took: Duration) {
        self.typical.record(took);
    }

    /// Whether a request has waited so long that it would probably end after its deadline.
    ///
    /// A request that has more time left than it has waited always begins. So a short deadline
    /// alone gets no request refused, and a typical time that is out of date is soon corrected.
    #[inline]
    pub fn is_too_late(&self, queued_at: Instant, deadline: Instant, now: Instant) -> bool {
        let left = deadline.saturating_duration_since(now);
        left < self.typical.get() * SAFETY_FACTOR && left < now.saturating_duration_since(queued_at)
    }

    /// Counts the refusal of a request that is too late, and returns its error. `queue` names what
    /// it has waited for, in the message and as the metric's label.
    #[cold]
    pub fn refuse(&self, queue: &'static str) -> Failure {
        metrics::counter!("cirrus_requests_too_late_total", "queue" => queue).increment(1);

        let typical = self.typical.get();
        let text = format!(
            "the request was not started: after waiting for its {queue}, it would miss its \
             deadline (requests typically take {} ms); retry later, or use a longer timeout",
            typical.as_millis()
        );
        Failure::new(Reason::DeadlineExceeded, text).retry_after(typical * SAFETY_FACTOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_too_late(took_ms: &[u64], waited_ms: u64, left_ms: u64) -> bool {
        let mut service_time = ServiceTime::default();
        for took_ms in took_ms {
            service_time.record(Duration::from_millis(*took_ms));
        }

        let queued_at = Instant::now();
        let now = queued_at + Duration::from_millis(waited_ms);
        service_time.is_too_late(queued_at, now + Duration::from_millis(left_ms), now)
    }

    #[test]
    fn work_that_would_end_after_its_deadline_is_not_begun() {
        assert!(is_too_late(&[50; 5], 950, 50));
        assert!(!is_too_late(&[50; 5], 850, 150));
    }

    #[test]
    fn a_short_deadline_alone_gets_nothing_refused() {
        assert!(!is_too_late(&[50; 5], 1, 10));
    }

    #[test]
    fn a_single_stall_gets_nothing_refused() {
        assert!(!is_too_late(&[5, 5, 5, 3000, 3000], 3000, 2000));
    }
}
