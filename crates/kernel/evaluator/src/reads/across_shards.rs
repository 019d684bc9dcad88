//! Runs a request that only reads on a snapshot of its home shard, together with what it has
//! fetched from other shards. `cirrus-routing` gets that data, and makes sure that all of it is of
//! one moment.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_kv::transactions::RemoteData;
use cirrus_kv::{ShardHead, Transaction, View, ViewError, Visit, describe, evaluate};
use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Table, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::merge::Direction;
use cirrus_replication::{OwnedSnapshot, Shard, ShardClock};
use cirrus_storage::ShardState;
use tokio::time::Instant;

use super::command::{CommandRead, ReadRun, check_rights};
use crate::context::NodeContext;
use crate::evaluators::Evaluators;
use crate::features::{Answer, Attachments};

/// A request that only reads, and the cluster's data as it was at one moment.
pub struct SnapshotRead {
    /// A `ReadCall`, a `Transact` without writes, or a feature's command.
    pub command: Arc<Command>,
    /// The seed of all its runs.
    pub seed: Option<Seed>,
    /// The state of its home shard.
    pub snapshot: OwnedSnapshot,
    /// What it has fetched from other shards.
    pub remote: Arc<RemoteData>,
    /// The earliest clock that one of these shards has stored, in Unix milliseconds; `None` if
    /// there are none.
    pub remote_clock_ms: Option<u64>,
    /// The limits on requests.
    pub limits: Limits,
}

/// A [`SnapshotRead`], with all that it needs on another thread.
pub(super) struct SnapshotJob {
    pub(super) shard_id: u32,
    pub(super) read: SnapshotRead,
    clock: Arc<ShardClock>,
    pub(super) context: Arc<NodeContext>,
}

impl Evaluators {
    /// On the leader: runs a request that only reads once, outside the executor.
    ///
    /// # Errors
    /// The request's own errors; DEADLINE_EXCEEDED, PERMISSION_DENIED; NO_LEADER after a split.
    pub fn run_on_snapshot<'a>(
        &'a self,
        shard: &'a Shard,
        read: SnapshotRead,
        deadline: Instant,
    ) -> Answer<'a, ReadRun> {
        Box::pin(async move {
            let command = read.command.clone();
            check_rights(&self.context.rights, shard, &command, deadline).await?;

            // A user who is erased meanwhile may have lost a part of what was fetched.
            let erasures = self.erasures();
            let agrees_on_erasures = read
                .remote
                .users()
                .all(|user| erasures.of_user(&user.name) == user.generation);
            if !agrees_on_erasures {
                return Ok(ReadRun::NeedsExecutor);
            }

            let job = SnapshotJob {
                shard_id: shard.id(),
                read,
                clock: shard.clock().clone(),
                context: self.context.clone(),
            };
            let user = command.principal().payer(describe(&command).scope().user());
            if matches!(command.kind, Some(Kind::ReadCall(_))) {
                return self.call_on_snapshot(shard, user, job, deadline).await;
            }
            let attachments = self.attachments.clone();
            let work = move |(): &mut (), _: &ShardState| job.run_without_lua(&attachments);
            self.pool
                .run_without_snapshot(shard, user, deadline, || Ok(()), work)
                .await
        })
    }
}

impl SnapshotJob {
    fn run_without_lua(&self, attachments: &Attachments) -> Result<ReadRun, Failure> {
        let command = &*self.read.command;
        if matches!(command.kind, Some(Kind::Transact(_))) {
            return self.run(|transaction| {
                let reply = evaluate(command, transaction)?;
                reply
                    .kind
                    .ok_or_else(|| Failure::bug("a read has no reply"))
            });
        }

        let view = WithoutScans(&self.read.snapshot);
        Ok(self.read_on(&view)?.run_in_feature(attachments))
    }

    /// Lets `work` evaluate the request, in a transaction that refuses writes, and charges it.
    pub(super) fn run(
        &self,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<reply::Kind, Failure>,
    ) -> Result<ReadRun, Failure> {
        self.read_on(&self.read.snapshot)?.run(work)
    }

    fn read_on<'a>(&'a self, view: &'a dyn View) -> Result<CommandRead<'a>, Failure> {
        Ok(CommandRead {
            context: &self.context,
            command: &self.read.command,
            seed: self.read.seed,
            limits: &self.read.limits,
            shard_id: self.shard_id,
            clock: &self.clock,
            view,
            missed: None,
            head: ShardHead::load(view)?,
            remote: Some(&self.read.remote),
            remote_clock_ms: self.read.remote_clock_ms,
        })
    }
}

/// A view for a feature's command. A scan may leave a cursor, which only the executor can keep.
pub(super) struct WithoutScans<'v>(pub(super) &'v dyn View);

impl View for WithoutScans<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.get(table, key)
    }

    fn scan_in(
        &self,
        _: Direction,
        _: Table,
        _: &[u8],
        _: Option<&[u8]>,
        _: Visit<'_>,
    ) -> Result<(), ViewError> {
        Err(ViewError(
            "this command cannot scan keys; this is a bug in Cirrus, please report it".to_owned(),
        ))
    }
}
