//! Says how long to pause after a failed attempt, and when to give up.
//!
//! A [`RetryPolicy`] is usually a constant. Each loop starts its own [`Retries`] from it:
//!
//! ```text
//! const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(50));
//!
//! let mut retries = RETRY.start_until(deadline);
//! loop {
//!     match send().await {
//!         Err(failure) if failure.is_safe_to_retry() && retries.can_retry() => {}
//!         outcome => return outcome,
//!     }
//!     retries.pause().await;
//! }
//! ```
//!
//! [`Retries::run`] is this loop as a function. The loop decides which failures are worth a retry,
//! with predicates such as [`cirrus_proto::Failure::is_permanent`]. A client's requests also share
//! a [`RetryBudget`], which limits their retries after overload.
//!
//! | the pause after attempt | 1 | 2 | 3 | 4 | 5 |
//! | --- | --- | --- | --- | --- | --- |
//! | fixed, 10 ms | 10 | 10 | 10 | 10 | 10 |
//! | linear, 10 ms | 10 | 20 | 30 | 40 | 50 |
//! | exponential, 10 to 100 ms | 10 | 20 | 40 | 80 | 100 |
//! | the same with jitter | 5 to 10 | 10 to 20 | 20 to 40 | 40 to 80 | 50 to 100 |
//!
//! The crate `backon` does not fit: it has no deadline that includes the attempts, and it repeats a
//! closure, whereas most loops here keep state between attempts.

mod budget;
mod cooldown;

use std::time::Duration;

use tokio::time::{Instant, Sleep};

pub use self::budget::RetryBudget;
pub use self::cooldown::Cooldown;

/// The pauses between attempts, and the limits on them. By default, there is no limit.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    first_pause: Duration,
    growth: Growth,
    has_jitter: bool,
    attempts_max: Option<u32>,
    /// The time that must be left for a retry. `None` stands for the length of the pause.
    margin: Option<Duration>,
}

#[derive(Clone, Copy, Debug)]
enum Growth {
    Fixed,
    Linear,
    Exponential { pause_max: Duration },
}

impl RetryPolicy {
    /// Pauses for the same time after each attempt.
    pub const fn fixed(pause: Duration) -> RetryPolicy {
        RetryPolicy {
            first_pause: pause,
            growth: Growth::Fixed,
            has_jitter: false,
            attempts_max: None,
            margin: None,
        }
    }

    /// Pauses for `step` at first, and for one `step` more after each further attempt.
    pub const fn linear(step: Duration) -> RetryPolicy {
        RetryPolicy {
            growth: Growth::Linear,
            ..RetryPolicy::fixed(step)
        }
    }

    /// Doubles the pause after each attempt, up to `pause_max`.
    pub const fn exponential(first_pause: Duration, pause_max: Duration) -> RetryPolicy {
        RetryPolicy {
            growth: Growth::Exponential { pause_max },
            ..RetryPolicy::fixed(first_pause)
        }
    }

    /// Shortens each pause at random by up to half, so that those who have failed at the same time
    /// do not all retry at the same time.
    pub const fn with_jitter(self) -> RetryPolicy {
        RetryPolicy {
            has_jitter: true,
            ..self
        }
    }

    /// Gives up after this many attempts, including the first one.
    pub const fn with_attempts_max(self, attempts_max: u32) -> RetryPolicy {
        RetryPolicy {
            attempts_max: Some(attempts_max),
            ..self
        }
    }

    /// Gives up if an attempt fails within this time of the deadline. By default, the margin is the
    /// next pause, so that no attempt begins after the deadline.
    pub const fn with_margin(self, margin: Duration) -> RetryPolicy {
        RetryPolicy {
            margin: Some(margin),
            ..self
        }
    }

    /// Gives up only when the deadline has passed. The last attempt may thus begin after it.
    pub const fn without_margin(self) -> RetryPolicy {
        self.with_margin(Duration::ZERO)
    }

    /// Starts a series of attempts without a deadline.
    pub const fn start(self) -> Retries {
        Retries {
            policy: self,
            deadline: None,
            attempt: 1,
        }
    }

    /// Starts a series of attempts with a deadline. It does not interrupt an attempt.
    pub const fn start_until(self, deadline: Instant) -> Retries {
        Retries {
            policy: self,
            deadline: Some(deadline),
            attempt: 1,
        }
    }

    /// Like [`Self::start_until`], with a deadline that is `timeout` from now.
    pub fn start_for(self, timeout: Duration) -> Retries {
        self.start_until(Instant::now() + timeout)
    }

    /// Returns the pause after the attempt with this number, without jitter.
    fn pause_after(&self, attempt: u32) -> Duration {
        debug_assert!(attempt >= 1, "attempts are counted from 1");
        match self.growth {
            Growth::Fixed => self.first_pause,
            Growth::Linear => self.first_pause.saturating_mul(attempt),
            Growth::Exponential { pause_max } => {
                let factor = 2_u32.saturating_pow(attempt - 1);
                self.first_pause.saturating_mul(factor).min(pause_max)
            }
        }
    }
}

/// One series of attempts. After a failure, ask [`Self::can_retry`] if the series has a limit, and
/// then [`Self::pause`].
#[derive(Debug)]
pub struct Retries {
    policy: RetryPolicy,
    deadline: Option<Instant>,
    attempt: u32,
}

impl Retries {
    /// Returns the number of the current attempt, counted from 1. Each pause begins the next one.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Whether the limits allow another attempt after the current one.
    pub fn can_retry(&self) -> bool {
        let policy = &self.policy;
        if policy.attempts_max.is_some_and(|max| self.attempt >= max) {
            return false;
        }

        let margin = policy
            .margin
            .unwrap_or_else(|| policy.pause_after(self.attempt));
        self.has_time_for(margin)
    }

    /// Whether more than this time is left until the deadline, or there is none.
    pub fn has_time_for(&self, duration: Duration) -> bool {
        self.deadline
            .is_none_or(|deadline| Instant::now() + duration < deadline)
    }

    /// Ends the current attempt, and sleeps until the next one is due.
    pub fn pause(&mut self) -> Sleep {
        tokio::time::sleep(self.next_pause())
    }

    /// Like [`Self::pause`], but only returns the length, for a loop that adjusts it or waits in
    /// another way.
    pub fn next_pause(&mut self) -> Duration {
        let pause = self.policy.pause_after(self.attempt);
        self.attempt = self.attempt.saturating_add(1);

        if self.policy.has_jitter {
            pause.mul_f64(rand::random_range(0.5..=1.0))
        } else {
            pause
        }
    }

    /// Like [`Self::next_pause`], but at least as long as the other side has asked for. Jitter
    /// lengthens that time by up to half, since all whom it has refused got the same.
    pub fn next_pause_at_least(&mut self, requested: Duration) -> Duration {
        let pause = self.next_pause();
        if self.policy.has_jitter && !requested.is_zero() {
            let jitter = requested.mul_f64(rand::random_range(0.0..=0.5));
            pause.max(requested.saturating_add(jitter))
        } else {
            pause.max(requested)
        }
    }

    /// Counts the attempts from 1 again, so that the pauses are short again after a success. The
    /// deadline stays.
    pub fn reset(&mut self) {
        self.attempt = 1;
    }

    /// Repeats `attempt` until it succeeds.
    ///
    /// # Errors
    /// The first error that is not retryable, or the last one that the limits allow.
    pub async fn run<T, E, F: Future<Output = Result<T, E>>>(
        mut self,
        mut attempt: impl FnMut() -> F,
        is_retryable: fn(&E) -> bool,
    ) -> Result<T, E> {
        loop {
            match attempt().await {
                Err(error) if is_retryable(&error) && self.can_retry() => {}
                outcome => return outcome,
            }
            self.pause().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    const STEP: Duration = Duration::from_millis(10);
    const PAUSE_MAX: Duration = Duration::from_millis(100);
    const FIXED: RetryPolicy = RetryPolicy::fixed(STEP);
    const EXPONENTIAL: RetryPolicy = RetryPolicy::exponential(STEP, PAUSE_MAX);

    fn first_pauses(policy: RetryPolicy) -> [Duration; 6] {
        let mut retries = policy.start();
        std::array::from_fn(|_| retries.next_pause())
    }

    /// Returns when the attempts begin if all of them fail at once, in milliseconds.
    async fn times_of_attempts(policy: RetryPolicy, timeout_ms: u64) -> Vec<u128> {
        let began = Instant::now();
        let retries = policy.start_until(began + Duration::from_millis(timeout_ms));

        let mut times_ms = Vec::new();
        let attempt = || {
            times_ms.push(began.elapsed().as_millis());
            ready(Err::<(), &str>("busy"))
        };
        assert_eq!(retries.run(attempt, |_| true).await, Err("busy"));
        times_ms
    }

    #[test]
    fn pauses_grow_as_the_policy_says() {
        let table = [
            (FIXED, [10, 10, 10, 10, 10, 10]),
            (RetryPolicy::linear(STEP), [10, 20, 30, 40, 50, 60]),
            (EXPONENTIAL, [10, 20, 40, 80, 100, 100]),
        ];
        for (policy, expected_ms) in table {
            assert_eq!(first_pauses(policy), expected_ms.map(Duration::from_millis));
        }
    }

    #[test]
    fn jitter_shortens_a_pause_by_half_at_most() {
        let jittered = first_pauses(EXPONENTIAL.with_jitter());
        let full = first_pauses(EXPONENTIAL);
        assert_ne!(jittered, full);
        for (jittered, full) in jittered.into_iter().zip(full) {
            assert!((full / 2..=full).contains(&jittered), "{jittered:?}");
        }
    }

    #[test]
    fn jitter_never_shortens_a_requested_pause() {
        let mut retries = FIXED.with_jitter().start();
        let pauses: [Duration; 20] =
            std::array::from_fn(|_| retries.next_pause_at_least(PAUSE_MAX));
        assert!(pauses.iter().any(|pause| *pause != pauses[0]));
        for pause in pauses {
            assert!(
                (PAUSE_MAX..=PAUSE_MAX * 3 / 2).contains(&pause),
                "{pause:?}"
            );
        }
    }

    #[test]
    fn an_endless_series_neither_ends_nor_overflows() {
        let mut retries = EXPONENTIAL.start();
        retries.attempt = u32::MAX;
        assert_eq!(retries.next_pause(), PAUSE_MAX);
        assert!(retries.can_retry());
    }

    #[test]
    fn pauses_are_short_again_after_a_reset() {
        let mut retries = EXPONENTIAL.start();
        retries.next_pause();
        assert_eq!(retries.attempt(), 2);

        retries.reset();
        assert_eq!(retries.next_pause(), STEP);
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_attempt_counts_towards_the_limit() {
        let policy = FIXED.with_attempts_max(3);
        assert_eq!(times_of_attempts(policy, 1000).await, [0, 10, 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_margin_decides_which_attempt_is_the_last() {
        assert_eq!(times_of_attempts(FIXED, 25).await, [0, 10, 20]);

        let early = FIXED.with_margin(2 * STEP);
        assert_eq!(times_of_attempts(early, 25).await, [0, 10]);

        let late = FIXED.without_margin();
        assert_eq!(times_of_attempts(late, 25).await, [0, 10, 20, 30]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_success_or_a_final_error_ends_the_attempts() {
        for last in [Ok(7), Err("wrong")] {
            let mut outcomes = [Err("busy"), last].into_iter();
            let attempt = || ready(outcomes.next().unwrap());
            let outcome = FIXED.start().run(attempt, |error| *error == "busy").await;
            assert_eq!(outcome, last);
        }
    }
}
