//! The evaluator of one shard. Runs key-value commands, procedure calls, schedules, SQL and, on
//! shard 0, the catalog's commands. A command with a request id takes effect at most once.
//!
//! A client's command passes these functions, each of which calls the next:
//!
//! | function | what it does |
//! | --- | --- |
//! | `evaluate` | informs Redis's runner, and applies the SQL gate and the `fences` of restores |
//! | `dispatch` | checks that this shard may run it, and lets slow SQL yield (`yielding`) |
//! | `run_guarded` | checks the caller's rights, and charges shares and quotas (`guarded`) |
//! | `run_unguarded` | lets a dry run skip the next step |
//! | `run_once` | repeats the reply to a known request id, or stores the new reply |
//! | `run_supervised` | runs users' code through the quarantine |
//! | `run` | chooses the code for the command's kind |

mod fences;
mod guarded;
mod participant;
mod restores;
mod scheduled;
mod suspects;
mod timers;
mod yielding;

use std::borrow::Cow;
use std::sync::Arc;

use cirrus_catalog::{CATALOG_SHARD, CatalogEvaluator, CatalogHandle};
use cirrus_kv::sessions::{self, Admission};
use cirrus_kv::transactions::forecasts::{self, CallKind, Forecasts};
use cirrus_kv::{
    AnyKey, Cost, KeyScope, Savepoint, ShardHead, Transaction, describe, erasures, evaluate,
    has_sql, split,
};
use cirrus_lua::CallControl;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{self as pb, Command, RedisExecute, Reply, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallRequest, DeleteRangeRequest, RedisExecuteResponse, SlotRange};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::{Leak, Quarantine, Suspect};
use cirrus_redis_commands::RunMode;
use cirrus_replication::{
    Attempt, Deferral, Evaluated, Evaluator, Outcome, Stopped, ThreadKind, WaitLimit,
};

use self::fences::Fences;
use self::participant::Participant;
use self::yielding::Yielding;
use crate::caller_scope::CallerScope;
use crate::calls::{CallContext, CallRunner};
use crate::databases::messages::failure_reply;
use crate::databases::{Owner, Schemas, SqlCommands, one_shot};
use crate::quotas::{Shares, StoredBytes};
use crate::rights::Rights;
use crate::sql_transactions::{Gate, erasures_of};

/// A batch or a transaction leaves the runtime's thread if it has more values than this.
const SHARED_VALUES_MAX: usize = 512;

/// One shard's evaluator. It owns the shard's Luau VMs and open SQLite databases.
pub(crate) struct ShardEvaluator {
    shard_id: u32,
    calls: CallRunner,
    sql: SqlCommands,
    /// Created for the first of Redis's commands.
    redis: Option<Box<crate::redis::Runner>>,
    catalog: Arc<CatalogHandle>,
    catalog_evaluator: CatalogEvaluator,
    rights: Arc<Rights>,
    shares: Arc<Shares>,
    stored: Arc<StoredBytes>,
    quarantine: Arc<Quarantine>,
    yielding: Yielding,
    fences: Fences,
    forecasts: Forecasts,
}

impl Leak for ShardEvaluator {
    fn leak(&mut self) {
        self.calls.leak();
        self.sql.leak();
    }
}

impl ShardEvaluator {
    pub(crate) fn new(
        shard_id: u32,
        context: &CallContext,
        sql_limits: SqlLimits,
        gate: Gate,
    ) -> Self {
        let schemas = Schemas::Catalog(context.catalog.clone());
        let sql = SqlCommands::new(Owner::Shard(shard_id), sql_limits, schemas).with_gate(gate);
        ShardEvaluator {
            shard_id,
            calls: CallRunner::new(shard_id, context),
            sql,
            redis: None,
            catalog: context.catalog.clone(),
            catalog_evaluator: CatalogEvaluator::new(
                &context.catalog,
                context.lua_extensions,
                &context.quarantine,
            ),
            rights: context.rights.clone(),
            shares: context.shares.clone(),
            stored: context.stored.clone(),
            quarantine: context.quarantine.clone(),
            yielding: Yielding::default(),
            fences: Fences::default(),
            forecasts: Forecasts::default(),
        }
    }

    /// Returns the handle with which other threads can watch and kill the running call.
    pub(crate) fn control(&self) -> Arc<CallControl> {
        self.calls.control()
    }

    /// Chooses the layers through which a command runs.
    #[inline]
    fn dispatch(
        &mut self,
        command: &Arc<Command>,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        let properties = describe(command).properties();
        if !properties.shards.include(self.shard_id) {
            let problem = format!("shard {} does not evaluate this command", self.shard_id);
            return Err(Failure::internal(problem).into());
        }

        // The cluster's own commands to the catalog, and `RequireCatalog`, are how rights and keys
        // reach the shards. So they skip `run_guarded`, which waits for those.
        let brings_rights =
            self.shard_id == CATALOG_SHARD || matches!(command.kind, Some(Kind::RequireCatalog(_)));
        if brings_rights && matches!(command.principal(), Principal::Cluster) {
            self.run_unguarded(command, transaction, attempt.thread)
        } else if yielding::may_yield(command) {
            self.run_in_slice(command, transaction, attempt)
        } else if matches!(command.kind, Some(Kind::Call(_))) {
            self.run_call(command, transaction, attempt)
        } else {
            self.run_guarded(command, transaction, attempt)
        }
    }

    /// Runs a command without checking or charging its caller. A dry run ignores its request id.
    fn run_unguarded(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        match &command.kind {
            Some(Kind::Call(request)) if request.dry_run => {
                self.run_supervised(command, transaction, thread)
            }
            _ => self.run_once(command, transaction, thread),
        }
    }

    /// Runs a command, and stores its reply under its request id. If that id was answered before,
    /// returns the first reply instead.
    fn run_once(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        if let Admission::Repeat(reply) = sessions::admit(transaction, command)? {
            return Ok(without_procedure(*reply));
        }

        let before = transaction.savepoint();
        let evaluated = match self.run_supervised(command, transaction, thread) {
            Ok(evaluated) => evaluated,
            // A database could not be upgraded to its schema. Store only a record of this failure.
            // The request's id stays unused, so that the client can repeat the request after the
            // schema is fixed.
            Err(Stopped::Failed(failure)) if failure.reason == Reason::SchemaUpgradeFailed => {
                transaction.rollback_to(before);
                self.sql.record_upgrade_failure(transaction, &failure)?;
                return Ok(without_procedure(failure_reply(failure)));
            }
            Err(Stopped::Failed(failure)) => {
                return end_with_failure(command, failure, transaction, before);
            }
            Err(stopped) => return Err(stopped),
        };

        if uses_request_id(command, &evaluated.reply, transaction) {
            sessions::remember(transaction, command, &evaluated.reply)?;
        }
        Ok(evaluated)
    }

    /// Runs a command, through the quarantine if it names users' code.
    #[inline]
    fn run_supervised(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        match suspects::of_command(command) {
            Some(suspect) => self.supervised(&suspect, |evaluator| {
                evaluator.run(command, transaction, thread)
            })?,
            None => self.run(command, transaction, thread),
        }
    }

    /// Runs users' code through the quarantine. `Err` means that the quarantine has refused or
    /// aborted the code, and the transaction must then not be used any more.
    #[inline]
    fn supervised<R>(
        &mut self,
        suspect: &Suspect<'_>,
        work: impl FnOnce(&mut Self) -> R,
    ) -> Result<R, Failure> {
        Arc::clone(&self.quarantine).run_with(suspect, self, work)
    }

    /// Passes a command to the code for its kind.
    fn run(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        let Some(kind) = &command.kind else {
            return Err(Failure::invalid_field("kind", "no command is set").into());
        };

        let reply = match kind {
            Kind::ChangeTimers(change) if timers::is_cancelled(self, change)? => {
                reply::Kind::Sweep(pb::SweepOutcome::default())
            }

            // These need neither Lua, SQL nor the catalog, except for a batch with statements.
            Kind::Batch(request) if has_sql(request) => {
                // Without statements, a discarded run costs no more than this check.
                forecasts::skip_if_remote(describe(command).scope(), transaction);
                if transaction.is_discarded() {
                    return Err(Deferral::Noted.into());
                }
                self.sql.batch(request, transaction)?
            }
            Kind::DeleteRange(request) => self.delete_range(command, request, transaction)?,
            Kind::Put(_)
            | Kind::Delete(_)
            | Kind::Increment(_)
            | Kind::Expire(_)
            | Kind::ChangeItem(_)
            | Kind::Batch(_)
            | Kind::Transact(_)
            | Kind::SweepExpired(_)
            | Kind::ChangeTimers(_)
            | Kind::SplitShard(_)
            | Kind::BackfillTagIndex(_)
            | Kind::Resolve(_)
            | Kind::ForgetCommit(_)
            | Kind::NoteArchive(_) => {
                return Ok(Evaluated {
                    reply: evaluate(command, transaction)?,
                    procedure: None,
                });
            }

            // Procedures, and Redis's commands.
            Kind::Call(request) => {
                return self.call_unless_foreseen(command, request, transaction, thread);
            }
            Kind::ReadCall(read) => self.read_call(command, read, transaction)?,
            Kind::RunSchedule(request) => return self.run_schedule(request, transaction, thread),
            Kind::RunTimer(request) => return timers::run(self, request, transaction, thread),
            Kind::Redis(request) => {
                reply::Kind::Redis(self.run_redis(command, request, transaction, thread)?)
            }
            Kind::RedisCommit(step) => reply::Kind::Redis(self.take_redis_step(step, transaction)?),

            // Timers and messages, apart from their handlers.
            Kind::AdvanceTimers(_) => timers::advance(self, transaction)?,
            Kind::ImportTimers(import) => timers::import(self, import, transaction)?,

            // Databases.
            Kind::SqlExecute(execute) => self.sql.execute(execute, transaction)?,
            Kind::SqlRemove(remove) => self.sql.remove(remove, transaction)?,
            Kind::SqlImport(import) => self.sql.import(import, transaction)?,
            Kind::SqlUpgrade(upgrade) => self.sql.upgrade(upgrade, transaction)?,
            Kind::SqlCommit(commit) => {
                let erasure_count = erasures_of(&self.rights, describe(command).scope().user())?;
                self.sql.commit(commit, erasure_count, transaction)?
            }
            Kind::SqlOneShotStatement(statement) => {
                self.sql.one_shot_statement(statement, transaction)?
            }
            Kind::SqlOneShotBatch(batch) => self.sql.one_shot_batch(batch, transaction)?,
            Kind::SqlRun(_) => {
                let problem = "a connection's statement has reached the executor";
                return Err(Failure::internal(problem).into());
            }

            // Transactions across shards.
            Kind::Lock(request) => self.lock(request, transaction)?,
            Kind::Release(request) => return self.release(request, transaction),

            // The shard's upkeep.
            Kind::RequireCatalog(request) => self.require_catalog(request, transaction)?,
            Kind::SweepLeftovers(_) => reply::Kind::Sweep(split::sweep_leftovers(transaction)?),
            Kind::SweepPages(_) => self.sweep_pages(transaction)?,
            Kind::Load(request) => restores::load(request, transaction)?,
            Kind::RestoreUser(request) => self.restore_user(request, transaction)?,
            Kind::DeleteUser(request) => {
                reply::Kind::DeleteUser(self.sql.delete_user(&request.user, transaction)?)
            }
            Kind::FenceUsers(request) => self.fences.replace(request)?,
            Kind::RemoveErased(request) => {
                self.forget_erased(&request.user);
                restores::remove_erased(request, transaction)?
            }

            // All others are the catalog's.
            _ => self.catalog_evaluator.evaluate(kind, transaction)?,
        };
        Ok(evaluated(reply))
    }

    /// Takes one step of a range's deletion. The caller has the rights for the range's prefix, but
    /// a rule may deny single keys.
    fn delete_range(
        &self,
        command: &Command,
        request: &DeleteRangeRequest,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let policy = self.rights.policy();
        let scope: &dyn KeyScope = match command.principal() {
            Principal::Client(caller) if policy.is_enforced() => {
                &CallerScope::new(&self.rights, &policy, caller)
            }
            _ => &AnyKey,
        };

        let shard_slots = self.shard_slots(transaction.head())?;
        let response = cirrus_kv::delete_range(request, shard_slots, scope, transaction)?;
        Ok(reply::Kind::DeleteRange(response))
    }

    /// Like [`Self::call`], but skips a run of which it is known that it would only miss data of
    /// other shards.
    #[inline]
    fn call_unless_foreseen(
        &mut self,
        command: &Command,
        request: &CallRequest,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        let Some(kind) = CallKind::of(request, transaction) else {
            return self.call(command, request, transaction, thread);
        };

        self.forecasts
            .skip_if_foreseen(kind, request, transaction)?;
        if transaction.is_discarded() {
            return Err(Deferral::Noted.into());
        }

        let outcome = self.call(command, request, transaction, thread);
        if !matches!(outcome, Err(Stopped::Deferred(_))) {
            self.forecasts.learn(kind, request, transaction);
        }
        outcome
    }

    /// Calls a procedure, or reports what that would write.
    fn call(
        &mut self,
        command: &Command,
        request: &CallRequest,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        let ShardEvaluator { calls, sql, .. } = self;
        let principal = command.principal();
        if request.dry_run {
            let response = calls.dry_run(principal, request, transaction, thread, sql)?;
            return Ok(evaluated(reply::Kind::Call(Box::new(response))));
        }

        let response = calls.call(principal, request, transaction, thread, sql)?;
        let procedure = if response.failure.is_none() {
            Some((request.procedure.clone(), response.library_version))
        } else {
            None
        };
        Ok(Evaluated {
            procedure,
            ..evaluated(reply::Kind::Call(Box::new(response)))
        })
    }

    /// Calls a read-only procedure that a replica could not run as a query.
    fn read_call(
        &mut self,
        command: &Command,
        read: &pb::ReadCall,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Stopped> {
        let Some(request) = &read.request else {
            return Err(Failure::invalid_field("request", "must be set").into());
        };

        let (response, reads) = self.calls.read(
            command.principal(),
            request,
            read.reports_reads,
            transaction,
            &mut self.sql,
        )?;
        if reads.is_none() {
            return Ok(reply::Kind::Call(Box::new(response)));
        }
        Ok(reply::Kind::CallWithReads(Box::new(pb::CallWithReads {
            response: Some(response),
            reads,
        })))
    }

    fn run_redis(
        &mut self,
        command: &Command,
        request: &RedisExecute,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<RedisExecuteResponse, Failure> {
        let runner = self.redis.get_or_insert_default();
        let mode = match thread {
            ThreadKind::Shared => RunMode::SharedThread,
            ThreadKind::Own => RunMode::OwnThread,
        };
        crate::redis::run(
            runner,
            &self.rights,
            &self.quarantine,
            command,
            request,
            transaction,
            mode,
        )
    }

    fn take_redis_step(
        &mut self,
        step: &pb::RedisCommit,
        transaction: &mut Transaction<'_>,
    ) -> Result<RedisExecuteResponse, Failure> {
        if erasures_of(&self.rights, routing_key(&step.key))? != step.erasures {
            let message = "the user was erased while its command ran";
            return Err(Failure::new(Reason::ChangeRefused, message));
        }
        self.redis
            .get_or_insert_default()
            .take_step(step, transaction)
    }

    /// Locks users for another shard's transaction, once their databases and large units allow
    /// that.
    fn lock(
        &mut self,
        request: &pb::Lock,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Stopped> {
        if let Some(redis) = &self.redis
            && let Some(key) = redis.key_locks.find_held(&request.users, transaction)
        {
            let limit = WaitLimit::Deadline;
            return Err(Deferral::LocalLock { key, limit }.into());
        }
        if let Some(gate) = &mut self.sql.gate {
            gate.check_lock(request, transaction)?;
        }
        let locked = self.participant().lock(request, transaction)?;
        Ok(reply::Kind::Locked(locked))
    }

    fn release(&self, request: &pb::Release, transaction: &mut Transaction<'_>) -> Outcome {
        let released = self.participant().release(request, transaction)?;
        let procedure = request
            .origin
            .as_ref()
            .map(|origin| (origin.procedure.clone(), origin.library_version));
        Ok(Evaluated {
            procedure,
            ..evaluated(reply::Kind::Released(released))
        })
    }

    fn participant(&self) -> Participant<'_> {
        Participant {
            shard_id: self.shard_id,
            rights: &self.rights,
            stored: &self.stored,
        }
    }

    /// Records in the shard's head that its later commands need the catalog up to an index, and
    /// notes the erasures that the request names.
    fn require_catalog(
        &self,
        request: &pb::RequireCatalog,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        self.catalog.check_applied(request.catalog_index)?;

        // After a recovery, the old requirements may name catalog entries that were lost.
        if request.replaces {
            transaction.require_nothing();
        }
        for (leaf, generation) in &request.erasures {
            erasures::note(transaction, *leaf, *generation)?;
        }
        transaction.require_catalog(request.catalog_index);
        if request.security {
            transaction.require_security(request.catalog_index);
        }

        Ok(reply::Kind::Done(pb::Done {}))
    }

    /// Deletes some unused pages, and subtracts them from what their users have stored.
    fn sweep_pages(&self, transaction: &mut Transaction<'_>) -> Result<reply::Kind, Failure> {
        let before = transaction.savepoint();
        let outcome = crate::sweep_pages(transaction)?;

        let policy = self.rights.policy();
        self.stored
            .count_swept(self.shard_id, &policy, transaction, before)?;
        Ok(reply::Kind::Sweep(outcome))
    }
}

impl Evaluator for ShardEvaluator {
    fn evaluate(
        &mut self,
        command: &Arc<Command>,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        if !self.fences.is_empty()
            && let Some(outcome) = self.fences.intercept(command)
        {
            return outcome;
        }

        let start = transaction.savepoint();
        if let Some(redis) = &mut self.redis {
            redis.begin_command(transaction);
        }

        let mut outcome = self.dispatch(command, transaction, attempt);
        if !self.fences.is_empty()
            && outcome.is_ok()
            && let Err(refusal) = self.fences.check_writes(command, transaction, start)
        {
            outcome = match self.uncount_stored(command, transaction, start) {
                Ok(()) => fences::refuse(command, refusal, transaction, start),
                Err(failure) => Err(failure.into()),
            };
        }

        if let Some(redis) = &mut self.redis
            && outcome.is_ok()
            && !transaction.is_discarded()
        {
            redis.end_command(transaction, start);
        }

        // A procedure may have caught the error with which the gate has ended its request.
        if let Some(gate) = &mut self.sql.gate
            && let Some(deferral) = gate.take_deferral(command, transaction)
        {
            outcome = Err(deferral.into());
        }

        self.calls.end_command(&outcome, transaction);
        outcome
    }

    fn shard_slots(&self, head: &ShardHead) -> Result<SlotRange, Failure> {
        self.catalog.slots_of(self.shard_id, head)
    }

    fn sealed_for<'a>(
        &self,
        command: &'a Command,
        effect: &'a pb::Effect,
    ) -> Option<Cow<'a, [u8]>> {
        cirrus_kv::tables::sealed_for(command, effect)
    }

    fn may_run_long(&self, command: &Command) -> bool {
        match describe(command).properties().cost {
            Cost::Small => false,
            Cost::Values(count) => count > SHARED_VALUES_MAX,
            Cost::Procedure => match &command.kind {
                Some(Kind::Call(request)) => !self.calls.is_quick(request),
                Some(Kind::Redis(request)) => !request.scripts.is_empty(),
                _ => true,
            },
            Cost::Sql | Cost::Long => true,
        }
    }
}

fn evaluated(kind: reply::Kind) -> Evaluated {
    Evaluated {
        reply: Reply { kind: Some(kind) },
        procedure: None,
    }
}

fn without_procedure(reply: Reply) -> Evaluated {
    Evaluated {
        reply,
        procedure: None,
    }
}

/// Whether a command's reply is to be stored under its request id, if it has one.
#[inline]
fn uses_request_id(command: &Command, reply: &Reply, transaction: &Transaction<'_>) -> bool {
    // A failure in the response counts like one that is returned as an error: see
    // `end_with_failure`.
    if let Some(reply::Kind::Call(response)) = &reply.kind
        && let Some(failure) = &response.failure
        && !Reason::parse(&failure.reason).is_some_and(Reason::depends_on_data)
    {
        return false;
    }

    match &command.kind {
        // The first step of a commit changes nothing.
        Some(Kind::SqlCommit(commit)) => {
            !matches!(commit.step, Some(pb::sql_commit::Step::Begin(_)))
        }
        Some(Kind::RedisCommit(commit)) => {
            !matches!(commit.step, Some(pb::redis_commit::Step::Lock(_))) && !is_postponed(reply)
        }
        Some(Kind::SqlOneShotStatement(_)) => one_shot::is_outcome(reply),
        Some(Kind::SqlOneShotBatch(batch)) => one_shot::may_write(batch),
        // Its first unit is postponed, and it comes again with the same id.
        Some(Kind::Redis(_)) if has_no_results(reply) => false,
        // A first attempt that writes nothing needs no record. Its client either gets this reply,
        // or ignores it and sends an attempt whose reply is stored. Idle workers thus write
        // nothing.
        Some(Kind::Redis(request)) if request.is_first_attempt => transaction.write_set_bytes() > 0,
        _ => true,
    }
}

/// Whether a large unit's step has yielded to blocked clients. It comes again with the same id.
fn is_postponed(reply: &Reply) -> bool {
    let Some(reply::Kind::Redis(response)) = &reply.kind else {
        return false;
    };
    response.results.iter().any(|result| result.is_postponed)
}

fn has_no_results(reply: &Reply) -> bool {
    matches!(&reply.kind, Some(reply::Kind::Redis(response)) if response.results.is_empty())
}

/// Ends a command that has failed. If the failure depends on the data, it replaces the command's
/// writes since `start`, and becomes the reply to the request id. Otherwise a delayed copy could
/// take effect after the client was told of the refusal (docs/decisions/0138).
#[cold]
fn end_with_failure(
    command: &Command,
    failure: Failure,
    transaction: &mut Transaction<'_>,
    start: Savepoint,
) -> Outcome {
    let stores_refusals = describe(command).properties().stores_refusals;
    let has_id = sessions::request_id(command).is_some();
    if !stores_refusals || !has_id || !failure.reason.depends_on_data() {
        return Err(failure.into());
    }

    transaction.rollback_to(start);
    let reply = failure_reply(failure);
    sessions::remember(transaction, command, &reply)?;
    Ok(without_procedure(reply))
}
