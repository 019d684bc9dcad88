//! Rolls back the canaries whose calls fail on this node.

use std::time::Duration;

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_routing::RequestPath;
use tokio::time::Instant;

const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The task that tells the catalog of failing canaries.
pub(crate) struct CanaryRollback {
    pub(crate) path: RequestPath,
}

impl Task for CanaryRollback {
    const NAME: &str = "rolling back a canary";
    const CADENCE: Cadence = Cadence::every_ms(1000);

    async fn run(&mut self) -> Result<Next, Failure> {
        // If this run fails, the function's next call finds the canary failing again.
        let mut outcome = Ok(Next::Period);
        for canary in self.path.evaluators.take_failing_canaries() {
            tracing::warn!(
                library = canary.library,
                version = canary.canary_version,
                "rolling back a canary: {}",
                canary.evidence
            );
            let deadline = Instant::now() + ROLLBACK_TIMEOUT;
            let ended = self
                .path
                .router
                .change_and_propagate(Kind::EndCanary(canary), deadline)
                .await;

            // The catalog may refuse one rollback again and again, which must not keep the others.
            if let Err(failure) = ended {
                outcome = Err(failure);
            }
        }
        outcome
    }
}
