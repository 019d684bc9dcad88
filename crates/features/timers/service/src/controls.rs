//! Pauses timers and messages, and runs the jobs that retry or drop them.
//!
//! The node that gets the request for a job works on it. If the job stalls, because its client or
//! that node has gone, the catalog's leader finishes it. It does no harm if both work at once.
//!
//! A drop first makes all its shards know of it, and only its own request may do that. A shard that
//! returns much later could otherwise store new timers before it learns that it must spare them. So
//! a drop that misses a shard at its beginning is cancelled, and has changed nothing.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::internal::v1::control_timers::Change;
use cirrus_proto::internal::v1::{ControlTimers, ErasedUsers, StoredTimerJob, TimersControlled};
use cirrus_proto::v1::{
    CancelTimerJobRequest, CancelTimerJobResponse, ChangeMatchingTimersRequest,
    ChangeMatchingTimersResponse, ChangeTimersRequest, PauseTimersRequest, PauseTimersResponse,
    ResumeTimersRequest, ResumeTimersResponse, TimerAction,
};
use cirrus_proto::{Failure, Reason};
use cirrus_timer_engine::{self as engine, cancelled};
use tokio::time::Instant;

use crate::service::Timers;

/// A request waits at most this long for its own node to learn of its change.
const OWN_CATALOG_WAIT: Duration = Duration::from_millis(250);
/// A drop waits at most this long for its shards to learn of it, which is enough for a failover.
const PROPAGATION_WAIT: Duration = Duration::from_secs(10);

/// The outcome of a change of the catalog.
pub(crate) struct Controlled {
    has_changed: bool,
    /// The change's job as the catalog has it now; empty if the change is about no job.
    job: StoredTimerJob,
    /// An index of the catalog's log that includes the change.
    catalog_index: u64,
}

impl Timers {
    /// Stores a pause. Once this has returned, no handler that it covers takes effect.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED if there are too many pauses;
    /// OUTCOME_UNKNOWN if the pause is stored, but some shard may not know it yet.
    pub async fn pause(
        &self,
        request: PauseTimersRequest,
        deadline: Instant,
    ) -> Result<PauseTimersResponse, Failure> {
        let controlled = self.control(Change::Pause(request), deadline).await?;
        self.path
            .router
            .propagate(controlled.catalog_index, deadline)
            .await
            .map_err(|failure| {
                failure.unfinished(
                    "the pause is stored, but not every shard has confirmed it, so some timers may \
                     still run; repeat the command",
                )
            })?;

        self.await_own_catalog(&controlled, deadline).await;
        Ok(PauseTimersResponse {})
    }

    /// Ends a pause. The shards notice that by themselves.
    ///
    /// # Errors
    /// Those of a change of the catalog.
    pub async fn resume(
        &self,
        request: ResumeTimersRequest,
        deadline: Instant,
    ) -> Result<ResumeTimersResponse, Failure> {
        let controlled = self.control(Change::Resume(request), deadline).await?;
        self.await_own_catalog(&controlled, deadline).await;
        Ok(ResumeTimersResponse {
            existed: controlled.has_changed,
        })
    }

    /// Begins a job unless it exists, and works on it for a part of the time until the deadline.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED if too many jobs are running, or if
    /// the job has ended early without any change; OUTCOME_UNKNOWN if it may go on without this
    /// request.
    pub async fn change_matching(
        &self,
        request: ChangeMatchingTimersRequest,
        deadline: Instant,
    ) -> Result<ChangeMatchingTimersResponse, Failure> {
        let begun = self.control(Change::BeginJob(request), deadline).await?;
        let mut job = begun.job;
        if awaits_propagation(&job) {
            job = self
                .propagate_drop(job, begun.catalog_index, deadline)
                .await?;
        }

        let job = self.take_turn(job, deadline).await.map_err(|failure| {
            failure.unfinished(
                "the job has begun, and the cluster will finish the job in the background",
            )
        })?;
        if job.is_cancelled && job.changed == 0 {
            let text = "the job was cancelled, or could not reach its shards, and has changed \
                        nothing; check `cirrus status`, and repeat the command if necessary";
            return Err(Failure::new(Reason::ChangeRefused, text));
        }

        Ok(engine::progress_of(&job))
    }

    /// Ends a job early. This asks no data shard, since the job may be waiting for one.
    ///
    /// # Errors
    /// INVALID_FIELD if there is no such job; those of a change of the catalog.
    pub async fn cancel_job(
        &self,
        request: CancelTimerJobRequest,
        deadline: Instant,
    ) -> Result<CancelTimerJobResponse, Failure> {
        let controlled = self.control(Change::CancelJob(request), deadline).await?;
        self.await_own_catalog(&controlled, deadline).await;
        Ok(CancelTimerJobResponse {
            progress: Some(engine::progress_of(&controlled.job)),
        })
    }

    /// Removes the names of erased users from all pauses and jobs.
    ///
    /// # Errors
    /// CHANGE_REFUSED if a job for one of them is running, and those of a change of the catalog.
    pub async fn forget_users(&self, users: &[Bytes], deadline: Instant) -> Result<(), Failure> {
        let erased = ErasedUsers {
            users: users.to_vec(),
        };
        let controlled = self.control(Change::ForgetUsers(erased), deadline).await?;
        self.await_own_catalog(&controlled, deadline).await;
        Ok(())
    }

    /// Makes the shards of a drop, which the catalog has at this index, hold back what it selects.
    /// Otherwise dropping the first messages of a queue would deliver the later ones. Returns the
    /// job as the catalog has it afterwards.
    ///
    /// # Errors
    /// CHANGE_REFUSED if a shard does not answer, and the drop is therefore cancelled.
    async fn propagate_drop(
        &self,
        job: StoredTimerJob,
        catalog_index: u64,
        deadline: Instant,
    ) -> Result<StoredTimerJob, Failure> {
        // The rest of the time is for storing the outcome.
        let now = Instant::now();
        let until = now + PROPAGATION_WAIT.min(deadline.saturating_duration_since(now) * 3 / 4);

        // One user's timers can be dropped even while another shard is down.
        let user = job.request.clone().unwrap_or_default().user;
        let propagated = if user.is_empty() {
            self.path.router.propagate(catalog_index, until).await
        } else {
            self.path
                .router
                .propagate_to_key(&user, catalog_index, until)
                .await
        };

        let updated = match propagated {
            Ok(()) => StoredTimerJob {
                is_propagated: true,
                ..job
            },
            Err(_) => cancelled(job),
        };
        let updating = self.control(Change::UpdateJob(updated), deadline);
        let stored = updating.await.map_err(|failure| {
            failure.unfinished(
                "it is not known whether deleting the timers and messages has begun; check \
                 `cirrus proc timers jobs`",
            )
        })?;

        // A repetition of the request may have reached all shards in the meantime.
        match propagated {
            Err(failure) if !stored.job.is_propagated => {
                let text = format!(
                    "no timers or messages were deleted, because a shard does not respond. Retry \
                     later, and pause them meanwhile if necessary. The cause is {failure}"
                );
                Err(Failure::new(Reason::ChangeRefused, text))
            }
            _ => Ok(stored.job),
        }
    }

    /// Makes steps of a job until it is done or a quarter of the time has passed. The rest of the
    /// time is for the step that is running then.
    pub(crate) async fn take_turn(
        &self,
        mut job: StoredTimerJob,
        deadline: Instant,
    ) -> Result<StoredTimerJob, Failure> {
        if job.is_done {
            return Ok(job);
        }
        let began = Instant::now();
        let turn_ends = began + deadline.saturating_duration_since(began) / 4;

        let action = job.request.clone().unwrap_or_default().action();
        loop {
            job = self.take_step(job, action, deadline).await?;
            if job.is_done || Instant::now() >= turn_ends {
                return Ok(job);
            }
        }
    }

    /// Counts and changes one page of a job. Returns the job for the next step.
    async fn take_step(
        &self,
        job: StoredTimerJob,
        action: TimerAction,
        deadline: Instant,
    ) -> Result<StoredTimerJob, Failure> {
        let page_request = engine::next_page_request(&job);
        let drop_token = engine::drop_token(&job);
        let page = self
            .merged_page(&page_request, drop_token, deadline)
            .await?;
        let step = engine::plan_step(&job, page);

        let counting = Change::UpdateJob(step.counted.clone());
        let counted = self.control(counting, deadline).await?;
        if !counted.has_changed {
            // Another node has made a step meanwhile, so this page may be outdated.
            return Ok(counted.job);
        }

        let change = ChangeTimersRequest {
            timers: step.timers.clone(),
            action: action.into(),
        };
        self.change_listed(change, drop_token, deadline).await?;

        let changed = Change::UpdateJob(step.changed(counted.job));
        Ok(self.control(changed, deadline).await?.job)
    }

    /// Commits a change of the catalog's pauses or jobs.
    pub(crate) async fn control(
        &self,
        change: Change,
        deadline: Instant,
    ) -> Result<Controlled, Failure> {
        let command = ControlTimers {
            change: Some(change),
        };
        let executed = self
            .path
            .router
            .change_catalog(command.into(), deadline)
            .await?;

        let outcome = TimersControlled::try_from(executed.reply.kind)?;
        Ok(Controlled {
            has_changed: outcome.has_changed,
            job: outcome.job.unwrap_or_default(),
            catalog_index: executed.applied_index,
        })
    }

    /// Waits a moment for this node's replica to have a change, so that the operator's next look at
    /// the status shows it. The change holds whether or not that succeeds.
    async fn await_own_catalog(&self, controlled: &Controlled, deadline: Instant) {
        let now = Instant::now();
        let wait = OWN_CATALOG_WAIT.min(deadline.saturating_duration_since(now) / 2);
        self.path
            .cluster
            .await_catalog(controlled.catalog_index, now + wait)
            .await;
    }
}

/// Whether a job is a drop that its shards have not confirmed yet.
pub(crate) fn awaits_propagation(job: &StoredTimerJob) -> bool {
    let is_drop = engine::drop_token(job) != engine::NO_DROP;
    is_drop && !job.is_propagated && !job.is_done
}
