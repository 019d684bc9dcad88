//! Finds out how many requests may be under way, so that they are answered well within their
//! timeouts. This is the idea of TCP's congestion window, with the delay as the signal.
//!
//! Each answer changes the limit by half a request for each factor of two by which it has missed
//! the target. With a timeout of 1 s, and a server that is close by:
//!
//! | the answer took | the limit changes by | which is, in each round trip |
//! | --- | --- | --- |
//! | 6 ms | +3 | four times as many requests |
//! | 100 ms | +1 | twice as many |
//! | 400 ms | 0 | as many |
//! | 800 ms | -0.5 | half as many |
//!
//! Since quick answers count for much, some requests that wait for a lock do not hold the others
//! back.

use std::time::Duration;

use cirrus_limiter::{Tenant, Turns};
use tokio::time::Instant;

/// An answer should leave this part of its timeout unused, but no more than [`RESERVE_MAX`]. That
/// is a little more than the reserve of the nodes, so that they need not refuse anything.
const RESERVE_SHARE: f64 = 0.6;
const RESERVE_MAX: Duration = Duration::from_millis(1500);
/// However distant the server is, requests may queue for this part of the time that is left.
const QUEUEING_SHARE_MIN: f64 = 0.25;

/// Until it has answered, a server is assumed to serve this many requests a second.
const ASSUMED_PER_SECOND: f64 = 50.0;
/// This many requests may always be under way.
const LIMIT_MIN: f64 = 2.0;
/// Quick answers raise the limit to at most this many times the requests that are under way.
const GROWTH_MAX: f64 = 4.0;
/// The change of the limit for an answer that has taken half of the target.
const GAIN: f64 = 0.5;
/// The change for a request that was refused because of overload, or ran out of time.
const OVERLOAD_CHANGE: f64 = -1.0;
/// Shorter times count as this long.
const DELAY_MIN: Duration = Duration::from_micros(100);

/// The part of its timeout for which a request may be held back: during a burst or a failover, and
/// under lasting overload.
const WAIT_SHARE_MAX: f64 = 0.9;
const WAIT_SHARE_IN_OVERLOAD: f64 = 0.15;
/// The maximum pause after which a request that is held back must ask again.
pub(super) const ASK_AGAIN_MAX: Duration = Duration::from_millis(100);

/// How many requests with similar timeouts may be under way to one server, and how many are.
pub(super) struct ConcurrencyLimit {
    limit: f64,
    users: Turns,
    /// The time of the quickest answer ever, which stands for the time without any queue.
    quickest: Option<Duration>,
    /// `None` until a request has been held back.
    congestion: Option<Congestion>,
}

/// A time in which there has always been a request that was held back.
#[derive(Clone, Copy)]
struct Congestion {
    began_at: Instant,
    seen_at: Instant,
}

/// What a limit needs to know about a request.
#[derive(Clone, Copy)]
pub(super) struct Request {
    pub(super) tenant: Tenant,
    pub(super) timeout: Duration,
    pub(super) arrived_at: Instant,
}

/// Whether a request may be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It counts until [`ConcurrencyLimit::leave`].
    Admitted,
    /// Not yet. It should ask again.
    HeldBack,
    /// It has waited for too long.
    Refused,
}

/// What the end of a request says about the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feedback {
    Answered {
        took: Duration,
    },
    Overloaded,
    /// The request was cancelled, or has failed for another reason.
    None,
}

/// Returns how long a request with this timeout should take at most.
fn target(timeout: Duration) -> Duration {
    timeout - timeout.mul_f64(RESERVE_SHARE).min(RESERVE_MAX)
}

fn initial_limit(timeout: Duration) -> f64 {
    (ASSUMED_PER_SECOND * target(timeout).as_secs_f64()).max(LIMIT_MIN)
}

impl ConcurrencyLimit {
    /// `timeout` is that of the first request.
    pub(super) fn new(timeout: Duration) -> ConcurrencyLimit {
        ConcurrencyLimit {
            limit: initial_limit(timeout),
            users: Turns::default(),
            quickest: None,
            congestion: None,
        }
    }

    /// Admits a request if the limit allows. Nodes serve users in turn, so the requests of one user
    /// do not keep those of the others out.
    pub(super) fn admit(&mut self, request: Request, now: Instant) -> Verdict {
        let has_waited = now > request.arrived_at;
        if has_waited && now - request.arrived_at >= self.wait_max(request.timeout, now) {
            return Verdict::Refused;
        }

        let user_id = request.tenant.user_id();
        if self.users.turns_until_served(user_id) as f64 > self.limit {
            self.note_congestion(now);
            return Verdict::HeldBack;
        }
        self.users.add(user_id);
        Verdict::Admitted
    }

    /// Returns how long a request may be held back.
    fn wait_max(&self, timeout: Duration, now: Instant) -> Duration {
        // Until requests have waited for a whole timeout, this may be a burst or a failover, after
        // which all of them can be served.
        let is_overloaded = self
            .congested_since(now)
            .is_some_and(|began_at| now > began_at + timeout);
        let share = if is_overloaded {
            WAIT_SHARE_IN_OVERLOAD
        } else {
            WAIT_SHARE_MAX
        };

        // A request that is sent later would take effect without an answer.
        let last_chance = timeout.saturating_sub(self.quickest.unwrap_or_default());
        timeout.mul_f64(share).min(last_chance)
    }

    fn congested_since(&self, now: Instant) -> Option<Instant> {
        let congestion = self.congestion?;
        let has_ended = now >= congestion.seen_at + 2 * ASK_AGAIN_MAX;
        (!has_ended).then_some(congestion.began_at)
    }

    fn note_congestion(&mut self, now: Instant) {
        self.congestion = Some(Congestion {
            began_at: self.congested_since(now).unwrap_or(now),
            seen_at: now,
        });
    }

    /// Takes out a request that has ended, and adjusts the limit.
    pub(super) fn leave(&mut self, request: Request, feedback: Feedback) {
        let change = match feedback {
            Feedback::Answered { took } => {
                let quickest = took.min(self.quickest.unwrap_or(took));
                self.quickest = Some(quickest);
                change_for_answer(request.timeout, took, quickest)
            }
            Feedback::Overloaded => OVERLOAD_CHANGE,
            Feedback::None => 0.0,
        };

        // Quick answers to a few requests do not show that the server could take many more.
        let proven = GROWTH_MAX * self.users.total() as f64;
        let ceiling = proven.max(initial_limit(request.timeout)).max(self.limit);
        self.limit = (self.limit + change).clamp(LIMIT_MIN, ceiling);

        self.users.remove(request.tenant.user_id());
    }
}

/// Returns the change of the limit after an answer.
fn change_for_answer(timeout: Duration, took: Duration, quickest: Duration) -> f64 {
    // Sending less does not shorten the way to a distant server, so its target must be later.
    let spare_time = timeout.saturating_sub(quickest);
    let reachable = quickest + spare_time.mul_f64(QUEUEING_SHARE_MIN);
    let target = target(timeout).max(reachable).max(DELAY_MIN);

    GAIN * target.div_duration_f64(took.max(DELAY_MIN)).log2()
}
