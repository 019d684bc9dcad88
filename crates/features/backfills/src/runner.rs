//! The step of a backfill: the calls for a page of users. Each of its commands can safely be
//! repeated, by any node.

use bytes::Bytes;
use cirrus_catalog::Committed;
use cirrus_catalog::backfills::{self, BackfillRecord};
use cirrus_control_plane::jobs::{JobWorker, NextStep, Pace, REQUEST_TIMEOUT};
use cirrus_kv::{View, users};
use cirrus_platform::tasks::Cadence;
use cirrus_proto::internal::v1::{
    AdvanceBackfill, BackfillEffect, BackfillOutcome, Command, RunBackfill, ShardUsers,
    StoredBackfillEnd, SweepBackfillMarks, SweepOutcome, query, reply,
};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{BackfillFailure, BackfillState, ListUsersResponse};
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_routing::RequestPath;
use futures::future::{join_all, try_join_all};
use tokio::time::Instant;

/// The limit of a list of users.
const PAGE_USERS_MAX: u32 = 1000;
/// Maximum number of calls that one backfill makes at once.
const CALLS_AT_ONCE_MAX: u32 = 100;
const MAY_FORWARD: bool = true;

/// A backfill that is running, or that has ended and left marks.
#[derive(PartialEq)]
pub(crate) struct BusyBackfill {
    record: BackfillRecord,
    /// Whether an older backfill still needs its marks, or has yet to delete them itself.
    has_unfinished_elder: bool,
}

impl BusyBackfill {
    /// Returns the report of a page that has changed nothing.
    fn no_progress(&self) -> AdvanceBackfill {
        let BackfillRecord { backfill, stored } = &self.record;
        AdvanceBackfill {
            backfill_id: backfill.id,
            revision: stored.revision,
            cursor: stored.cursor.clone(),
            waiting_reason: backfill.waiting_reason.clone(),
            ..AdvanceBackfill::default()
        }
    }
}

/// A node's part in the cluster's backfills.
pub(crate) struct Backfills {
    pub(crate) path: RequestPath,
}

impl JobWorker for Backfills {
    type Job = BusyBackfill;

    const NAME: &str = "running backfills";
    const CADENCE: Cadence = Cadence::every_ms(500);

    fn read(catalog: &dyn View) -> Result<Vec<BusyBackfill>, Failure> {
        let mut busy = Vec::new();
        let mut has_unfinished_elder = false;
        for record in backfills::all(&Committed(catalog))? {
            let is_running = record.backfill.state() == BackfillState::Running;
            let has_ended = record.backfill.has_ended();
            let has_marks = record.stored.has_marks;
            if is_running || (has_ended && has_marks) {
                busy.push(BusyBackfill {
                    record,
                    has_unfinished_elder,
                });
            }
            has_unfinished_elder |= !has_ended || has_marks;
        }
        Ok(busy)
    }

    /// A shard checks these before it makes a call.
    fn version(job: &BusyBackfill) -> Option<String> {
        let BackfillRecord { backfill, stored } = &job.record;
        Some(format!(
            "{} {} {}",
            backfill.id, stored.attempt, backfill.state
        ))
    }

    /// Does about a second of a backfill's work, and stores the progress in the catalog, even if
    /// the work was interrupted.
    async fn step(&self, job: &BusyBackfill) -> Result<NextStep, Failure> {
        let mut progress = job.no_progress();
        let mut outcome = Ok(());
        if job.record.backfill.has_ended() {
            progress.has_deleted_marks = self.sweep_marks(job).await?;
        } else {
            outcome = self.call_page(job, &mut progress).await;
            // Only the reason is stored, since a message may name a user.
            progress.waiting_reason = match &outcome {
                Ok(()) => String::new(),
                Err(failure) => failure.reason.as_str().to_owned(),
            };
        }

        self.store_progress(job, progress).await?;
        outcome.map(|()| NextStep::AtOnce)
    }

    async fn note_waiting(&self, job: &BusyBackfill, cause: &Failure) -> Result<(), Failure> {
        if job.record.backfill.has_ended() {
            return Ok(());
        }
        let progress = AdvanceBackfill {
            waiting_reason: cause.reason.as_str().to_owned(),
            ..job.no_progress()
        };
        self.store_progress(job, progress).await
    }
}

impl Backfills {
    async fn store_progress(
        &self,
        job: &BusyBackfill,
        progress: AdvanceBackfill,
    ) -> Result<(), Failure> {
        if progress != job.no_progress() {
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            self.path
                .router
                .change_catalog(progress.into(), deadline)
                .await?;
        }
        Ok(())
    }

    /// Makes the calls for the next page of users, and counts them in `progress`. Its cursor stays
    /// at the first user without a known outcome.
    async fn call_page(
        &self,
        job: &BusyBackfill,
        progress: &mut AdvanceBackfill,
    ) -> Result<(), Failure> {
        let backfill = &job.record.backfill;
        let options = backfill.options.unwrap_or_default();
        let rate = options.users_per_second().max(1);
        let page = self
            .list_users(&job.record, rate.min(PAGE_USERS_MAX))
            .await?;

        let mut pace = Pace::<Self>::new(&self.path, job, rate);
        for batch in page.users.chunks(pace.batch_size(CALLS_AT_ONCE_MAX)) {
            progress.cursor = batch[0].clone();
            let failed = backfill.failed + progress.failures.len() as u64;
            if failed > u64::from(options.failures_max()) || !pace.begin_batch().await? {
                return Ok(());
            }
            let call_count = self.call_batch(&job.record, batch, progress).await?;
            pace.end_batch(call_count).await;
        }

        progress.is_at_end = page.cursor.is_empty();
        progress.cursor = page.cursor;
        Ok(())
    }

    /// Makes some users' calls at once, and counts them up to the first that was interrupted.
    /// Returns the number of users who had not been called before.
    async fn call_batch(
        &self,
        record: &BackfillRecord,
        batch: &[Bytes],
        progress: &mut AdvanceBackfill,
    ) -> Result<usize, Failure> {
        let mut calls = Vec::new();
        for user in batch {
            calls.push(self.call_user(record, user));
        }
        let outcomes = join_all(calls).await;

        let mut call_count = 0;
        for (user, outcome) in batch.iter().zip(outcomes) {
            progress.cursor = user.clone();
            let outcome = outcome?;
            call_count += usize::from(!outcome.is_repeated);
            match outcome.effect() {
                BackfillEffect::Skipped => {}
                BackfillEffect::Unchanged => progress.unchanged += 1,
                BackfillEffect::Changed => progress.changed += 1,
                BackfillEffect::Failed => progress.failures.push(BackfillFailure {
                    user: user.clone(),
                    reason: outcome.reason,
                    message: outcome.message,
                }),
                BackfillEffect::Unspecified => {
                    let text = "the backfill was changed while a batch of users was running; check \
                                the backfill with `cirrus jobs`";
                    return Err(Failure::new(Reason::NotReady, text));
                }
            }
        }
        Ok(call_count)
    }

    /// Returns the final outcome of a user's call. Fails for the reasons that may pass.
    async fn call_user(
        &self,
        record: &BackfillRecord,
        user: &Bytes,
    ) -> Result<BackfillOutcome, Failure> {
        // A database's user may have any name. As a key, this one would stand for another user.
        if routing_key(user) != user {
            return Ok(unusable_name());
        }

        let run = RunBackfill {
            backfill_id: record.backfill.id,
            attempt: record.stored.attempt,
            user: user.clone(),
            failure: None,
        };
        match self.send(run.clone()).await {
            // The shard must record the failure. Otherwise a delayed command of an earlier leader
            // could still succeed for a user who is reported as failed.
            Err(failure) if failure.is_permanent() => {
                let failure = Some(failure.into());
                self.send(RunBackfill { failure, ..run }).await
            }
            Ok(outcome) if is_only_database_user(user, &outcome) => Ok(unusable_name()),
            outcome => outcome,
        }
    }

    async fn send(&self, run: RunBackfill) -> Result<BackfillOutcome, Failure> {
        let shard_id = self.path.router.shard_of(&run.user)?;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let routed = self
            .path
            .router
            .command(shard_id, Command::own(run.into()), deadline, MAY_FORWARD)
            .await?;

        match routed.value.reply.kind {
            Some(reply::Kind::Failure(failure)) => Err(failure.into()),
            kind => BackfillOutcome::try_from(kind),
        }
    }

    /// Returns the next users of all shards, in byte order. So a cursor stays valid across splits.
    async fn list_users(
        &self,
        record: &BackfillRecord,
        limit: u32,
    ) -> Result<ListUsersResponse, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let map = self.path.router.shard_map()?;
            let mut queries = Vec::new();
            for (shard_id, slots) in map.shards() {
                let kind = query::Kind::ListUsers(ShardUsers {
                    limit,
                    cursor: record.stored.cursor.clone(),
                    slots: Some(slots),
                    with_untagged_keys: !record.predates_level_5(),
                });
                queries.push(self.path.router.ask_shard(shard_id, kind, deadline));
            }

            let answers = match try_join_all(queries).await {
                Ok(answers) => answers,
                // A shard was split in the meantime.
                Err(failure) if self.path.router.has_newer_map(&map, &failure) => continue,
                Err(failure) => return Err(failure),
            };
            let mut merged = ListUsersResponse::default();
            for answer in answers {
                let page = ListUsersResponse::try_from(answer)?;
                merged = users::merge_pages([merged, page], limit as usize);
            }
            return Ok(merged);
        }
    }

    /// Deletes some marks of an ended backfill in each shard. Returns whether none are left.
    async fn sweep_marks(&self, job: &BusyBackfill) -> Result<bool, Failure> {
        let map = self.path.router.shard_map()?;
        match self.sweep_shards(job, &map).await {
            Err(failure) if self.path.router.has_newer_map(&map, &failure) => Ok(false),
            outcome => outcome,
        }
    }

    async fn sweep_shards(&self, job: &BusyBackfill, map: &ShardMap) -> Result<bool, Failure> {
        // A restore may have brought back the marks of older backfills, which go as well.
        let last_started_at_ms = job.record.backfill.started_at_ms;
        let first_started_at_ms = if job.has_unfinished_elder {
            last_started_at_ms
        } else {
            0
        };

        let records_end = !job.record.predates_level_5();
        let end = records_end.then(|| StoredBackfillEnd {
            is_cancelled: job.record.backfill.state() == BackfillState::Cancelled,
        });

        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let mut sweeps = Vec::new();
        for (shard_id, slots) in map.shards() {
            let sweep = SweepBackfillMarks {
                first_started_at_ms,
                last_started_at_ms,
                slots: Some(slots),
                end,
            };
            let command = Command::own(sweep.into());
            sweeps.push(
                self.path
                    .router
                    .command(shard_id, command, deadline, MAY_FORWARD),
            );
        }

        let mut has_more = false;
        for routed in try_join_all(sweeps).await? {
            has_more |= SweepOutcome::try_from(routed.value.reply.kind)?.more;
        }
        Ok(!has_more)
    }
}

/// Whether a listed name with a brace has turned out to be no key. Its databases are in another
/// slot than that key would be, so the shard has found nothing.
fn is_only_database_user(user: &[u8], outcome: &BackfillOutcome) -> bool {
    outcome.effect() == BackfillEffect::Skipped && !outcome.is_repeated && user.contains(&b'}')
}

fn unusable_name() -> BackfillOutcome {
    BackfillOutcome {
        effect: BackfillEffect::Failed.into(),
        reason: Reason::InvalidField.as_str().to_owned(),
        message: "the user's name contains \"}\", so the name cannot be used as the hash tag of a \
                  procedure call; this user was skipped"
            .to_owned(),
        ..BackfillOutcome::default()
    }
}
