//! For the features whose large changes are committed in several steps.

use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

/// The longest pause between two staged parts.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Pauses after a part whose staging began at this time. Otherwise, the replicas would have no time
/// to flush, and other users would wait.
pub async fn pause_after_part(began: Instant) {
    tokio::time::sleep((began.elapsed() / 2).min(PAUSE_MAX)).await;
}

/// Converts the failure of a step before the last. The work has had no effect, and can be retried.
pub fn without_effect(failure: Failure) -> Failure {
    match failure.reason {
        Reason::OutcomeUnknown => Failure {
            reason: Reason::NoLeader,
            ..failure
        },
        _ => failure,
    }
}
