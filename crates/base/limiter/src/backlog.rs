//! Tells from the requests under way whether one more would be answered in time.
//!
//! By Little's law, a request takes as long as it takes to serve all those that are ahead of it.
//! For example, with one answer every 10 ms and a timeout of 1 s, half of which may be spent:
//!
//! | under way | the quickest recent answer took | a new request is | because |
//! | --- | --- | --- | --- |
//! | 40 | 390 ms | admitted | it will take 400 ms |
//! | 60 | 390 ms | refused | it would take 600 ms |
//! | 600 | 10 ms | admitted | this is a burst, or some wait for locks: no queue stands |
//! | 60, all of another user | 390 ms | admitted | users take turns |
//!
//! The second column is the idea of CoDel: a queue only stands if even the quickest request has
//! waited in it.

use std::time::Duration;

use tokio::time::Instant;

use crate::recent_median::RecentMedian;
use crate::tenant::Tenant;
use crate::turns::Turns;

/// Answers are counted in samples of at least this length.
const SAMPLE_TIME: Duration = Duration::from_millis(100);
/// Estimates are the median of this many samples, so a stall, which spoils one, changes nothing.
const SAMPLES: usize = 3;
/// After this time without an answer, the earlier ones say nothing any more.
const MEASUREMENTS_LAST: Duration = Duration::from_secs(2);
/// This many requests may always be under way. They keep the server busy, and the estimates fresh.
const ALWAYS_ADMITTED: usize = 4;
/// A request may be expected to take all of its time but a reserve, for errors of the estimate and
/// for the way back. The reserve is half of that time, and at most this long.
const RESERVE_MAX: Duration = Duration::from_secs(1);
/// Shedding begins once requests really take one part in this many of the time that they may take.
const DELAY_TO_BEGIN: u32 = 2;
/// It goes on while they take one part in this many. From then on, tenants are counted, too.
const DELAY_TO_GO_ON: u32 = 8;
/// It outlasts the last refusal with such a delay by this time. A queue whose requests have all
/// expired is quick for a moment, and would otherwise be flooded again.
const SHEDDING_LASTS: Duration = Duration::from_secs(1);
/// A refused client should wait until half of the queue is served, but within these bounds.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(20);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The requests that one server has admitted and not answered yet, and how fast it answers.
#[derive(Default)]
pub struct Backlog {
    under_way: usize,
    /// `None` until the first answer.
    measurements: Option<Measurements>,
    accounts: Turns,
    users: Turns,
    shedding_until: Option<Instant>,
}

/// A request in a [`Backlog`]. Pass it to [`Backlog::leave`] when it has ended.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Admitted {
    at: Instant,
    /// `None` unless it is counted for its tenant.
    tenant: Option<Tenant>,
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overload {
    /// How long it would probably have taken.
    pub expected: Duration,
}

impl Overload {
    /// Returns how long the request's sender should wait before it tries again.
    pub fn retry_delay(self) -> Duration {
        (self.expected / 2).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)
    }
}

/// How a request has left a [`Backlog`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// The server has done its work.
    Served,
    /// It was refused, cancelled or lost, which says nothing about the server's speed.
    Unserved,
}

/// What a tenant's next request has to expect.
struct Estimate {
    /// How long it would take, behind those that are under way.
    expected: Duration,
    /// How long requests like it have taken at least.
    observed: Duration,
}

/// What the recent answers show.
struct Measurements {
    sample: Sample,
    answered_at: Instant,
    /// When the samples began that are not part of `interval` yet, and their answers.
    period_began_at: Instant,
    period_answers: u32,
    /// The time from one answer to the next.
    interval: RecentMedian<SAMPLES>,
    /// The time that the quickest request of a sample has taken.
    quickest: RecentMedian<SAMPLES>,
    /// The time that the slowest request of the last sample has taken.
    slowest: Duration,
}

/// The answers since a moment.
struct Sample {
    ends_at: Instant,
    answers: u32,
    quickest: Duration,
    slowest: Duration,
}

impl Sample {
    fn begin(now: Instant) -> Sample {
        Sample {
            ends_at: now + SAMPLE_TIME,
            answers: 0,
            quickest: Duration::MAX,
            slowest: Duration::ZERO,
        }
    }
}

impl Measurements {
    fn begin(now: Instant) -> Measurements {
        Measurements {
            sample: Sample::begin(now),
            answered_at: now,
            period_began_at: now,
            period_answers: 0,
            interval: RecentMedian::default(),
            quickest: RecentMedian::default(),
            slowest: Duration::ZERO,
        }
    }

    fn are_current(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.answered_at) < MEASUREMENTS_LAST
    }

    /// Counts an answer. Returns false instead if the measurements are out of date.
    #[inline]
    fn record(&mut self, took: Duration, now: Instant) -> bool {
        let ends_sample = now >= self.sample.ends_at;
        if ends_sample && !self.are_current(now) {
            return false;
        }

        self.answered_at = now;
        self.sample.answers += 1;
        self.sample.quickest = self.sample.quickest.min(took);
        self.sample.slowest = self.sample.slowest.max(took);
        if ends_sample {
            self.end_sample(now);
        }
        true
    }

    fn end_sample(&mut self, now: Instant) {
        let sample = std::mem::replace(&mut self.sample, Sample::begin(now));
        self.quickest.record(sample.quickest);
        self.slowest = sample.slowest;

        // Answers come in batches of any size. A period that is shorter than a request might only
        // see a small one, and make the server seem much slower than it is.
        self.period_answers += sample.answers;
        let period = now - self.period_began_at;
        if period >= self.quickest.get() {
            self.interval.record(period / self.period_answers);
            self.period_began_at = now;
            self.period_answers = 0;
        }
    }
}

impl Backlog {
    /// Admits a request, unless it would probably not be answered well before its deadline.
    /// `tenant` is only called if requests are slow.
    ///
    /// # Errors
    /// How long the request would have taken.
    #[inline]
    pub fn admit(
        &mut self,
        tenant: impl FnOnce() -> Tenant,
        deadline: Instant,
        now: Instant,
    ) -> Result<Admitted, Overload> {
        let time_left = deadline.saturating_duration_since(now);
        let budget = time_left - (time_left / 2).min(RESERVE_MAX);

        let is_slow = self
            .measurements
            .as_ref()
            .is_some_and(|measurements| measurements.slowest >= budget / DELAY_TO_GO_ON);
        if !is_slow && !self.is_shedding(now) {
            self.under_way += 1;
            return Ok(Admitted {
                at: now,
                tenant: None,
            });
        }
        self.admit_while_slow(tenant(), budget, now)
    }

    /// Admits a request unless it is expected to take longer than `budget`, and counts it for its
    /// tenant.
    fn admit_while_slow(
        &mut self,
        tenant: Tenant,
        budget: Duration,
        now: Instant,
    ) -> Result<Admitted, Overload> {
        if let Some(estimate) = self.estimate(tenant, now)
            && estimate.expected > budget
        {
            // Without a standing queue, the server may well answer faster than it has had to.
            let is_shedding = self.is_shedding(now);
            if is_shedding || estimate.observed >= budget / DELAY_TO_BEGIN {
                if estimate.observed >= budget / DELAY_TO_GO_ON {
                    self.shedding_until = Some(now + SHEDDING_LASTS);
                }
                return Err(Overload {
                    expected: estimate.expected,
                });
            }
        }

        self.under_way += 1;
        self.accounts.add(tenant.account_id());
        self.users.add(tenant.user_id());
        Ok(Admitted {
            at: now,
            tenant: Some(tenant),
        })
    }

    #[inline]
    fn is_shedding(&self, now: Instant) -> bool {
        self.shedding_until.is_some_and(|until| now < until)
    }

    /// Returns `None` if nothing is known, or so little is under way that it does not matter.
    fn estimate(&self, tenant: Tenant, now: Instant) -> Option<Estimate> {
        let measurements = self.measurements.as_ref()?;
        if self.under_way < ALWAYS_ADMITTED || !measurements.are_current(now) {
            return None;
        }

        let among_accounts = self.accounts.turns_until_served(tenant.account_id());
        let among_users = self.users.turns_until_served(tenant.user_id());
        let turns = among_accounts.min(among_users);

        // A user's queue may stand while other users pass it.
        let own_delay = self.users.last_took(tenant.user_id());
        Some(Estimate {
            expected: measurements.interval.get().saturating_mul(turns as u32),
            observed: measurements.quickest.get().max(own_delay),
        })
    }

    /// Takes out a request that has ended.
    #[inline]
    pub fn leave(&mut self, admitted: Admitted, departure: Departure, now: Instant) {
        self.under_way -= 1;
        let took = match departure {
            Departure::Served => Some(now.saturating_duration_since(admitted.at)),
            Departure::Unserved => None,
        };

        if let Some(tenant) = admitted.tenant {
            self.accounts.remove(tenant.account_id());
            self.users.remove(tenant.user_id());
            if let Some(took) = took {
                self.users.note_served(tenant.user_id(), took);
            }
        }

        let Some(took) = took else { return };
        let is_recorded = match &mut self.measurements {
            Some(measurements) => measurements.record(took, now),
            None => false,
        };
        if !is_recorded {
            self.measurements = Some(Measurements::begin(now));
        }
    }

    /// Whether nothing is under way, and nothing was answered lately. A new backlog would then do
    /// the same as this one.
    pub fn is_idle(&self, now: Instant) -> bool {
        let has_measurements = self
            .measurements
            .as_ref()
            .is_some_and(|measurements| measurements.are_current(now));
        self.under_way == 0 && !has_measurements
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const SECOND: Duration = Duration::from_secs(1);

    /// Answers the oldest request every 10 ms, and drops those whose deadline has passed.
    struct Server {
        backlog: Backlog,
        queue: VecDeque<Admitted>,
        timeout: Duration,
        now: Instant,
        last_user: u32,
        refused: usize,
        expired: usize,
    }

    impl Server {
        fn new(timeout: Duration) -> Server {
            Server {
                backlog: Backlog::default(),
                queue: VecDeque::new(),
                timeout,
                now: Instant::now(),
                last_user: 0,
                refused: 0,
                expired: 0,
            }
        }

        fn admit(&mut self, tenant: Tenant) -> Result<Admitted, Overload> {
            self.backlog
                .admit(|| tenant, self.now + self.timeout, self.now)
        }

        fn send(&mut self, tenant: Tenant) {
            match self.admit(tenant) {
                Ok(admitted) => self.queue.push_back(admitted),
                Err(_) => self.refused += 1,
            }
        }

        fn send_for_new_users(&mut self, count: usize) {
            for _ in 0..count {
                self.last_user += 1;
                self.send(Tenant::of_user(&self.last_user.to_be_bytes()));
            }
        }

        fn serve(&mut self) {
            self.now += 10 * MS;
            while let Some(admitted) = self.queue.pop_front() {
                if self.now <= admitted.at + self.timeout {
                    return self.backlog.leave(admitted, Departure::Served, self.now);
                }
                self.expired += 1;
                self.backlog.leave(admitted, Departure::Unserved, self.now);
            }
        }
    }

    #[test]
    fn a_standing_queue_is_kept_at_half_of_the_timeout_until_the_load_ends() {
        for times_capacity in [2, 5, 10] {
            let mut server = Server::new(SECOND);
            for step in 0..600 {
                if step == 300 {
                    server.expired = 0;
                }
                server.send_for_new_users(times_capacity);
                server.serve();
            }
            assert_eq!(server.expired, 0, "{times_capacity} times");
            assert!((45..=55).contains(&server.queue.len()));

            for _ in 0..400 {
                server.serve();
            }
            assert!(server.backlog.is_idle(server.now));
            assert_eq!(server.backlog.users.total(), 0);
        }
    }

    #[test]
    fn a_burst_is_queued() {
        let mut server = Server::new(SECOND);
        for _ in 0..100 {
            server.send_for_new_users(1);
            server.serve();
        }
        server.send_for_new_users(1000);
        assert_eq!(server.refused, 0);
    }

    #[test]
    fn clients_that_wait_for_their_answers_are_not_refused_even_after_a_stall() {
        let mut server = Server::new(5 * SECOND);
        server.send_for_new_users(300);
        for step in 0..2000 {
            if step == 1000 {
                server.now += SECOND;
            }
            server.serve();
            server.send_for_new_users(1);
        }
        assert_eq!(server.refused + server.expired, 0);
    }

    #[test]
    fn requests_that_are_stuck_get_no_others_refused() {
        let mut server = Server::new(SECOND);
        for _ in 0..200 {
            // These never leave, like transactions that need a shard without a leader.
            server.send_for_new_users(5);
            server.queue.clear();

            server.send_for_new_users(1);
            server.serve();
        }
        assert_eq!(server.refused, 0);
    }

    #[test]
    fn one_users_flood_is_refused_while_another_user_passes() {
        let mut server = Server::new(SECOND);
        for _ in 0..500 {
            for _ in 0..5 {
                server.send(Tenant::of_user(b"ada"));
            }
            let bob = server.admit(Tenant::of_user(b"bob"));
            server.serve();
            let bob = bob.expect("bob is admitted");
            server.backlog.leave(bob, Departure::Served, server.now);
        }
        assert!(server.refused > 0);
    }

    #[test]
    fn one_accounts_flood_over_many_users_gets_no_other_account_refused() {
        let mut server = Server::new(SECOND);
        for user in 1..=2000 {
            server.send(Tenant::from_ids(1, user));
            if user % 5 == 0 {
                server.serve();
            }
        }
        assert!(server.refused > 0);
        assert!(server.admit(Tenant::from_ids(2, 9999)).is_ok());
    }
}
