//! Pauses that grow while something keeps failing.

use std::time::Duration;

use tokio::time::Instant;

const PAUSE_MAX: Duration = Duration::from_secs(64);
/// After this time without a failure, the pauses are short again.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);

/// The pause after the latest failure. It doubles with each failure, up to about a minute.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    /// When the latest pause began, and how long it is.
    latest: Option<(Instant, Duration)>,
}

impl Backoff {
    /// Begins a pause, which is `first` long unless there were failures before. A failure during a
    /// pause only makes it begin again.
    pub fn fail(&mut self, now: Instant, first: Duration) {
        let pause = match self.latest {
            Some((_, pause)) if self.is_pausing(now) => pause,
            Some((began, pause)) if now < began + FORGOTTEN_AFTER => (pause * 2).min(PAUSE_MAX),
            _ => first,
        };
        self.latest = Some((now, pause));
    }

    /// Whether the latest pause still lasts.
    pub fn is_pausing(&self, now: Instant) -> bool {
        self.latest
            .is_some_and(|(began, pause)| now < began + pause)
    }
}
