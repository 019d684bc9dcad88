//! Runs calls to read-only procedures, which any replica can serve, on a limited number of Luau
//! runtimes.
//!
//! Moving to another thread costs more than most calls do. So a call whose procedure has been quick
//! lately first tries to stay on its thread, and to read only what is in memory. If it cannot, that
//! run is dropped, and the call begins again on a snapshot and another thread, with the same seed.
//! Runtimes are few, so a call also begins again instead of keeping one while a slow disk reads.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use cirrus_kv::transactions::{Interruption, Isolation};
use cirrus_kv::{Scheduling, Scope, ShardHead, Transaction, View};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::{
    CallWithReads, Query, ReadSet, Table, command, query_result, reply,
};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallRequest, CallResponse, ReadConsistency};
use cirrus_proto::{Failure, OwnedPrincipal};
use cirrus_quarantine::{Code, Leak};
use cirrus_replication::{BriefView, ImpatientView, Shard, ShardClock, SnapshotView, is_final};
use cirrus_storage::{Miss, ShardState};
use tokio::time::Instant;

use super::across_shards::SnapshotJob;
use super::command::ReadRun;
use super::disk::{CachedRun, Prefetcher};
use super::outcome::ReadOutcome;
use super::timed::{ReadTime, Timed};
use crate::calls::{CallRunner, RuntimeId};
use crate::context::NodeContext;
use crate::evaluators::Evaluators;
use crate::features::DatabaseEngine;
use crate::quotas::Claim;

/// A call's own failure is its answer. An error means that the call could not start, or was aborted
/// by the quarantine.
type CallRun = Result<Timed, Failure>;

/// A runtime, and the databases that its calls have opened.
pub(crate) struct Reader {
    runner: CallRunner,
    databases: Option<Box<dyn DatabaseEngine>>,
}

impl Reader {
    /// Calls the procedure of a job's `ReadCall`, through the quarantine.
    fn run_job(
        &mut self,
        job: &SnapshotJob,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let command = &*job.read.command;
        let Some(command::Kind::ReadCall(read)) = &command.kind else {
            return Err(Failure::bug("the request is not a procedure call"));
        };
        let Some(request) = &read.request else {
            return Err(Failure::invalid_internal_field("request", "must be set"));
        };

        self.runner.serve(job.shard_id);
        let principal = command.principal();
        let call = |Reader { runner, databases }: &mut Reader| {
            let databases = databases.as_deref_mut();
            runner.read(
                principal,
                request,
                read.reports_reads,
                transaction,
                databases,
            )
        };
        let suspect = Claim::of_command(command).suspect(Code::Call(request));
        Ok(call_reply(
            job.context.quarantine.run_with(&suspect, self, call)??,
        ))
    }
}

impl Leak for Reader {
    fn leak(&mut self) {
        self.runner.leak();
        if let Some(databases) = &mut self.databases {
            databases.leak();
        }
    }
}

impl Evaluators {
    /// Runs a read-only call on this node's newest state. Waits for its turn until the deadline.
    ///
    /// # Errors
    /// NOT_READ_ONLY if the version to run does not declare the function read-only;
    /// PROCEDURE_SUSPENDED, LIBRARY_BUSY, LIBRARY_BUDGET_EXCEEDED; DEADLINE_EXCEEDED. The answer
    /// contains the call's own errors, and is deferred if the call has met a lock or needs other
    /// shards. It must then run as a transaction.
    pub(super) async fn call(
        &self,
        shard: &Shard,
        request: CallRequest,
        query: &Query,
        time: ReadTime,
        seed: Seed,
        deadline: Instant,
    ) -> CallRun {
        // With the stored time, the call runs for the second time, and has been admitted before.
        if time == ReadTime::Now {
            self.context.governor.admit_arriving(
                &self.context.catalog,
                shard,
                query.principal(),
                &request,
            )?;
        }

        let call = ReadCall {
            shard_id: shard.id(),
            request,
            principal: query.principal().into_owned(),
            reports_reads: query.reports_reads,
            time,
            seed,
            has_missed: AtomicBool::new(false),
            clock: shard.clock().clone(),
            context: self.context.clone(),
        };

        let is_quick = |reader: &Reader| reader.runner.is_quick(&call.request);
        let run_briefly = |reader: &mut Reader| call.run_briefly(reader, shard);
        if let Some(outcome) = self.readers.run_here(is_quick, run_briefly).flatten() {
            return outcome;
        }

        // Boxed, since each quick call would otherwise need the memory for this future.
        Box::pin(self.call_on_pool(shard, Arc::new(call), deadline)).await
    }

    /// Runs a call on a snapshot and another thread, and again after each prefetch.
    async fn call_on_pool(&self, shard: &Shard, call: Arc<ReadCall>, deadline: Instant) -> CallRun {
        let claim = call.claim();
        let payer = claim.user();
        let make = || Ok(self.new_reader());

        let mut prefetcher = Prefetcher::new(shard, &self.context.shares, claim, deadline);
        while prefetcher.may_prefetch() {
            let shared = call.clone();
            let read = move |reader: &mut Reader, state: &ShardState| {
                Ok(shared.run_impatiently(reader, state))
            };
            let running = self
                .readers
                .run_without_snapshot(shard, payer, deadline, make, read);
            let mut misses = match running.await? {
                CachedRun::Ended(outcome) => return outcome,
                CachedRun::Missed(misses) => misses,
            };

            // The call probably reads the other keys that it names, too.
            if !call.has_missed.load(Relaxed) {
                let named = call.request.more_keys.iter();
                misses.extend(named.map(|key| Miss::key(Table::Data, key)));
                call.has_missed.store(true, Relaxed);
            }
            prefetcher.prefetch(misses).await?;
        }

        let call = call.clone();
        let read = move |reader: &mut Reader, view: &SnapshotView<'_>| call.run(reader, view, None);
        self.readers.run(shard, payer, deadline, make, read).await
    }

    /// Runs a call that has been admitted as a query once more, with other shards' data.
    pub(super) async fn call_on_snapshot(
        &self,
        shard: &Shard,
        user: &[u8],
        job: SnapshotJob,
        deadline: Instant,
    ) -> Result<ReadRun, Failure> {
        let make = || Ok(self.new_reader());
        let read = move |reader: &mut Reader, _: &ShardState| {
            job.run(|transaction| reader.run_job(&job, transaction))
        };
        self.readers
            .run_without_snapshot(shard, user, deadline, make, read)
            .await
    }

    fn new_reader(&self) -> Reader {
        let runner = CallRunner::for_reads(&self.context, &self.attachments);
        self.controls.register(
            RuntimeId::Reader(self.reader_count.fetch_add(1, Relaxed)),
            runner.control(),
        );
        let mut features = self.attachments.features.iter();
        let databases = features.find_map(|feature| feature.databases_for_reads());
        Reader { runner, databases }
    }
}

/// A call, with all that it needs on another thread.
struct ReadCall {
    shard_id: u32,
    request: CallRequest,
    principal: OwnedPrincipal,
    reports_reads: bool,
    time: ReadTime,
    seed: Seed,
    /// Whether a run was dropped for a prefetch. The later ones are not refused for what that cost.
    has_missed: AtomicBool,
    clock: Arc<ShardClock>,
    context: Arc<NodeContext>,
}

impl ReadCall {
    fn claim(&self) -> Claim<'_> {
        Claim::new(
            self.principal.as_principal(),
            routing_key(&self.request.key),
        )
    }

    /// Like [`Self::run`], on a snapshot, but without waiting for a slow disk.
    fn run_impatiently(&self, reader: &mut Reader, state: &ShardState) -> CachedRun<CallRun> {
        let pinned = state.pin();
        let snapshot = SnapshotView::new(state, &pinned);
        let view = ImpatientView::new(&snapshot);
        let outcome = self.run(reader, &view, Some(view.missed()));

        // A run that has missed a key is deferred, unless it was aborted or killed.
        let is_deferred = outcome
            .as_ref()
            .is_ok_and(|timed| matches!(timed.answer, Ok(ReadOutcome::Deferred { .. })));
        if is_deferred && !view.missed().is_empty() {
            return CachedRun::Missed(view.missed().take());
        }
        CachedRun::Ended(outcome)
    }

    /// Like [`Self::run`], on this thread. Returns `None` if the call needs another one.
    fn run_briefly(&self, reader: &mut Reader, shard: &Shard) -> Option<CallRun> {
        let view = BriefView::new(shard.state());
        let outcome = self.run(reader, &view, Some(&view));

        let must_move = match &outcome {
            Ok(_) => false,
            Err(failure) => failure.is_deferred() || view.has_given_up(),
        };
        (!must_move).then_some(outcome)
    }

    /// Runs the call on a view that does not change. `scheduling` is set if the view may give up.
    /// Fails with [`Failure::deferred`] if the call must leave a shared thread.
    fn run(
        &self,
        reader: &mut Reader,
        view: &dyn View,
        scheduling: Option<&dyn Scheduling>,
    ) -> CallRun {
        let request = &self.request;
        reader.runner.serve(self.shard_id);

        let mut head = ShardHead::load(view)?;
        let stored_clock_ms = head.clock_ms;
        if self.time == ReadTime::Now {
            head.advance_to(self.clock.now());
        }
        let shard_slots = self.context.catalog.slots_of(self.shard_id, &head)?;

        // A stale read ignores locks, and need not agree with a later leader.
        let is_stale = request.consistency() == ReadConsistency::Stale;
        let mut head_for_locks = head;
        if is_stale {
            head_for_locks.lock_buckets = 0;
        }
        let scope = Scope::Keys(&request.key, &request.more_keys);
        let isolation = Isolation::new(view, &head_for_locks, shard_slots, scope);
        let mut transaction =
            Transaction::isolated(&isolation, head, &self.context.settings.limits);
        transaction.set_seed(Some(self.seed));
        if !is_stale {
            transaction.set_durable_clock(stored_clock_ms);
        }
        if let Some(scheduling) = scheduling {
            transaction.set_scheduling(scheduling);
        }

        let principal = self.principal.as_principal();
        let claim = self.claim();
        if self.time == ReadTime::Stored || self.has_missed.load(Relaxed) {
            transaction.mark_repeated();
        } else {
            self.context.shares.check_debt(claim)?;
        }

        let reports_reads = self.reports_reads;
        let call = |Reader { runner, databases }: &mut Reader| {
            let databases = databases.as_deref_mut();
            runner.read(
                principal,
                request,
                reports_reads,
                &mut transaction,
                databases,
            )
        };
        let suspect = claim.suspect(Code::Call(request));
        let supervised = || self.context.quarantine.run_with(&suspect, reader, call);
        let outcome = self.context.shares.measure(claim, supervised)?;

        // The outcome may rest on a read that was given up. But a killed call must not run again.
        if transaction.needs_own_thread() && !outcome.as_ref().is_err_and(Failure::is_kill) {
            return Err(Failure::deferred());
        }

        let answer = outcome.map(query_answer);
        Ok(conclude(answer, &isolation, &transaction, self.seed))
    }
}

/// Converts what a runner returns into a query's answer.
fn query_answer((response, reads): (CallResponse, Option<ReadSet>)) -> query_result::Kind {
    if reads.is_none() {
        return query_result::Kind::Call(Box::new(response));
    }
    query_result::Kind::CallWithReads(Box::new(CallWithReads {
        response: Some(response),
        reads,
    }))
}

/// Like [`query_answer`], for a command's reply.
pub(crate) fn call_reply((response, reads): (CallResponse, Option<ReadSet>)) -> reply::Kind {
    if reads.is_none() {
        return reply::Kind::Call(Box::new(response));
    }
    reply::Kind::CallWithReads(Box::new(CallWithReads {
        response: Some(response),
        reads,
    }))
}

/// Decides whether a call's answer stands, or the call must run again: on its shard's leader if its
/// transaction was discarded, or with the stored clock if it has relied on a later time.
fn conclude(
    answer: Result<query_result::Kind, Failure>,
    isolation: &Isolation<'_>,
    transaction: &Transaction<'_>,
    seed: Seed,
) -> Timed {
    // A call that was killed must not run again.
    if transaction.is_discarded() && !answer.as_ref().is_err_and(Failure::is_kill) {
        let missed = match isolation.take_interruption() {
            Some(Interruption::Incomplete(needs)) => needs.into_reads(),
            Some(Interruption::Blocked(_)) | None => Vec::new(),
        };
        return Timed {
            answer: Ok(ReadOutcome::Deferred { seed, missed }),
            relies_on_clock: false,
        };
    }

    // A final failure does not depend on what the call has read.
    let has_failed_finally = answer
        .as_ref()
        .is_err_and(|failure| is_final(failure.reason));
    Timed {
        answer: answer.map(ReadOutcome::from),
        relies_on_clock: !has_failed_finally && transaction.relies_on_clock(),
    }
}
