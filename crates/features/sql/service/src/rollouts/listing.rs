//! Shows rollouts in the list of jobs.

use cirrus_catalog::schemas;
use cirrus_control_plane::jobs::{JobList, read_jobs};
use cirrus_proto::v1::{Job, JobKind, JobState, SqlRollout, SqlRolloutState};
use cirrus_proto::{Failure, counted};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::schemas::Schemas;

impl JobList for Schemas {
    fn list(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Job>, Failure>> {
        Box::pin(async move {
            let schemas = read_jobs(&self.path, schemas::all, deadline)
                .await?
                .into_iter();
            Ok(schemas
                .filter_map(|schema| job_of(schema.dbname, schema.rollout?))
                .collect())
        })
    }
}

fn job_of(dbname: String, rollout: SqlRollout) -> Option<Job> {
    let state = match rollout.state() {
        SqlRolloutState::Running => JobState::Running,
        SqlRolloutState::Paused => JobState::Paused,
        SqlRolloutState::Stopped => JobState::Failed,
        SqlRolloutState::Done => JobState::Done,
        SqlRolloutState::Unspecified => return None,
    };
    let name = JobKind::Rollout.name_of(&dbname);
    let upgraded = counted(rollout.upgraded, "database");
    Some(Job {
        progress: format!("version {}: {upgraded} upgraded", rollout.version),
        problem: rollout.note,
        subject: dbname,
        ..Job::new(name, JobKind::Rollout, state)
    })
}
