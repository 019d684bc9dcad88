//! The evaluator of one shard. Runs key-value commands, procedure calls, timers and schedules, and
//! passes other commands to the catalog or a feature. A command with a request id takes effect at
//! most once.
//!
//! A client's command passes these functions, each of which calls the next:
//!
//! | function | what it does |
//! | --- | --- |
//! | `evaluate` | ends the run in each feature |
//! | `dispatch` | checks that this shard may run the command, and begins the run in each feature |
//! | `run_guarded` | checks the caller's rights; afterwards has the writes checked and counted |
//! | `run_unguarded` | lets a dry run skip the next step |
//! | `run_once` | repeats the reply to a known request id, or stores the new reply |
//! | `run_supervised` | runs a call through the quarantine |
//! | `run` | chooses the code for the command's kind |

mod backfills;
mod cordons;
mod erased_users;
mod guarded;
mod message_batches;
mod participant;
mod restores;
mod scheduled;
mod timers;
mod write_checks;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_catalog::{CATALOG_SHARD, CatalogEvaluator, CatalogHandle};
use cirrus_kv::sessions::{self, Admission};
use cirrus_kv::transactions::forecasts::{CallKind, Forecasts};
use cirrus_kv::{
    AnyKey, Cost, KeyScope, Savepoint, ShardHead, Transaction, collections, describe, erasures,
    has_sql, try_evaluate, users,
};
use cirrus_lua::CallControl;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{self as pb, Command, Reply, reply};
use cirrus_proto::v1::{CallRequest, DeleteRangeRequest, SlotRange};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::{Code, Leak, Quarantine, Suspect};
use cirrus_replication::{Attempt, Deferral, Evaluated, Evaluator, Outcome, Stopped, ThreadKind};

use self::cordons::Cordons;
use self::participant::Participant;
use crate::caller_scope::CallerScope;
use crate::calls::CallRunner;
use crate::context::NodeContext;
use crate::features::{Attachments, ShardFeature, databases_of, not_attached};
use crate::quotas::{Claim, Shares, StoredBytes};
use crate::rights::Rights;

/// A batch or a transaction leaves the runtime's thread if it has more values than this.
const SHARED_VALUES_MAX: usize = 512;

/// One shard's evaluator. It owns the shard's Luau VMs, and its part of each feature.
pub(crate) struct ShardEvaluator {
    shard_id: u32,
    calls: CallRunner,
    features: Vec<Box<dyn ShardFeature>>,
    catalog: Arc<CatalogHandle>,
    catalog_evaluator: CatalogEvaluator,
    rights: Arc<Rights>,
    shares: Arc<Shares>,
    stored: Arc<StoredBytes>,
    quarantine: Arc<Quarantine>,
    cordons: Cordons,
    forecasts: Forecasts,
}

impl Leak for ShardEvaluator {
    fn leak(&mut self) {
        self.calls.leak();
        if let Some(databases) = databases_of(&mut self.features) {
            databases.leak();
        }
    }
}

impl ShardEvaluator {
    pub(crate) fn new(shard_id: u32, context: &NodeContext, attachments: &Attachments) -> Self {
        let features = attachments.features.iter();
        ShardEvaluator {
            shard_id,
            calls: CallRunner::new(shard_id, context, attachments),
            features: features
                .map(|feature| feature.for_shard(shard_id))
                .collect(),
            catalog: context.catalog.clone(),
            catalog_evaluator: CatalogEvaluator::new(
                &context.catalog,
                context.settings.lua_extensions,
                &context.quarantine,
            ),
            rights: context.rights.clone(),
            shares: context.shares.clone(),
            stored: context.stored.clone(),
            quarantine: context.quarantine.clone(),
            cordons: Cordons::default(),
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
        command: &Command,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        let properties = describe(command).properties();
        if !properties.shards.include(self.shard_id) {
            let problem = format!(
                "shard {} does not support this command; check that all nodes run the same Cirrus \
                 version, and otherwise report this as a bug",
                self.shard_id
            );
            return Err(Failure::internal(problem).into());
        }

        for feature in &mut self.features {
            feature.begin_run(command, transaction, attempt)?;
        }

        // The cluster's own commands to the catalog, and `RequireCatalog`, are how rights and keys
        // reach the shards. So they skip `run_guarded`, which waits for those.
        let brings_rights =
            self.shard_id == CATALOG_SHARD || matches!(command.kind, Some(Kind::RequireCatalog(_)));
        if brings_rights && matches!(command.principal(), Principal::Cluster) {
            self.run_unguarded(command, transaction, attempt.thread)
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
        match sessions::admit(transaction, command) {
            Ok(Admission::New) => {}
            Ok(Admission::Repeat(reply)) => return Ok(without_procedure(*reply)),
            Err(failure) => {
                if sessions::is_out_of_order(&failure) {
                    self.shares.refund(Claim::of_command(command));
                }
                return Err(failure.into());
            }
        }

        let before = transaction.savepoint();
        let evaluated = match self.run_supervised(command, transaction, thread) {
            Ok(evaluated) => evaluated,
            // A database could not be upgraded to its schema. Store only a record of this failure.
            // The request's id stays unused, so that the client can repeat the request after the
            // schema is fixed.
            Err(Stopped::Failed(failure)) if failure.reason == Reason::SchemaUpgradeFailed => {
                transaction.rollback_to(before);
                let databases = databases_of(&mut self.features).ok_or_else(not_attached)?;
                databases.record_upgrade_failure(transaction, &failure)?;
                return Ok(without_procedure(failure_reply(failure)));
            }
            Err(stopped) => return end_stopped(command, stopped, transaction, before),
        };

        if self.uses_request_id(command, &evaluated.reply, transaction) {
            sessions::remember(transaction, command, &evaluated.reply)?;
        }
        Ok(evaluated)
    }

    /// Whether a command's reply is to be stored under its request id, if it has one.
    #[inline]
    fn uses_request_id(
        &self,
        command: &Command,
        reply: &Reply,
        transaction: &Transaction<'_>,
    ) -> bool {
        // A failure in the response counts like one that is returned as an error: see
        // `end_stopped`.
        if let Some(reply::Kind::Call(response)) = &reply.kind
            && let Some(failure) = &response.failure
        {
            return Reason::parse(&failure.reason).is_some_and(Reason::depends_on_data);
        }

        let mut features = self.features.iter();
        !features.any(|feature| feature.leaves_id_unused(command, reply, transaction))
    }

    /// Runs a command, through the quarantine if it is a call. Whatever else runs users' code uses
    /// the quarantine itself.
    #[inline]
    fn run_supervised(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        let call = match &command.kind {
            Some(Kind::Call(request)) => Some(request),
            Some(Kind::ReadCall(read)) => read.request.as_ref(),
            _ => None,
        };
        let Some(call) = call else {
            return self.run(command, transaction, thread);
        };

        let suspect = Claim::of_command(command).suspect(Code::Call(call));
        self.supervised(&suspect, |evaluator| {
            evaluator.run(command, transaction, thread)
        })?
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

            // These need neither Lua nor the catalog.
            Kind::Batch(request) if has_sql(request) => {
                self.run_in_feature(command, transaction, thread)?
            }
            Kind::DeleteRange(request) => self.delete_range(command, request, transaction)?,

            // Procedures.
            Kind::Call(request) => {
                return self.call_unless_foreseen(command, request, transaction, thread);
            }
            Kind::ReadCall(read) => self.read_call(command, read, transaction)?,
            Kind::RunSchedule(request) => return self.run_schedule(request, transaction, thread),
            Kind::RunBackfill(request) => return self.run_backfill(request, transaction, thread),
            Kind::RunTimer(request) => {
                return timers::run(self, command, request, transaction, thread);
            }
            Kind::DeliverMessages(request) => {
                return message_batches::deliver(self, request, transaction, thread);
            }

            // Timers and messages, apart from their handlers.
            Kind::AdvanceTimers(_) => timers::advance(self, transaction)?,
            Kind::ImportTimers(import) => timers::import(self, import, transaction)?,

            // Transactions across shards.
            Kind::Lock(request) => self.lock(request, transaction)?,
            Kind::Unlock(request) => return self.unlock(request, transaction),

            // The shard's upkeep.
            Kind::RequireCatalog(request) => self.require_catalog(request, transaction)?,
            Kind::SweepPages(_) => self.sweep_pages(transaction)?,
            Kind::Load(request) => restores::load(request, transaction)?,
            Kind::RestoreUser(request) => self.restore_user(request, transaction)?,
            Kind::DeleteUser(request) => {
                reply::Kind::DeleteUser(users::delete_step(&request.user, transaction)?)
            }
            Kind::CordonUsers(request) => self.cordon_users(request)?,
            Kind::RemoveErased(request) => {
                self.forget_erased(&request.user);
                restores::remove_erased(request, transaction)?
            }

            // A put and the other commands on keys, then the catalog's, or those of a feature.
            _ => match try_evaluate(command, transaction)? {
                Some(reply) => reply,
                None if self.shard_id == CATALOG_SHARD => {
                    self.catalog_evaluator.evaluate(kind, transaction)?
                }
                None => self.run_in_feature(command, transaction, thread)?,
            },
        };
        Ok(evaluated(reply))
    }

    /// Offers a command to each feature, until one evaluates it.
    fn run_in_feature(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<reply::Kind, Failure> {
        for feature in &mut self.features {
            if let Some(outcome) = feature.evaluate(command, transaction, thread) {
                return outcome;
            }
        }
        Err(not_attached())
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
        let calls = &mut self.calls;
        let databases = databases_of(&mut self.features);
        let principal = command.principal();
        if request.dry_run {
            let response = calls.dry_run(principal, request, transaction, thread, databases)?;
            return Ok(evaluated(reply::Kind::Call(Box::new(response))));
        }

        let response = calls.call(principal, request, transaction, thread, databases)?;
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
            return Err(Failure::invalid_internal_field("request", "must be set").into());
        };

        let (response, reads) = self.calls.read(
            command.principal(),
            request,
            read.reports_reads,
            transaction,
            databases_of(&mut self.features),
        )?;
        if reads.is_none() {
            return Ok(reply::Kind::Call(Box::new(response)));
        }
        Ok(reply::Kind::CallWithReads(Box::new(pb::CallWithReads {
            response: Some(response),
            reads,
        })))
    }

    /// Locks users for another shard's transaction, once the features allow that.
    fn lock(
        &mut self,
        request: &pb::Lock,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Stopped> {
        for feature in &mut self.features {
            feature.check_lock(request, transaction)?;
        }
        let locked = self.participant().lock(request, transaction)?;
        Ok(reply::Kind::Locked(locked))
    }

    fn unlock(&self, request: &pb::Unlock, transaction: &mut Transaction<'_>) -> Outcome {
        let unlocked = self.participant().unlock(request, transaction)?;
        let procedure = request
            .origin
            .as_ref()
            .map(|origin| (origin.procedure.clone(), origin.library_version));
        Ok(Evaluated {
            procedure,
            ..evaluated(reply::Kind::Unlocked(unlocked))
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
    /// `LeftoverSweep` only sends this command if its `removes_pages` finds any.
    fn sweep_pages(&mut self, transaction: &mut Transaction<'_>) -> Result<reply::Kind, Failure> {
        let before = transaction.savepoint();
        let of_databases = match databases_of(&mut self.features) {
            Some(databases) => databases.sweep(transaction)?,
            None => pb::SweepOutcome::default(),
        };
        let of_collections = collections::sweep(transaction)?;

        let policy = self.rights.policy();
        self.stored
            .count_swept(self.shard_id, &policy, transaction, before)?;
        Ok(reply::Kind::Sweep(pb::SweepOutcome {
            removed: of_databases.removed + of_collections.removed,
            more: of_databases.more || of_collections.more,
        }))
    }
}

impl Evaluator for ShardEvaluator {
    fn evaluate(
        &mut self,
        command: &Arc<Command>,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        if !self.cordons.is_empty()
            && let Some(outcome) = self.cordons.intercept(command)
        {
            return outcome;
        }

        let start = transaction.savepoint();
        let mut outcome = self.dispatch(command, transaction, attempt);
        for feature in &mut self.features {
            let ended = feature.end_run(command, transaction);
            if let Err(stopped) = ended
                && !outcome.as_ref().is_err_and(Stopped::is_killed)
            {
                outcome = Err(stopped);
            }
        }

        if outcome.is_ok() && !transaction.is_discarded() {
            for feature in &mut self.features {
                feature.observe_writes(transaction, start);
            }
        }
        // This comes after the run, so that no command is refused for the debt of its last
        // prefetch.
        if attempt.prefetched_bytes > 0 {
            let is_written = false;
            self.shares.charge_bytes(
                Claim::of_command(command),
                attempt.prefetched_bytes,
                is_written,
            );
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

    fn named_keys(&self, command: &Command, count_max: usize) -> Vec<Bytes> {
        for feature in &self.features {
            if let Some(keys) = feature.named_keys(command, count_max) {
                return keys;
            }
        }
        let keys = describe(command).scope().keys();
        keys.take(count_max).cloned().collect()
    }

    fn may_run_long(&self, command: &Command) -> bool {
        match describe(command).properties().cost {
            Cost::Small => false,
            Cost::Values(count) => count > SHARED_VALUES_MAX,
            Cost::Procedure => match &command.kind {
                Some(Kind::Call(request)) => !self.calls.is_quick(request),
                _ => !self
                    .features
                    .iter()
                    .any(|feature| feature.is_quick(command)),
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

/// Ends a command that was deferred, or has failed. A failure that depends on the data replaces the
/// command's writes since `start`, and becomes the reply to the request id. Otherwise a delayed
/// copy could take effect after the client was told of the refusal.
#[cold]
fn end_stopped(
    command: &Command,
    stopped: Stopped,
    transaction: &mut Transaction<'_>,
    start: Savepoint,
) -> Outcome {
    let Stopped::Failed(failure) = stopped else {
        return Err(stopped);
    };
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

/// Returns a failure as a reply, which can be stored under a request id.
pub fn failure_reply(failure: Failure) -> Reply {
    Reply {
        kind: Some(reply::Kind::Failure(pb::CommandFailure {
            reason: failure.reason.as_str().to_owned(),
            message: failure.message,
            metadata: failure.metadata.into_iter().collect(),
        })),
    }
}
