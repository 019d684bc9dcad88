//! Answers the commands that only read from the leader's applied state, without a log entry.
//!
//! A run that misses keys in memory is dropped, and repeated once those are prefetched. Each run
//! sees one state, which is at least as new as the read barrier demands.

use std::sync::Arc;

use cirrus_kv::{ShardHead, View};
use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::limits::Limits;
use cirrus_replication::{BriefView, MissedKeys, Shard, ShardClock, SnapshotView};
use cirrus_storage::{Miss, ShardState};
use tokio::time::Instant;

use super::across_shards::WithoutScans;
use super::command::{CommandRead, ReadRun, check_rights};
use super::disk::{CachedRun, Prefetcher, read_on_pool};
use crate::context::NodeContext;
use crate::evaluators::Evaluators;
use crate::features::{Answer, Attachments};
use crate::quotas::Claim;

/// What all runs of one read share.
struct BriefRead<'a> {
    context: &'a Arc<NodeContext>,
    attachments: &'a Arc<Attachments>,
    command: &'a Arc<Command>,
    seed: Seed,
    limits: &'a Limits,
    shard_id: u32,
    clock: &'a Arc<ShardClock>,
}

impl Evaluators {
    /// On the leader: answers a feature's command if it is a brief read. Otherwise says what the
    /// command needs. The executor must run it if it writes, fails, meets a lock, scans, or needs
    /// time.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, DEADLINE_EXCEEDED, PERMISSION_DENIED.
    pub fn try_as_read<'a>(
        &'a self,
        shard: &'a Shard,
        command: &'a Arc<Command>,
        seed: Seed,
        limits: Limits,
        deadline: Instant,
    ) -> Answer<'a, ReadRun> {
        Box::pin(async move {
            shard.read_barrier(deadline).await?;
            check_rights(&self.context.rights, shard, command, deadline).await?;

            let read = BriefRead {
                context: &self.context,
                attachments: &self.attachments,
                command,
                seed,
                limits: &limits,
                shard_id: shard.id(),
                clock: shard.clock(),
            };
            let misses = match read.run_in_memory(shard) {
                CachedRun::Ended(run) => return Ok(run),
                CachedRun::Missed(misses) => misses,
            };

            // Boxed, since each warm read would otherwise need the memory for this future.
            let outcome = Box::pin(read.run_cold(shard, misses, deadline)).await;
            outcome.map_err(|failure| shard.retryable_if_damaged(failure))
        })
    }
}

impl BriefRead<'_> {
    /// Runs on this thread.
    fn run_in_memory(&self, shard: &Shard) -> CachedRun<ReadRun> {
        let view = BriefView::without_scans(shard.state());
        let head = shard.head_in_memory();
        let run = match head.or_else(|| ShardHead::load(&view).ok()) {
            Some(head) => self.run(&view, head, Some(view.missed())),
            None => ReadRun::NeedsExecutor,
        };

        // Whatever the outcome is, it may rest on a read that was given up.
        if !view.missed().is_empty() {
            return CachedRun::Missed(view.missed().take());
        }
        if view.has_given_up() {
            return CachedRun::Ended(ReadRun::NeedsExecutor);
        }
        CachedRun::Ended(run)
    }

    /// Prefetches and runs in turn, until a run misses nothing.
    async fn run_cold(
        &self,
        shard: &Shard,
        mut misses: Vec<Miss>,
        deadline: Instant,
    ) -> Result<ReadRun, Failure> {
        let claim = Claim::of_command(self.command);
        let mut prefetcher = Prefetcher::new(shard, &self.context.shares, claim, deadline);
        while prefetcher.may_prefetch() {
            prefetcher.prefetch(misses).await?;
            misses = match self.run_in_memory(shard) {
                CachedRun::Ended(run) => return Ok(run),
                CachedRun::Missed(further_misses) => further_misses,
            };
        }
        self.run_on_snapshot(shard, claim.user(), deadline).await
    }

    /// Runs on another thread, which waits for the disk.
    async fn run_on_snapshot(
        &self,
        shard: &Shard,
        user: &[u8],
        deadline: Instant,
    ) -> Result<ReadRun, Failure> {
        let context = self.context.clone();
        let attachments = self.attachments.clone();
        let command = self.command.clone();
        let seed = self.seed;
        let limits = *self.limits;
        let shard_id = self.shard_id;
        let clock = self.clock.clone();

        let work = move |state: &ShardState| {
            let read = BriefRead {
                context: &context,
                attachments: &attachments,
                command: &command,
                seed,
                limits: &limits,
                shard_id,
                clock: &clock,
            };
            let pinned = state.pin();
            let snapshot = SnapshotView::new(state, &pinned);
            let head = ShardHead::load(&snapshot)?;
            Ok(read.run(&WithoutScans(&snapshot), head, None))
        };
        read_on_pool(shard, user, deadline, work).await?
    }

    fn run(&self, view: &dyn View, head: ShardHead, missed: Option<&MissedKeys>) -> ReadRun {
        let read = CommandRead {
            context: self.context,
            command: self.command,
            seed: Some(self.seed),
            limits: self.limits,
            shard_id: self.shard_id,
            clock: self.clock,
            view,
            missed,
            head,
            remote: None,
            remote_clock_ms: None,
        };
        read.run_in_feature(self.attachments)
    }
}
