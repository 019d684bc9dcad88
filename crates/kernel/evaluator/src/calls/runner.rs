//! Runs procedure calls in a Luau runtime: finds the library version in the catalog, checks the
//! keys, and builds the reply.

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Policy, needs};
use cirrus_catalog::{CATALOG_WAIT, CatalogSnapshot, Found};
use cirrus_kv::schedules::{Tick, call_at};
use cirrus_kv::timers::{self, Timer};
use cirrus_kv::{Deferral, Savepoint, Transaction};
use cirrus_lua::{
    AnyKey, CallControl, CallOutcome, CallResult, CallScope, Frame, KeyScope, Runtime, Trace,
    check_trigger, eval_library, fit_arguments,
};
use cirrus_proto::internal::v1::{Caller, ReadSet};
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{CallEffect, CallRequest, CallResponse, CallStep, DryRun, Schedule};
use cirrus_proto::{Advice, Failure, Principal, Reason};
use cirrus_quarantine::Leak;
use cirrus_replication::{Outcome, is_final};
use prost::Message as _;
use tokio::time::Instant;

use super::callee::{Callee, Origin, not_read_only};
use super::databases::CallDatabases;
use super::error_groups::FailedCall;
use super::handler_seeds::HandlerSeeds;
use super::handlers::CatalogHandlers;
use super::log_book::RunnerLines;
use super::quick_procedures::QuickProcedures;
use super::read_recorder::ReadRecorder;
use super::response_size::check_response_size;
use super::version_counts::RunnerCounts;
use crate::call_metrics::CallMetrics;
use crate::context::NodeContext;
use crate::features::{AttachedDatabases, Attachments, CallObserver};
use crate::governor::is_refusal;

/// A call that has begun may finish although its library's budget is used up, until the library
/// owes this many times a call's limit on processor time. That is more than all runs of one call
/// may take, so they alone never get it refused.
const OVERDRAFT_CPU_LIMITS: u64 = 25;
/// Maximum number of procedures of which it is remembered that they have missed the cache.
const COLD_PROCEDURES_MAX: usize = 256;

/// A Luau runtime, together with everything that its calls need except the shard's data.
pub struct CallRunner {
    shard_id: u32,
    runtime: Runtime,
    lines: Arc<RunnerLines>,
    node: NodeContext,
    observer: Option<Arc<dyn CallObserver>>,
    metrics: CallMetrics,
    versions: Arc<RunnerCounts>,
    quick: QuickProcedures,
    /// The procedures of which a run has ended for a prefetch.
    cold_procedures: HashSet<String>,
    handler_seeds: HandlerSeeds,
}

impl CallRunner {
    pub(crate) fn new(shard_id: u32, context: &NodeContext, attachments: &Attachments) -> Self {
        let lines = context.log_book.lines(shard_id);
        let runtime = Runtime::new(
            context.settings.limits,
            context.settings.lua_extensions,
            rand::random(),
        )
        .with_log(lines.clone());

        CallRunner {
            shard_id,
            runtime,
            lines,
            node: context.clone(),
            observer: attachments.call_observer.clone(),
            metrics: CallMetrics::new(context.procedures.clone()),
            versions: context.versions.register(),
            quick: QuickProcedures::of_executor(),
            cold_procedures: HashSet::new(),
            handler_seeds: HandlerSeeds::default(),
        }
    }

    /// Creates a runner for read-only calls. Each of them must set its shard with [`Self::serve`].
    pub(crate) fn for_reads(context: &NodeContext, attachments: &Attachments) -> Self {
        CallRunner {
            quick: QuickProcedures::of_reader(),
            ..CallRunner::new(0, context, attachments)
        }
    }

    /// Switches to another shard for the next calls. Only runtimes for read-only calls do this.
    /// They keep no data from any shard.
    pub(crate) fn serve(&mut self, shard_id: u32) {
        self.shard_id = shard_id;
        self.lines.serve(shard_id);
    }

    /// Returns the handle with which other threads can watch and kill the running call.
    pub(crate) fn control(&self) -> Arc<CallControl> {
        self.runtime.control()
    }

    /// Whether recent calls to the procedure were so quick that this one may run on a shared
    /// thread.
    pub(crate) fn is_quick(&self, request: &CallRequest) -> bool {
        self.quick.contains(&request.procedure)
    }

    /// Runs a call. The response names the library version that ran.
    pub(crate) fn call(
        &mut self,
        principal: Principal<'_>,
        request: &CallRequest,
        transaction: &mut Transaction<'_>,
        databases: AttachedDatabases<'_>,
    ) -> Result<CallResponse, Failure> {
        let callee = self.resolve(principal, request, transaction)?;
        self.answer(request, &callee, transaction, databases)
    }

    /// Like [`call`](Self::call), but the procedure must be declared read-only. If `reports_reads`
    /// is set, also returns the keys and databases that it has read. It is only deferred if the
    /// transaction's thread is shared.
    pub(crate) fn read(
        &mut self,
        principal: Principal<'_>,
        request: &CallRequest,
        reports_reads: bool,
        transaction: &mut Transaction<'_>,
        databases: AttachedDatabases<'_>,
    ) -> Result<(CallResponse, Option<ReadSet>), Failure> {
        let mut callee = self.resolve(principal, request, transaction)?;
        callee.reads = reports_reads.then(RefCell::default);
        if !callee.is_read_only() {
            return Err(not_read_only(request));
        }

        let response = self.answer(request, &callee, transaction, databases)?;
        let read_set = callee.reads.map(|reads| ReadSet {
            reads_time: transaction.depends_on_time(),
            ..reads.into_inner().into_message()
        });
        Ok((response, read_set))
    }

    /// Like [`call`](Self::call), but for a schedule's tick, on the shard's own thread. Returns the
    /// version that ran and the call's outcome. Fails only if the call could not start. `catalog`
    /// must be the snapshot that has the schedule.
    pub(crate) fn tick(
        &mut self,
        catalog: Arc<CatalogSnapshot>,
        schedule: &Schedule,
        tick: Tick,
        transaction: &mut Transaction<'_>,
        databases: AttachedDatabases<'_>,
    ) -> Result<(u64, Result<CallResponse, Failure>), Failure> {
        // The arguments depend on the procedure's declaration, so a first request only finds that.
        let lookup = call_at(schedule, tick, None);
        let origin = Origin::Tick(schedule, tick);
        let callee = self.resolve_in(catalog, origin, Principal::Cluster, &lookup)?;
        let request = callee.origin.request_for(&lookup, callee.declaration())?;

        self.handler_seeds
            .lend(&schedule.name, callee.user, transaction);
        let outcome = self.answer(&request, &callee, transaction, databases);
        Ok((callee.library_version(), outcome))
    }

    /// Calls the handler of a timer or a message, on the shard's own thread. Returns the library
    /// version that ran.
    pub(crate) fn handle(
        &mut self,
        timer: &Timer,
        transaction: &mut Transaction<'_>,
        databases: AttachedDatabases<'_>,
    ) -> Result<u64, Failure> {
        // The arguments depend on the procedure's declaration, so a first request only finds that.
        let lookup = timer.call()?;
        let catalog = self.node.required_catalog(transaction.head())?;
        let mut callee =
            self.resolve_in(catalog, Origin::Timer(timer), Principal::Cluster, &lookup)?;
        // If the call is killed, whoever has set the timer or sent the message is to blame.
        callee.user = &timer.id.user;

        let mut request = lookup.clone();
        fit_arguments(&mut request, callee.declaration());

        self.handler_seeds
            .lend(timer.id.encode_to_vec(), callee.user, transaction);
        self.answer(&request, &callee, transaction, databases)?;
        Ok(callee.library_version())
    }

    /// Returns the library version that a timer's handler would run now; `None` if there is none.
    pub fn version_of_handler(
        &self,
        timer: &Timer,
        transaction: &Transaction<'_>,
    ) -> Result<Option<u64>, Failure> {
        let catalog = self.node.required_catalog(transaction.head())?;

        // The attempt itself meets the same failure, and records it.
        let found = ProcedureName::parse(&timer.stored.procedure)
            .and_then(|procedure| catalog.runnable(&procedure, &timer.stored.key));
        Ok(found.ok().map(|found| found.runnable.source.version))
    }

    /// Drops the seed that a message's discarded run has left, since another shard has got it.
    pub fn forget_seed(&mut self, message: &Timer) {
        self.handler_seeds.forget(message.id.encode_to_vec());
    }

    /// Must be called with the final outcome of each command, so that a handler whose run does not
    /// count keeps its seed.
    #[inline]
    pub(crate) fn end_command(&mut self, outcome: &Outcome, transaction: &Transaction<'_>) {
        self.handler_seeds.end_command(outcome, transaction);
    }

    /// Evaluates a call and reports what it would write.
    pub(crate) fn dry_run(
        &mut self,
        principal: Principal<'_>,
        request: &CallRequest,
        transaction: &mut Transaction<'_>,
        mut databases: AttachedDatabases<'_>,
    ) -> Result<CallResponse, Failure> {
        let callee = self.resolve(principal, request, transaction)?;

        let before = transaction.savepoint();
        let trace = Trace::begin();
        let outcome = self.invoke(
            request,
            &callee,
            Some(&trace),
            transaction,
            databases.as_deref_mut(),
        );
        let outcome = match outcome {
            Err(failure) if transaction.is_discarded() || !is_result_of_dry_run(&failure) => {
                return Err(failure);
            }
            outcome => outcome,
        };

        // A call that fails would write nothing.
        let mut report = if outcome.is_ok() {
            report_writes(transaction, before, databases)?
        } else {
            DryRun::default()
        };
        transaction.rollback_to(before);

        let mut response = match outcome {
            Ok(outcome) => call_response(callee.library_version(), outcome),
            Err(failure) => {
                report.failure = Some(failure.into());
                self.failed_response(callee.library_version())
            }
        };
        response.steps = steps(trace);
        response.dry_run = Some(report);
        check_response_size(request, &response, transaction.limits())?;
        Ok(response)
    }

    /// Finds the procedure for a call that a request has made, in a catalog that is as new as the
    /// shard's log requires.
    fn resolve<'r>(
        &mut self,
        principal: Principal<'r>,
        request: &'r CallRequest,
        transaction: &Transaction<'_>,
    ) -> Result<Callee<'r>, Failure> {
        // The compiler cannot be stopped, so it must not run on a shared thread.
        if request.eval.is_some() && transaction.is_thread_shared() {
            return Err(self.move_to_own_thread(request, transaction));
        }

        // Only the shard's own thread may wait for this node's catalog to catch up.
        let index = transaction.head().catalog_index;
        let catalog = if !transaction.is_thread_shared() {
            self.node.catalog.snapshot(index, CATALOG_WAIT)?
        } else {
            match self.node.catalog.snapshot(index, Duration::ZERO) {
                Ok(catalog) => catalog,
                Err(_) => return Err(self.move_to_own_thread(request, transaction)),
            }
        };
        self.resolve_in(catalog, Origin::Request, principal, request)
    }

    /// Finds the procedure, and checks that it accepts calls of this origin.
    fn resolve_in<'r>(
        &self,
        catalog: Arc<CatalogSnapshot>,
        origin: Origin<'r>,
        principal: Principal<'r>,
        request: &'r CallRequest,
    ) -> Result<Callee<'r>, Failure> {
        let procedure = ProcedureName::parse(&request.procedure)?;
        let found = match &request.eval {
            None => catalog.runnable(&procedure, &request.key)?,
            Some(code) => Found::of_eval(eval_library(&code.source)?, catalog),
        };

        let policy = self.node.rights.for_call(&found.catalog)?;
        let mut callee = Callee::new(procedure, found, policy, principal, request);
        callee.origin = origin;

        let runnable = &callee.found.runnable;
        let declaration = callee.declaration();
        // Without any declarations, the runtime calls whatever the top level exports this time.
        if declaration.is_none() && runnable.has_declarations() {
            runnable
                .check_callable(callee.procedure.function)
                .inspect_err(|failure| self.record_failure(request, &callee, failure, &[]))?;
        }
        check_trigger(&request.procedure, declaration, origin.trigger())?;
        if let Principal::Client(caller) = principal
            && let Some(policy) = &callee.policy
        {
            self.check_caller(policy, caller, request, &callee)?;
        }
        Ok(callee)
    }

    /// Checks that the caller may call the version which is about to run. Those who have admitted
    /// the call may have seen another one, or the roles of another release.
    fn check_caller(
        &self,
        policy: &Policy,
        caller: &Caller,
        request: &CallRequest,
        callee: &Callee<'_>,
    ) -> Result<(), Failure> {
        let check = |caller: &Caller| {
            self.node.rights.check_quietly(policy, caller, |check| {
                needs::of_call(request, callee.is_read_only(), check)
            })
        };

        if let Some(demoted) = callee.demoted_guest(caller) {
            return check(&demoted);
        }
        // Only a release changes a library and its callers' roles together.
        if callee.found.catalog.has_releases()? {
            return check(caller);
        }
        Ok(())
    }

    /// Runs the procedure, and builds the response. If the request asks for it, the procedure's
    /// failure is part of the response.
    fn answer(
        &mut self,
        request: &CallRequest,
        callee: &Callee<'_>,
        transaction: &mut Transaction<'_>,
        databases: AttachedDatabases<'_>,
    ) -> Result<CallResponse, Failure> {
        let trace = request.trace.then(Trace::begin);
        let before = transaction.savepoint();
        let outcome = self.invoke(request, callee, trace.as_ref(), transaction, databases);

        let mut response = match outcome {
            Ok(outcome) => call_response(callee.library_version(), outcome),
            // A discarded run has no response, so a kill would be lost in one.
            Err(failure) if transaction.is_discarded() => return Err(failure),
            Err(failure) if request.failure_in_response && is_of_procedure(&failure) => {
                transaction.rollback_to(before);
                CallResponse {
                    failure: Some(failure.into()),
                    ..self.failed_response(callee.library_version())
                }
            }
            Err(failure) => return Err(failure),
        };
        if let Some(trace) = trace {
            response.steps = steps(trace);
        }

        if let Err(too_large) = check_response_size(request, &response, transaction.limits()) {
            transaction.rollback_to(before);
            if !request.failure_in_response {
                return Err(too_large);
            }
            // A live query needs the reads, so that it runs again once the data has shrunk.
            response = CallResponse {
                failure: Some(too_large.into()),
                ..self.failed_response(callee.library_version())
            };
        }
        Ok(response)
    }

    /// Returns a response with the version and the costs of a call that has just failed.
    fn failed_response(&self, library_version: u64) -> CallResponse {
        CallResponse {
            library_version,
            cpu_us: self.runtime.cpu_of_last_call().as_micros() as u64,
            memory_bytes: self.runtime.memory_of_last_call() as u64,
            ..Default::default()
        }
    }

    /// Runs the procedure with the governor's permission, and records how that went.
    fn invoke(
        &mut self,
        request: &CallRequest,
        callee: &Callee<'_>,
        trace: Option<&Trace>,
        transaction: &mut Transaction<'_>,
        databases: AttachedDatabases<'_>,
    ) -> Result<CallOutcome, Failure> {
        if let Some(refusal) = transaction.refusal() {
            if !transaction.is_discarded() {
                self.record_failure(request, callee, refusal, &[]);
            }
            return Err(refusal.clone());
        }
        let is_thread_shared = transaction.is_thread_shared();
        // If this version is not loaded yet, the call may be slow, even if calls to earlier
        // versions were quick.
        if is_thread_shared && !self.is_ready_for(callee) {
            return Err(self.move_to_own_thread(request, transaction));
        }

        let library_scope = callee.library_scope(request, Some(&self.node.rights));
        let caller_scope = callee.caller_scope(request, &self.node.rights);
        let call_scope: Option<&dyn CallScope> = match (&caller_scope, &library_scope) {
            (Some(caller_scope), _) => Some(caller_scope),
            (None, Some(library_scope)) => Some(library_scope),
            (None, None) => None,
        };
        let mut scope: &dyn KeyScope = match call_scope {
            Some(call_scope) => call_scope,
            None => &AnyKey,
        };
        let recorder;
        if let Some(reads) = &callee.reads {
            recorder = ReadRecorder { scope, reads };
            scope = &recorder;
        }
        let handlers = CatalogHandlers {
            catalog: &callee.found.catalog,
            scope: call_scope,
            candidate: None,
        };
        let invocation = callee.invocation(request, &handlers, trace, is_thread_shared);

        let began = Instant::now();
        let function = callee.procedure.function;
        let called = callee.found.called(function, callee.principal, callee.user);
        let permit = self
            .node
            .governor
            .begin(called, overdraft(transaction), began)?;
        if !self.cold_procedures.is_empty()
            && let Err(failure) = self.expect_key(request, transaction)
        {
            permit.give_up(Duration::ZERO, began);
            return Err(failure);
        }
        let mut databases = CallDatabases::new(databases, &callee.found);
        let outcome = if request.eval.is_some() {
            self.runtime
                .call_isolated(invocation, transaction, scope, Some(&mut databases))
        } else {
            self.runtime
                .call(invocation, transaction, scope, Some(&mut databases))
        };
        let took = began.elapsed();
        let cpu = self.runtime.cpu_of_last_call();

        // A run that will be repeated does not count as a call that has ended.
        if transaction.is_discarded() {
            permit.give_up(cpu, began + took);
            // A killed call does not run again.
            if outcome.as_ref().is_err_and(Failure::is_kill) {
                self.count_call(request, callee, &outcome, took, transaction);
            } else if transaction.needs_own_thread() {
                return Err(self.move_to_own_thread(request, transaction));
            } else if transaction.scheduling().needs_prefetch() {
                self.note_cold(&request.procedure);
                return Err(Failure::deferred());
            }
            return outcome;
        }

        // The call has logged, and is counted now, so a quota's reads should not repeat it.
        transaction.scheduling().forbid_prefetches();
        permit.end(&outcome, cpu, began + took);
        if databases.was_used() {
            self.quick.record_sql(&request.procedure);
        } else {
            // On a shared thread, a call only waits for the processor, which is not its fault.
            let duration = if is_thread_shared {
                took.min(cpu)
            } else {
                took
            };
            self.quick.record(&request.procedure, Some(duration));
        }

        let runs_again = transaction.relies_on_clock()
            && !outcome
                .as_ref()
                .is_err_and(|failure| is_final(failure.reason));
        if !runs_again {
            self.count_call(request, callee, &outcome, took, transaction);
        }
        outcome
    }

    /// Whether the runtime has loaded and analysed the procedure, and all that it requires.
    fn is_ready_for(&self, callee: &Callee<'_>) -> bool {
        let runnable = &callee.found.runnable;
        let function = callee.procedure.function;
        self.runtime
            .is_ready_for(&runnable.source, &runnable.required, function)
    }

    /// Defers a call whose key must be prefetched, if its procedure has missed the cache before.
    /// Most procedures read their key, and stopping one midway is costly.
    fn expect_key(
        &self,
        request: &CallRequest,
        transaction: &Transaction<'_>,
    ) -> Result<(), Failure> {
        if !self.cold_procedures.contains(&request.procedure) {
            return Ok(());
        }
        let scheduling = transaction.scheduling();
        match scheduling.expect_value(&request.key) {
            Err(_) if scheduling.needs_prefetch() => Err(Failure::deferred()),
            expected => Ok(expected?),
        }
    }

    fn note_cold(&mut self, procedure: &str) {
        if self.cold_procedures.len() >= COLD_PROCEDURES_MAX {
            self.cold_procedures.clear();
        }
        self.cold_procedures.insert(procedure.to_owned());
    }

    /// Defers a call to the shard's own thread. Its procedure no longer counts as quick.
    fn move_to_own_thread(
        &mut self,
        request: &CallRequest,
        transaction: &Transaction<'_>,
    ) -> Failure {
        self.quick.record(&request.procedure, None);
        transaction.defer(Deferral::OwnThread)
    }

    /// Adds a call that has ended to the metrics, its version's counts, and the failed calls.
    /// Shows it to the observer.
    #[inline]
    fn count_call(
        &mut self,
        request: &CallRequest,
        callee: &Callee<'_>,
        outcome: &Result<CallOutcome, Failure>,
        took: Duration,
        transaction: &Transaction<'_>,
    ) {
        let library = callee.procedure.library;
        let function = callee.procedure.function;
        let written_bytes = transaction.write_set_bytes();
        self.metrics
            .record(library, function, request, outcome, took, written_bytes);

        if !request.dry_run {
            self.versions
                .record(library, callee.library_version(), outcome.is_err());
            match outcome {
                Ok(_) => self.node.canaries.record(callee, None),
                Err(failure) => {
                    self.record_failure(request, callee, failure, self.runtime.stack_of_last_call())
                }
            }
            if let Some(observer) = &self.observer {
                observer.observe(self.shard_id, request, callee, transaction);
            }
        }
    }

    #[cold]
    fn record_failure(
        &self,
        request: &CallRequest,
        callee: &Callee<'_>,
        failure: &Failure,
        stack: &[Frame],
    ) {
        if request.dry_run {
            return;
        }
        self.node.canaries.record(callee, Some(failure));

        // Clients could make up any number of other names. A timer's handler once existed.
        let function = callee.procedure.function;
        let is_from_client = matches!(callee.principal, Principal::Client(_));
        let is_made_up = is_from_client && !callee.found.runnable.exports(function);
        if is_made_up {
            return;
        }

        self.node.log_book.record_failure(&FailedCall {
            library: callee.procedure.library,
            library_version: callee.library_version(),
            function,
            request,
            principal: callee.principal,
            failure,
            stack,
        });
    }
}

impl Leak for CallRunner {
    fn leak(&mut self) {
        self.runtime.reset_after_abort();
    }
}

/// Returns how much processor time a library may owe before a run is refused. Only a repeated run
/// gets any.
#[inline]
fn overdraft(transaction: &Transaction<'_>) -> Duration {
    if !transaction.is_repeated() {
        return Duration::ZERO;
    }
    let cpu_ms = transaction.limits().call_cpu_ms;
    Duration::from_millis(cpu_ms.saturating_mul(OVERDRAFT_CPU_LIMITS))
}

/// Describes what a dry run has written since the savepoint.
fn report_writes(
    transaction: &Transaction<'_>,
    since: Savepoint,
    databases: AttachedDatabases<'_>,
) -> Result<DryRun, Failure> {
    let mut report = DryRun::default();

    for (key, value) in transaction.values_written_after(since)? {
        let effect = match value {
            Some(value) => CallEffect {
                key,
                deleted: false,
                value: value.value,
                expires_at_ms: value.expires_at_ms,
            },
            None => CallEffect {
                key,
                deleted: true,
                ..Default::default()
            },
        };
        report.effects.push(effect);
    }

    if let Some(databases) = databases {
        report.databases = databases.effects(transaction, since);
    }

    let (set_timers, cancelled_timers) = timers::written_after(transaction, since)?;
    report.timers = set_timers;
    report.cancelled_timers = cancelled_timers;
    Ok(report)
}

/// Whether a failure is the procedure's own, so that the same call would fail again in the same
/// way. A failed schema upgrade is excluded, since that failure must reach the evaluator, which
/// records it.
fn is_of_procedure(failure: &Failure) -> bool {
    failure.advice() == Advice::FixRequest && failure.reason != Reason::SchemaUpgradeFailed
}

/// Whether a dry run reports a failure as its result. A refused call has never run, and a node's
/// fault says nothing about the procedure. Both make the dry run itself fail.
fn is_result_of_dry_run(failure: &Failure) -> bool {
    !is_refusal(failure.reason) && !failure.is_node_fault()
}

fn call_response(library_version: u64, outcome: CallOutcome) -> CallResponse {
    let (result, value) = match outcome.result {
        CallResult::Bytes(bytes) => (bytes, None),
        CallResult::Value(value) => (Default::default(), Some(value)),
    };
    CallResponse {
        result,
        value,
        library_version,
        cpu_us: outcome.cpu.as_micros() as u64,
        memory_bytes: outcome.memory_bytes as u64,
        ..Default::default()
    }
}

fn steps(trace: Trace) -> Vec<CallStep> {
    let steps = trace.into_steps().into_iter().map(|step| CallStep {
        operation: step.operation,
        key: step.key,
        at_us: step.at.as_micros() as u64,
        took_us: step.took.as_micros() as u64,
        text: step.text,
    });
    steps.collect()
}
