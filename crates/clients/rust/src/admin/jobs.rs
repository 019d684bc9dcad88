//! Follows the cluster's background jobs.

use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;

use crate::ClientError;

/// How a client finds another node that reports on a job.
pub(super) const FOLLOW_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(500));
pub(super) const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// Looks a job up until it no longer runs, and returns it. Gives up at a permanent failure, or
/// after [`FOLLOW_TIMEOUT`] without any answer.
pub(super) async fn follow_job<J, F: Future<Output = Result<J, ClientError>>>(
    look_up: impl Fn() -> F,
    is_running: impl Fn(&J) -> bool,
    mut progress: impl FnMut(&J),
) -> Result<J, ClientError> {
    let mut retries = FOLLOW_RETRY.start_for(FOLLOW_TIMEOUT);
    loop {
        match look_up().await {
            Ok(job) if !is_running(&job) => return Ok(job),
            Ok(job) => {
                progress(&job);
                retries = FOLLOW_RETRY.start_for(FOLLOW_TIMEOUT);
            }
            Err(error) => {
                let is_permanent = error.failure.as_ref().is_some_and(|f| f.is_permanent());
                if is_permanent || !retries.can_retry() {
                    return Err(error);
                }
            }
        }
        retries.pause().await;
    }
}
