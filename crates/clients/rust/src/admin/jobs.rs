//! Lists and follows the cluster's background jobs.

use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::v1::{Job, JobState, ListJobsRequest, ListJobsResponse};

use super::Admin;
use crate::ClientError;

/// How a client finds another node that reports on a job.
pub(super) const FOLLOW_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(500));
pub(super) const FOLLOW_TIMEOUT: Duration = Duration::from_secs(60);

impl Admin<'_> {
    /// Returns the background jobs that have not ended, and why some kinds may be missing.
    pub async fn list_jobs(self) -> Result<ListJobsResponse, ClientError> {
        self.raw.send(ListJobsRequest::default()).await
    }

    /// Returns the job with a name, even after its end; `None` if the cluster does not remember it.
    pub async fn find_job(self, name: &str) -> Result<Option<Job>, ClientError> {
        let request = ListJobsRequest {
            name: name.to_owned(),
        };
        let jobs = self.raw.send(request).await?.jobs;
        // An empty name lists all jobs.
        Ok(jobs.into_iter().find(|job| job.name == name))
    }

    /// Waits until a job no longer runs, and returns it like [`Self::find_job`]. Gives up after a
    /// minute without any answer.
    pub async fn follow_job(
        self,
        name: &str,
        mut progress: impl FnMut(&Job),
    ) -> Result<Option<Job>, ClientError> {
        let is_running = |job: &Option<Job>| job.iter().any(|job| job.state() == JobState::Running);
        follow(
            || self.find_job(name),
            is_running,
            |job| job.iter().for_each(&mut progress),
        )
        .await
    }
}

/// Looks a job up until it no longer runs, and returns it. Gives up at a permanent failure, or
/// after [`FOLLOW_TIMEOUT`] without any answer.
pub(super) async fn follow<J, F: Future<Output = Result<J, ClientError>>>(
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
