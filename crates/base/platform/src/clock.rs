//! The clock of a machine.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A machine's clock. It may be wrong, and may jump.
#[derive(Clone)]
pub struct SystemClock(Arc<dyn Fn() -> Duration + Send + Sync>);

impl SystemClock {
    /// Returns a clock that calls this function for the time in Unix milliseconds.
    pub fn new(read: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        SystemClock::precise(move || Duration::from_millis(read()))
    }

    /// Returns a clock that calls this function for the time since the Unix epoch.
    pub fn precise(read: impl Fn() -> Duration + Send + Sync + 'static) -> Self {
        SystemClock(Arc::new(read))
    }

    /// Returns the time in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.since_epoch().as_millis() as u64
    }

    /// Returns the time since the Unix epoch.
    pub fn since_epoch(&self) -> Duration {
        (self.0)()
    }
}

/// The clock of the machine on which this process runs. It returns 0 for dates before 1970.
impl Default for SystemClock {
    fn default() -> Self {
        SystemClock::precise(|| {
            SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
        })
    }
}

impl fmt::Debug for SystemClock {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_tuple("SystemClock")
            .field(&self.now_ms())
            .finish()
    }
}
