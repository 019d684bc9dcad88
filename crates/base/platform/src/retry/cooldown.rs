//! Backoff without sleeping: something that has failed is avoided for a while.

use std::time::Duration;

use tokio::time::Instant;

use super::RetryPolicy;

const PAUSE_MAX: Duration = Duration::from_secs(64);
/// After this time without a failure, the pauses are short again.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);

/// The pause after the latest failure of something that is avoided meanwhile, such as a node. It
/// doubles with each failure, up to about a minute.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cooldown {
    latest: Option<Pause>,
}

#[derive(Clone, Copy, Debug)]
struct Pause {
    began: Instant,
    length: Duration,
    /// The number of failures in a row that have led to it.
    failures: u32,
}

impl Cooldown {
    /// Records a failure, and begins a pause: `first_pause` at first, and twice as long after each
    /// further recent failure. A failure during a pause restarts it without doubling it.
    pub fn fail(&mut self, now: Instant, first_pause: Duration) {
        let failures = match self.latest {
            Some(pause) if self.is_pausing(now) => pause.failures,
            Some(pause) if now < pause.began + FORGOTTEN_AFTER => pause.failures.saturating_add(1),
            _ => 1,
        };

        let policy = RetryPolicy::exponential(first_pause, PAUSE_MAX);
        self.latest = Some(Pause {
            began: now,
            length: policy.pause_after(failures),
            failures,
        });
    }

    /// Whether the latest pause still lasts.
    pub fn is_pausing(&self, now: Instant) -> bool {
        self.latest
            .is_some_and(|pause| now < pause.began + pause.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Duration = Duration::from_secs(8);

    fn assert_ends_at(cooldown: &Cooldown, end: Instant) {
        assert!(cooldown.is_pausing(end - Duration::from_millis(1)));
        assert!(!cooldown.is_pausing(end));
    }

    #[test]
    fn pauses_double_until_the_failures_are_forgotten() {
        let mut cooldown = Cooldown::default();
        let mut now = Instant::now();
        for seconds in [8, 16, 32, 64, 64] {
            cooldown.fail(now, FIRST);
            now += Duration::from_secs(seconds);
            assert_ends_at(&cooldown, now);
        }

        now += FORGOTTEN_AFTER;
        cooldown.fail(now, FIRST);
        assert_ends_at(&cooldown, now + FIRST);
    }

    #[test]
    fn a_failure_during_a_pause_does_not_double_it() {
        let mut cooldown = Cooldown::default();
        let began = Instant::now();
        cooldown.fail(began, FIRST);

        let halfway = began + FIRST / 2;
        cooldown.fail(halfway, FIRST);
        assert_ends_at(&cooldown, halfway + FIRST);
    }
}
