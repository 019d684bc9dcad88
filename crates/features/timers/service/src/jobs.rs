//! Finishes the retries and drops of timers whose requests have gone, and lists all of them.

use std::time::Duration;

use cirrus_catalog::Committed;
use cirrus_control_plane::jobs::{JobList, JobWorker, NextStep, read_jobs};
use cirrus_kv::View;
use cirrus_platform::tasks::Cadence;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::StoredTimerJob;
use cirrus_proto::internal::v1::control_timers::Change;
use cirrus_proto::v1::{Job, JobKind, JobState};
use cirrus_timer_engine::{TimerControls, cancelled};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::controls::awaits_propagation;
use crate::service::Timers;

/// A job that has made no step for this long is taken over by the catalog's leader.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// A drop that its shards have not confirmed for this long has lost its request.
const ABANDONED_AFTER: Duration = Duration::from_secs(11);
/// The time that the catalog's leader has for one turn at a job.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

impl JobWorker for Timers {
    type Job = StoredTimerJob;

    const NAME: &str = "finishing retries and drops of timers";
    const CADENCE: Cadence = Cadence::every_ms(1000);

    fn read(catalog: &dyn View) -> Result<Vec<StoredTimerJob>, Failure> {
        let mut jobs = TimerControls::read(&Committed(catalog))?.jobs;
        jobs.retain(|job| !job.is_done);
        Ok(jobs)
    }

    fn patience(job: &StoredTimerJob) -> Duration {
        if awaits_propagation(job) {
            ABANDONED_AFTER
        } else {
            STALLED_AFTER
        }
    }

    async fn step(&self, job: &StoredTimerJob) -> Result<NextStep, Failure> {
        self.path.cluster.check_not_restoring(None)?;

        let deadline = Instant::now() + TURN_TIMEOUT;
        if awaits_propagation(job) {
            let ending = Change::UpdateJob(cancelled(job.clone()));
            self.control(ending, deadline).await?;
        } else {
            self.take_turn(job.clone(), deadline).await?;
        }
        Ok(NextStep::Later)
    }

    /// Deletes the pauses and jobs that have expired.
    async fn tidy_up(&self) -> Result<(), Failure> {
        let cluster = &self.path.cluster;
        if !cluster.leads_catalog() || cluster.check_not_restoring(None).is_err() {
            return Ok(());
        }

        if TimerControls::current(self.path.evaluators.catalog())?.has_expired(cluster.now_ms()) {
            let deadline = Instant::now() + TURN_TIMEOUT;
            self.control(Change::RemoveExpired(true), deadline).await?;
        }
        Ok(())
    }
}

impl JobList for Timers {
    fn list(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Job>, Failure>> {
        Box::pin(async move {
            let controls = read_jobs(&self.path, TimerControls::read, deadline).await?;
            Ok(controls.jobs.iter().map(job_of).collect())
        })
    }
}

fn job_of(job: &StoredTimerJob) -> Job {
    let state = if job.is_cancelled {
        JobState::Cancelled
    } else if job.is_done {
        JobState::Done
    } else {
        JobState::Running
    };
    let job_id = job.request.clone().unwrap_or_default().job_id;
    let name = JobKind::Timers.name_of(&job_id);
    Job {
        progress: format!("{} timers and messages changed", job.changed),
        subject: job_id,
        ..Job::new(name, JobKind::Timers, state)
    }
}
