//! Lists and deletes schedules.
//!
//! A schedule is stored in the catalog, and the leader of its key's shard runs it
//! (`schedule_runner.rs`). Once a deletion is acknowledged, the schedule no longer runs. To ensure
//! this, its shard first deletes the schedule's progress and, as for an upload (`libraries.rs`),
//! records in its log which catalog index later leaders need.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_kv::schedules;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Command, RunSchedule, ScheduleList, ScheduleProgressQuery, ScheduleProgressResult,
    ScheduleTurn, StoredScheduleProgress,
};
use cirrus_proto::v1::{
    DeleteScheduleRequest, DeleteScheduleResponse, ListSchedulesRequest, ListSchedulesResponse,
    Schedule, ScheduleStatus, SlotRange,
};
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_routing::MAY_FORWARD;
use tokio::time::Instant;

use super::Definitions;

/// How long to wait for each shard when schedules are listed.
const SHARD_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to check whether a leader's catalog has caught up.
const CATALOG_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100));

impl Definitions {
    /// Deletes a schedule, and waits until it can no longer run.
    ///
    /// # Errors
    /// INVALID_FIELD, and those of [`Router::command`](cirrus_routing::Router::command).
    pub async fn delete_schedule(
        &self,
        request: DeleteScheduleRequest,
        deadline: Instant,
    ) -> Result<DeleteScheduleResponse, Failure> {
        let name = request.name.clone();
        let executed = self
            .path
            .router
            .change_catalog(request.into(), deadline)
            .await?;
        let response = DeleteScheduleResponse::try_from(executed.reply.kind)?;

        let deleted = response.schedule.as_ref();
        let last_record = self
            .end_schedule(name, deleted, executed.applied_index, deadline)
            .await
            .map_err(may_still_run)?;
        let progress = deleted.and_then(|schedule| schedules::of_schedule(last_record, schedule));
        Ok(DeleteScheduleResponse {
            progress,
            ..response
        })
    }

    /// Makes the schedule's shard forget the schedule, so that it no longer runs. If the schedule
    /// had already been deleted, its shard is unknown. In that case, makes every shard wait for a
    /// catalog that no longer contains the schedule. Returns the progress that was forgotten.
    async fn end_schedule(
        &self,
        name: String,
        deleted: Option<&Schedule>,
        catalog_index: u64,
        deadline: Instant,
    ) -> Result<Option<StoredScheduleProgress>, Failure> {
        let Some(schedule) = deleted else {
            self.path.router.propagate(catalog_index, deadline).await?;
            return Ok(None);
        };

        let shard_id = self.path.router.shard_of(&schedule.key)?;
        let turn = RunSchedule {
            name,
            catalog_index,
            forget: true,
            slots: Some(SlotRange::of_key(&schedule.key)),
        };
        let command = Command::own(Kind::RunSchedule(turn));

        let send = || {
            self.path
                .router
                .command(shard_id, command.clone(), deadline, MAY_FORWARD)
        };
        // NOT_READY means that the leader's catalog does not have the change yet.
        let routed = CATALOG_RETRY
            .start_until(deadline)
            .run(send, |failure| failure.reason == Reason::NotReady)
            .await?;

        Ok(ScheduleTurn::try_from(routed.value.reply.kind)?.forgotten)
    }

    /// Returns every schedule, with its progress if its shard reports the progress before the
    /// deadline.
    ///
    /// # Errors
    /// Those of [`Router::query`](cirrus_routing::Router::query), for the catalog.
    pub async fn list_schedules(
        &self,
        request: ListSchedulesRequest,
        deadline: Instant,
    ) -> Result<ListSchedulesResponse, Failure> {
        let ScheduleList { schedules } = self
            .path
            .router
            .ask_catalog(request.into(), deadline)
            .await?
            .try_into()?;
        let map = self.path.router.shard_map()?;

        let mut response = ListSchedulesResponse::default();
        let mut progress_by_shard: BTreeMap<u32, ScheduleProgressResult> = BTreeMap::new();
        for (shard_id, answer) in self.ask_shards(&schedules, &map, deadline).await {
            match answer {
                Ok(progress) => {
                    progress_by_shard.insert(shard_id, progress);
                }
                // A shard was split in the meantime, so begin again.
                Err(failure) if self.path.router.has_newer_map(&map, &failure) => {
                    return Box::pin(self.list_schedules(ListSchedulesRequest {}, deadline)).await;
                }
                Err(failure) => {
                    tracing::debug!(
                        shard = shard_id,
                        %failure,
                        "does not say how far its schedules got"
                    );
                    response.unreachable_shard_ids.push(shard_id);
                }
            }
        }

        for schedule in schedules {
            let shard_id = map.shard_of(&schedule.key);
            let reported = progress_by_shard.get_mut(&shard_id);
            let status = self.schedule_status(schedule, shard_id, reported);
            response.schedules.push(status);
        }
        Ok(response)
    }

    /// Returns a schedule's status, with the progress that its shard has `reported`, if it has.
    fn schedule_status(
        &self,
        schedule: Schedule,
        shard_id: u32,
        reported: Option<&mut ScheduleProgressResult>,
    ) -> ScheduleStatus {
        let Some(reported) = reported else {
            return ScheduleStatus {
                schedule: Some(schedule),
                shard_id,
                ..Default::default()
            };
        };

        let stored = reported.progress.remove(&schedule.name);
        let progress = schedules::of_schedule(stored, &schedule);
        let next = schedules::next(&schedule, progress.as_ref(), self.path.cluster.now_ms()).tick();
        ScheduleStatus {
            schedule: Some(schedule),
            shard_id,
            progress: Some(progress.unwrap_or_default()),
            next_tick: next.number,
            next_due_at_ms: next.due_at_ms,
        }
    }

    /// Asks the shards of these schedules for their progress. Returns each shard's id and answer.
    async fn ask_shards(
        &self,
        schedules: &[Schedule],
        map: &ShardMap,
        deadline: Instant,
    ) -> Vec<(u32, Result<ScheduleProgressResult, Failure>)> {
        let mut names_by_shard: BTreeMap<u32, Vec<String>> = BTreeMap::new();
        for schedule in schedules {
            let shard_id = map.shard_of(&schedule.key);
            let names = names_by_shard.entry(shard_id).or_default();
            names.push(schedule.name.clone());
        }

        let mut queries = Vec::new();
        for (shard_id, names) in names_by_shard {
            let query = ScheduleProgressQuery {
                names,
                slots: map.slots_of(shard_id),
            };
            queries.push(async move {
                // A shard without a leader must not use up all the time until the deadline.
                let half_time = deadline.saturating_duration_since(Instant::now()) / 2;
                let until = Instant::now() + half_time.min(SHARD_TIMEOUT);
                let answer = self
                    .path
                    .router
                    .ask_shard(shard_id, query.into(), until)
                    .await;
                (shard_id, answer.and_then(ScheduleProgressResult::try_from))
            });
        }
        futures::future::join_all(queries).await
    }
}

/// Converts a failure to end a deleted schedule in its shard into one for the client.
fn may_still_run(failure: Failure) -> Failure {
    failure.unfinished(
        "the schedule was deleted, but its shard has not confirmed the deletion and may still run \
         the schedule",
    )
}
