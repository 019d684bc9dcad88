//! Timers and messages.

use cirrus_proto::v1::{
    CancelTimerJobRequest, ChangeMatchingTimersRequest, ChangeMatchingTimersResponse,
    ChangeTimersRequest, ImportTimersRequest, ListTimerJobsRequest, ListTimerPausesRequest,
    ListTimersRequest, ListTimersResponse, PauseTimersRequest, ResumeTimersRequest, TimerJob,
    TimerPause,
};
use tonic::Code;

use super::Admin;
use crate::ClientError;

impl Admin<'_> {
    /// Returns one page of the timers that have not run yet, and of the messages that have not been
    /// delivered.
    pub async fn list_timers(
        self,
        request: ListTimersRequest,
    ) -> Result<ListTimersResponse, ClientError> {
        self.raw.send(request).await
    }

    /// Retries or drops timers and messages from [`Admin::list_timers`]. Returns how many it has
    /// changed. The others run meanwhile, so use [`Admin::change_matching_timers`] to drop more
    /// than one page.
    pub async fn change_timers(self, request: ChangeTimersRequest) -> Result<u32, ClientError> {
        Ok(self.raw.send(request).await?.changed)
    }

    /// Retries or drops all timers and messages that meet the request's conditions, and returns
    /// their number. An empty `job_id` is replaced by a random one.
    ///
    /// If this fails or is dropped, the cluster either changes nothing, or finishes the job by
    /// itself. A repetition with the same `job_id` returns the outcome of the whole job. If
    /// somebody cancels the job halfway, this fails with the code `CANCELLED`.
    pub async fn change_matching_timers(
        self,
        mut request: ChangeMatchingTimersRequest,
    ) -> Result<u64, ClientError> {
        if request.job_id.is_empty() {
            request.job_id = format!("{:032x}", rand::random::<u128>());
        }

        // Each request works on the job, so no pause is needed between them.
        loop {
            let progress = self.raw.send(request.clone()).await?;
            if progress.is_cancelled {
                let message = format!(
                    "the job was cancelled after it had changed up to {} timers and messages; \
                     start a new job to change the rest",
                    progress.changed
                );
                return Err(ClientError::new(Code::Cancelled, message));
            }
            if progress.is_done {
                return Ok(progress.changed);
            }
        }
    }

    /// Returns the jobs of [`Admin::change_matching_timers`] that have not ended.
    pub async fn list_timer_jobs(self) -> Result<Vec<TimerJob>, ClientError> {
        Ok(self.raw.send(ListTimerJobsRequest {}).await?.jobs)
    }

    /// Ends such a job early, unless it has finished. Returns how far it has got. A step of up to
    /// 1,000 timers and messages that is on its way may still take effect.
    pub async fn cancel_timer_job(
        self,
        job_id: impl Into<String>,
    ) -> Result<ChangeMatchingTimersResponse, ClientError> {
        let request = CancelTimerJobRequest {
            job_id: job_id.into(),
        };
        Ok(self.raw.send(request).await?.progress.unwrap_or_default())
    }

    /// Keeps timers and messages from running. Once this has returned, no handler that the pause
    /// covers takes effect.
    pub async fn pause_timers(self, request: PauseTimersRequest) -> Result<(), ClientError> {
        self.raw.send(request).await?;
        Ok(())
    }

    /// Ends the pause with this name. Returns whether the last attempt has found it.
    pub async fn resume_timers(self, name: impl Into<String>) -> Result<bool, ClientError> {
        let request = ResumeTimersRequest { name: name.into() };
        Ok(self.raw.send(request).await?.existed)
    }

    /// Returns all pauses of timers and messages, by name.
    pub async fn list_timer_pauses(self) -> Result<Vec<TimerPause>, ClientError> {
        Ok(self.raw.send(ListTimerPausesRequest {}).await?.pauses)
    }

    /// Stores exported timers and messages of one user, unless they were imported before. Returns
    /// how many it has stored.
    pub async fn import_timers(self, request: ImportTimersRequest) -> Result<u32, ClientError> {
        Ok(self.raw.send(request).await?.stored)
    }
}
