//! Runs a request that only reads on a snapshot of its home shard, together with what it has
//! fetched from other shards
//! ([decision 117](../../../../../docs/decisions/0117-reads-across-shards-take-no-locks.md)).
//! `cirrus-routing` gets that data, and makes sure that all of it is of one moment.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_auth::needs;
use cirrus_kv::transactions::{Clocks, Footprint, Interruption, Isolation, Needs, RemoteData};
use cirrus_kv::{ShardHead, Transaction, View, ViewError, Visit, describe, evaluate, split};
use cirrus_platform::chance::Seed;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Table, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_redis_commands::RunMode;
use cirrus_replication::{OwnedSnapshot, Shard, ShardClock, is_final};
use cirrus_storage::ShardState;
use tokio::time::Instant;

use super::query::Reader;
use crate::calls::CallContext;
use crate::erasures::Erasures;
use crate::quotas::Claim;

/// A request that only reads, and the cluster's data as it was at one moment.
pub struct SnapshotRead {
    /// A `ReadCall`, a `Transact` without writes, or Redis's commands.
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

/// How a read's run outside the executor has ended, unless the request has failed.
pub enum ReadRun {
    /// It has its answer.
    Done(reply::Kind),
    /// It has met locks on these users of its home shard.
    Blocked(Footprint),
    /// It has missed data of other shards.
    Incomplete(Needs),
    /// Only the shard's executor can run it.
    NeedsExecutor,
}

/// A [`SnapshotRead`], with all that it needs on another thread.
pub(super) struct SnapshotJob {
    pub(super) shard_id: u32,
    pub(super) read: SnapshotRead,
    clock: Arc<ShardClock>,
    context: CallContext,
}

impl Reader {
    /// Checks the caller's rights, and runs the request once.
    pub(crate) async fn run_on_snapshot(
        &self,
        context: &CallContext,
        shard: &Shard,
        read: SnapshotRead,
        deadline: Instant,
    ) -> Result<ReadRun, Failure> {
        let command = read.command.clone();
        let policy = self
            .rights
            .for_read(shard, ReadConsistency::Linearizable, deadline)
            .await?;
        if let Principal::Client(caller) = command.principal() {
            self.rights
                .check_quietly(&policy, caller, |check| needs::of_command(&command, check))?;
        }

        // A user who is erased meanwhile may have lost a part of what was fetched.
        let erasures = Erasures::new(self.rights.keys());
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
            context: context.clone(),
        };
        let user = describe(&command).scope().user();
        if matches!(command.kind, Some(Kind::ReadCall(_))) {
            return self.calls.run_job(shard, user, job, deadline).await;
        }
        let work = move |(): &mut (), _: &ShardState| job.run_without_lua();
        self.disk
            .run_without_snapshot(shard, user, deadline, || Ok(()), work)
            .await
    }
}

impl SnapshotJob {
    fn run_without_lua(&self) -> Result<ReadRun, Failure> {
        let command = &*self.read.command;
        let Some(Kind::Redis(request)) = &command.kind else {
            return self.run(|transaction| {
                let reply = evaluate(command, transaction)?;
                reply
                    .kind
                    .ok_or_else(|| Failure::internal("a read has no reply"))
            });
        };

        let outcome = self.run_on(&WithoutScans(&self.read.snapshot), |transaction| {
            let response = crate::redis::run(
                &mut crate::redis::Runner::default(),
                &self.context.rights,
                &self.context.quarantine,
                command,
                request,
                transaction,
                RunMode::Read,
            );
            response.map(reply::Kind::Redis)
        });

        // In this mode, Redis's commands also fail if they write, or are not brief. The executor
        // finds out whether the failure is real.
        match outcome {
            Ok(ReadRun::Incomplete(needs)) if needs.has_ranges() => Ok(ReadRun::NeedsExecutor),
            Ok(run) => Ok(run),
            Err(_) => Ok(ReadRun::NeedsExecutor),
        }
    }

    /// Lets `work` evaluate the request, in a transaction that refuses writes, and charges it.
    pub(super) fn run(
        &self,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<reply::Kind, Failure>,
    ) -> Result<ReadRun, Failure> {
        self.run_on(&self.read.snapshot, work)
    }

    fn run_on(
        &self,
        view: &dyn View,
        work: impl FnOnce(&mut Transaction<'_>) -> Result<reply::Kind, Failure>,
    ) -> Result<ReadRun, Failure> {
        let SnapshotRead {
            command,
            remote,
            limits,
            ..
        } = &self.read;

        let mut head = ShardHead::load(view)?;
        split::check_slots(command, &head)?;
        let stored_clock_ms = head
            .clock_ms
            .min(self.read.remote_clock_ms.unwrap_or(u64::MAX));
        head.advance_to(self.clock.now());

        // Only a transaction knows what to do about clocks that are far apart.
        let uses_other_shards = self.read.remote_clock_ms.is_some();
        if uses_other_shards && !self.clock.is_followed_everywhere(head.clock_ms) {
            return Ok(ReadRun::NeedsExecutor);
        }

        let boundary = self.context.catalog.boundary(self.shard_id, &head)?;
        let isolation = Isolation::new(view, &head, boundary, describe(command).scope())
            .with_remote(remote, Clocks::Shared);
        let mut transaction = Transaction::isolated(&isolation, head, limits);
        transaction.set_read_only(true);
        transaction.set_seed(self.read.seed);
        transaction.mark_repeated();

        let claim = Claim::of_command(command);
        let shares = &self.context.shares;
        let cpu_before = threads::cpu_time();
        let answer = shares.measure(claim, || work(&mut transaction));

        // A call that was killed must not run again.
        let reason = answer.as_ref().err().map(|failure| failure.reason);
        if reason != Some(Reason::CallKilled)
            && let Some(interruption) = isolation.take_interruption()
        {
            let cpu = threads::cpu_time().saturating_sub(cpu_before);
            return Ok(ReadRun::after(interruption, cpu));
        }

        // A value may only count as expired at a time that its shard has stored, or a later leader
        // could bring it back. A transaction stores its time in all its shards.
        let relies_on_clock = transaction.expiry().latest_ms() > stored_clock_ms;
        if relies_on_clock && !reason.is_some_and(is_final) {
            return Ok(ReadRun::NeedsExecutor);
        }
        Ok(ReadRun::Done(answer?))
    }
}

impl ReadRun {
    /// Describes a run that was discarded after it had taken this much processor time.
    fn after(interruption: Interruption, cpu: Duration) -> ReadRun {
        match interruption {
            Interruption::Blocked(blocked) => ReadRun::Blocked(blocked.footprint),
            Interruption::Incomplete(mut needs) => {
                needs.cpu = cpu;
                ReadRun::Incomplete(needs)
            }
        }
    }
}

/// A view for Redis's commands, since only the executor's runner keeps the cursors of SCAN.
struct WithoutScans<'v>(&'v dyn View);

impl View for WithoutScans<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.0.get(table, key)
    }

    fn scan(&self, _: Table, _: &[u8], _: Option<&[u8]>, _: Visit<'_>) -> Result<(), ViewError> {
        Err(ViewError("only the executor scans for Redis".to_owned()))
    }
}
