//! The clock of a machine.

use std::fmt;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

/// A machine's clock. It may be wrong, and may jump.
#[derive(Clone)]
pub struct SystemClock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl SystemClock {
    /// Returns a clock that calls this function for the time in Unix milliseconds.
    pub fn new(read: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        SystemClock(Arc::new(read))
    }

    /// Returns the time in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        (self.0)()
    }
}

/// The clock of the machine on which this process runs. It returns 0 for dates before 1970.
impl Default for SystemClock {
    fn default() -> Self {
        SystemClock::new(|| {
            SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .map_or(0, |elapsed| elapsed.as_millis() as u64)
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
