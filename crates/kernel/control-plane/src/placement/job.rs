//! Shows all planned moves and splits as one job.

use cirrus_proto::v1::{GetPlanRequest, Job, JobKind, JobState};
use cirrus_proto::{Failure, counted};
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::Placement;
use crate::jobs::JobList;

impl JobList for Placement {
    fn list(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Job>, Failure>> {
        Box::pin(async move {
            let response = self.get_plan(GetPlanRequest {}, deadline).await?;
            let plan = response.plan.unwrap_or_default();

            let moves = counted(plan.moves.len(), "move");
            let splits = counted(plan.splits.len(), "split");
            let state = if plan.moves.is_empty() && plan.splits.is_empty() {
                JobState::Done
            } else if plan.paused {
                JobState::Paused
            } else {
                JobState::Running
            };
            Ok(vec![Job {
                progress: format!("{moves} and {splits} left"),
                problem: plan.obstacles.join("; "),
                ..Job::new(JobKind::Moves.prefix(), JobKind::Moves, state)
            }])
        })
    }
}
