//! Remembers that a port could not accept connections, so that the node's status can say so.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a failure is reported. A success does not end that, since a node that is short of
/// descriptors accepts one connection whenever another closes.
const REPORTED_FOR: Duration = Duration::from_secs(10);

/// The last failure of any of a node's ports. A port keeps trying, which renews a lasting failure.
#[derive(Default)]
pub struct AcceptFailures {
    last: Mutex<Option<FailedAccept>>,
}

struct FailedAccept {
    error: String,
    at: Instant,
}

impl AcceptFailures {
    pub(crate) fn record(&self, error: &io::Error, now: Instant) {
        *self.last.lock() = Some(FailedAccept {
            error: error.to_string(),
            at: now,
        });
    }

    /// Returns the system's error, if accepting has failed recently.
    pub fn recent(&self, now: Instant) -> Option<String> {
        let last = self.last.lock();
        let failure = last.as_ref()?;
        (now < failure.at + REPORTED_FOR).then(|| failure.error.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_to_accept_is_reported_and_then_forgotten() {
        let failures = AcceptFailures::default();
        let now = Instant::now();
        assert_eq!(failures.recent(now), None);

        failures.record(&io::Error::other("no descriptors"), now);
        assert_eq!(failures.recent(now).as_deref(), Some("no descriptors"));
        assert_eq!(failures.recent(now + REPORTED_FOR), None);
    }
}
