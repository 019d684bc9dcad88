//! Shows backfills in the list of jobs.

use cirrus_catalog::backfills;
use cirrus_control_plane::jobs::{JobList, read_jobs};
use cirrus_proto::Failure;
use cirrus_proto::v1::{Backfill, BackfillState, Job, JobKind, JobState};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::runner::Backfills;

impl JobList for Backfills {
    fn list(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Job>, Failure>> {
        Box::pin(async move {
            let records = read_jobs(&self.path, backfills::all, deadline).await?;
            Ok(records
                .iter()
                .map(|record| job_of(&record.backfill))
                .collect())
        })
    }
}

fn job_of(backfill: &Backfill) -> Job {
    let state = match backfill.state() {
        BackfillState::Running => JobState::Running,
        BackfillState::Stopped => JobState::Failed,
        BackfillState::Done => JobState::Done,
        BackfillState::Cancelled | BackfillState::Unspecified => JobState::Cancelled,
    };
    Job {
        progress: format!("{}: {}", backfill.procedure, backfill.progress_text()),
        problem: backfill.problem_text(),
        number: backfill.id,
        ..Job::new(Backfill::name_of(backfill.id), JobKind::Backfill, state)
    }
}
