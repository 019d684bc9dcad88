//! The evaluator of one shard. Runs key-value commands, procedure calls and schedules, and passes
//! other commands to the catalog or a feature. A command with a request id takes effect at most
//! once.
//!
//! `steps` has the steps that each command passes. One of them, `ShardEvaluator::run`, chooses
//! the code for its kind.

mod cordons;
mod participant;
mod restores;
mod scheduled;
mod steps;
mod write_checks;

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_catalog::{CATALOG_SHARD, CatalogEvaluator};
use cirrus_kv::timers::Timer;
use cirrus_kv::transactions::forecasts::{CallKind, Forecasts};
use cirrus_kv::{
    AnyKey, Cost, KeyScope, ShardHead, Transaction, collections, describe, erasures, has_sql,
    try_evaluate, users,
};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{self as pb, Command, Reply, reply};
use cirrus_proto::v1::{CallRequest, CallResponse, DeleteRangeRequest, SlotRange};
use cirrus_proto::{Failure, Principal};
use cirrus_quarantine::{Code, Leak, Suspect};
use cirrus_replication::{Attempt, Evaluated, Evaluator, Outcome};

use self::cordons::Cordons;
use crate::caller_scope::CallerScope;
use crate::calls::CallRunner;
use crate::context::NodeContext;
use crate::features::{Attachments, ShardFeature, StatelessFeatures, databases_of, not_attached};
use crate::quotas::Claim;
use crate::reads::call_reply;

/// A batch or a transaction leaves the runtime's thread if it has more values than this.
const SHARED_VALUES_MAX: usize = 512;

/// One shard's evaluator. It owns the shard's Luau VMs, and its part of each feature. What is
/// public is for a [`StatelessFeature`](crate::StatelessFeature).
pub struct ShardEvaluator {
    shard_id: u32,
    /// What the node's evaluators share.
    pub node: NodeContext,
    /// Runs the shard's procedures.
    pub calls: CallRunner,
    features: Vec<Box<dyn ShardFeature>>,
    stateless_features: StatelessFeatures,
    catalog_evaluator: CatalogEvaluator,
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
            node: context.clone(),
            calls: CallRunner::new(shard_id, context, attachments),
            features: features
                .map(|feature| feature.for_shard(shard_id))
                .collect(),
            stateless_features: attachments.stateless_features,
            catalog_evaluator: CatalogEvaluator::new(
                &context.catalog,
                context.settings.lua_extensions,
                &context.quarantine,
            ),
            cordons: Cordons::default(),
            forecasts: Forecasts::default(),
        }
    }

    /// Runs users' code through the quarantine. `Err` means that the quarantine has refused or
    /// aborted the code, and the transaction must then not be used any more.
    #[inline]
    pub fn supervised<R>(
        &mut self,
        suspect: &Suspect<'_>,
        work: impl FnOnce(&mut Self) -> R,
    ) -> Result<R, Failure> {
        Arc::clone(&self.node.quarantine).run_with(suspect, self, work)
    }

    /// Like [`Self::supervised`], for a client's call.
    #[inline]
    fn supervised_call<R>(
        &mut self,
        command: &Command,
        request: &CallRequest,
        work: impl FnOnce(&mut Self) -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        let suspect = Claim::of_command(command).suspect(Code::Call(request));
        self.supervised(&suspect, work)?
    }

    /// Passes a command to the code for its kind.
    fn run(&mut self, command: &Command, transaction: &mut Transaction<'_>) -> Outcome {
        let Some(kind) = &command.kind else {
            return Err(Failure::invalid_field("kind", "no command is set"));
        };

        let reply = match kind {
            // These need neither Lua nor the catalog.
            Kind::Batch(request) if has_sql(request) => {
                self.run_in_feature(command, transaction)?
            }
            Kind::DeleteRange(request) => self.delete_range(command, request, transaction)?,

            // Procedures.
            Kind::Call(request) => {
                return self.supervised_call(command, request, |evaluator| {
                    evaluator.call_unless_foreseen(command, request, transaction)
                });
            }
            Kind::ReadCall(read) => self.read_call(command, read, transaction)?,
            Kind::RunSchedule(request) => return self.run_schedule(request, transaction),

            // Transactions across shards.
            Kind::Lock(request) => self.lock(request, transaction)?,
            Kind::Unlock(request) => return self.unlock(request, transaction),

            // The shard's upkeep.
            Kind::RequireCatalog(request) => self.require_catalog(request, transaction)?,
            Kind::SweepPages(request) => self.sweep_pages(*request, transaction)?,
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

            // A put and the other commands on keys.
            _ => match try_evaluate(command, transaction)? {
                Some(reply) => reply,
                None => return self.run_elsewhere(command, kind, transaction),
            },
        };
        Ok(evaluated(reply))
    }

    /// Passes a command to the feature that it belongs to, or to the catalog.
    fn run_elsewhere(
        &mut self,
        command: &Command,
        kind: &Kind,
        transaction: &mut Transaction<'_>,
    ) -> Outcome {
        for feature in self.stateless_features {
            if let Some(outcome) = feature.evaluate(self, command, transaction) {
                return outcome;
            }
        }

        let reply = if self.shard_id == CATALOG_SHARD {
            self.catalog_evaluator.evaluate(kind, transaction)?
        } else {
            self.run_in_feature(command, transaction)?
        };
        Ok(evaluated(reply))
    }

    /// Offers a command to each feature, until one evaluates it.
    fn run_in_feature(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        for feature in &mut self.features {
            if let Some(outcome) = feature.evaluate(command, transaction) {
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
        let policy = self.node.rights.policy();
        let scope: &dyn KeyScope = match command.principal() {
            Principal::Client(caller) if policy.is_enforced() => {
                &CallerScope::new(&self.node.rights, &policy, caller)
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
    ) -> Outcome {
        let Some(kind) = CallKind::of(request, transaction) else {
            return self.call(command, request, transaction);
        };

        self.forecasts
            .skip_if_foreseen(kind, request, transaction)?;
        if transaction.is_discarded() {
            return Err(Failure::deferred());
        }

        let outcome = self.call(command, request, transaction);
        if !outcome.as_ref().is_err_and(Failure::is_deferred) {
            self.forecasts.learn(kind, request, transaction);
        }
        outcome
    }

    /// Calls a procedure, or reports what that would write. Call this
    /// [through the quarantine](Self::supervised).
    #[inline]
    pub fn call_procedure(
        &mut self,
        principal: Principal<'_>,
        request: &CallRequest,
        transaction: &mut Transaction<'_>,
    ) -> Result<CallResponse, Failure> {
        let calls = &mut self.calls;
        let databases = databases_of(&mut self.features);
        if request.dry_run {
            calls.dry_run(principal, request, transaction, databases)
        } else {
            calls.call(principal, request, transaction, databases)
        }
    }

    fn call(
        &mut self,
        command: &Command,
        request: &CallRequest,
        transaction: &mut Transaction<'_>,
    ) -> Outcome {
        let response = self.call_procedure(command.principal(), request, transaction)?;
        let procedure = if !request.dry_run && response.failure.is_none() {
            Some((request.procedure.clone(), response.library_version))
        } else {
            None
        };
        Ok(Evaluated {
            procedure,
            ..evaluated(reply::Kind::Call(Box::new(response)))
        })
    }

    /// Calls the handler of a timer or a message. Returns the library version that ran. Call this
    /// [through the quarantine](Self::supervised), on the shard's own thread.
    pub fn call_handler(
        &mut self,
        timer: &Timer,
        transaction: &mut Transaction<'_>,
    ) -> Result<u64, Failure> {
        let databases = databases_of(&mut self.features);
        self.calls.handle(timer, transaction, databases)
    }

    /// Whether a user waits for a restore, and must therefore begin nothing that ties it to others.
    pub fn is_cordoned(&self, user: &[u8]) -> bool {
        self.cordons.contains(user)
    }

    /// Calls a read-only procedure that a replica could not run as a query.
    fn read_call(
        &mut self,
        command: &Command,
        read: &pb::ReadCall,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let Some(request) = &read.request else {
            return Err(Failure::invalid_internal_field("request", "must be set"));
        };

        let answer = self.supervised_call(command, request, |evaluator| {
            evaluator.calls.read(
                command.principal(),
                request,
                read.reports_reads,
                transaction,
                databases_of(&mut evaluator.features),
            )
        })?;
        Ok(call_reply(answer))
    }

    /// Records in the shard's head that its later commands need the catalog up to an index, and
    /// notes the erasures that the request names.
    fn require_catalog(
        &self,
        request: &pb::RequireCatalog,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        self.node.catalog.check_applied(request.catalog_index)?;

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

    /// Merges or deletes some pages, and subtracts deleted ones from what their users have stored.
    /// `LeftoverSweep` only sends this command if a dry run finds any.
    fn sweep_pages(
        &mut self,
        request: pb::SweepPages,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let before = transaction.savepoint();
        let of_databases = match databases_of(&mut self.features) {
            Some(databases) => databases.sweep(request, transaction)?,
            None => pb::SweepOutcome::default(),
        };
        let of_collections = collections::sweep(transaction)?;

        let policy = self.node.rights.policy();
        self.node
            .stored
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
        if !self.cordons.is_empty() {
            self.cordons.check_begin(command)?;
        }

        let start = transaction.savepoint();
        let outcome = self.take_steps(command, transaction, attempt, start);

        if outcome.is_ok() && !transaction.is_discarded() {
            for feature in &mut self.features {
                feature.observe_writes(transaction, start);
            }
        }
        // This comes after the run, so that no command is refused for the debt of its last
        // prefetch.
        if attempt.prefetched_bytes > 0 {
            let is_written = false;
            self.node.shares.charge_bytes(
                Claim::of_command(command),
                attempt.prefetched_bytes,
                is_written,
            );
        }
        self.calls.end_command(&outcome, transaction);
        outcome
    }

    fn shard_slots(&self, head: &ShardHead) -> Result<SlotRange, Failure> {
        self.node.catalog.slots_of(self.shard_id, head)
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

/// Returns the outcome of a command that names no procedure for the history.
pub fn evaluated(kind: reply::Kind) -> Evaluated {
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
