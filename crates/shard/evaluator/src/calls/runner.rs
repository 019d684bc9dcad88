//! Runs procedure calls in a Luau runtime: finds the library version in the catalog, checks the
//! keys, and builds the reply.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog::{CATALOG_WAIT, CatalogHandle, Found};
use cirrus_kv::Transaction;
use cirrus_kv::schedules::{Tick, call_at};
use cirrus_kv::timers::{self, Timer};
use cirrus_lua::{
    AnyKey, Arguments, CallControl, CallOutcome, CallResult, Invocation, KeyScope, Runtime, Trace,
    check_trigger, fit_arguments,
};
use cirrus_proto::internal::v1::ReadSet;
use cirrus_proto::limits::Limits;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    CallEffect, CallRequest, CallResponse, CallStep, DatabaseEffect, DryRun, ProcedureDeclaration,
    Schedule, Trigger,
};
use cirrus_proto::{Advice, Failure, Principal, Reason};
use cirrus_quarantine::{Leak, Quarantine};
use cirrus_replication::{Deferral, Stopped, ThreadKind};
use cirrus_sql::changed_databases;
use tokio::time::Instant;

use super::handlers::CatalogHandlers;
use super::library_scope::LibraryScope;
use super::log_book::{LogBook, RunnerLines};
use super::quick_procedures::QuickProcedures;
use super::read_recorder::{ReadRecorder, Reads};
use super::version_counts::VersionCounts;
use crate::call_metrics::{CallMetrics, KnownProcedures};
use crate::databases::{CallDatabases, SqlCommands, database_message};
use crate::governor::{Governor, is_refusal};
use crate::quotas::{Shares, StoredBytes};
use crate::rights::Rights;

/// A call that was expected to be quick, and therefore runs on a shared thread, is stopped after
/// this time.
const SHARED_TIME: Duration = Duration::from_millis(2);

/// The settings and state that all [`CallRunner`]s of a node share.
#[derive(Clone)]
pub(crate) struct CallContext {
    pub(crate) limits: Limits,
    pub(crate) catalog: Arc<CatalogHandle>,
    pub(crate) procedures: Arc<KnownProcedures>,
    pub(crate) versions: Arc<VersionCounts>,
    pub(crate) governor: Arc<Governor>,
    pub(crate) log_book: Arc<LogBook>,
    pub(crate) rights: Arc<Rights>,
    pub(crate) shares: Arc<Shares>,
    pub(crate) stored: Arc<StoredBytes>,
    pub(crate) quarantine: Arc<Quarantine>,
}

/// A Luau runtime, together with everything that its calls need except the shard's data.
pub(crate) struct CallRunner {
    shard_id: u32,
    runtime: Runtime,
    lines: Arc<RunnerLines>,
    catalog: Arc<CatalogHandle>,
    governor: Arc<Governor>,
    rights: Arc<Rights>,
    metrics: CallMetrics,
    versions: Arc<VersionCounts>,
    quick: QuickProcedures,
}

impl CallRunner {
    pub(crate) fn new(shard_id: u32, context: &CallContext) -> Self {
        let lines = context.log_book.lines(shard_id);
        CallRunner {
            shard_id,
            runtime: Runtime::new(
                context.limits,
                &cirrus_lua_tyrant::EXTENSION,
                rand::random(),
            )
            .with_log(lines.clone()),
            lines,
            catalog: context.catalog.clone(),
            governor: context.governor.clone(),
            rights: context.rights.clone(),
            metrics: CallMetrics::new(context.procedures.clone()),
            versions: context.versions.clone(),
            quick: QuickProcedures::default(),
        }
    }

    /// Switches to another shard for the next calls. Only runtimes for read-only calls do this.
    /// They keep no data from any shard, since read-only calls cannot use Tokyo Tyrant's stash, a
    /// map in the runtime's memory.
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

    /// Runs a call. Returns the answer, and the library version that ran.
    pub(crate) fn call(
        &mut self,
        principal: Principal<'_>,
        request: &CallRequest,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
        sql: &mut SqlCommands,
    ) -> Result<(CallResponse, u64), Stopped> {
        let chosen = self.chosen(principal, request, transaction, thread)?;
        self.answer(request, &chosen, transaction, thread, sql)
    }

    /// Like [`call`](Self::call), but the procedure must be declared read-only. Also returns what
    /// it has read, with `reports_reads`.
    pub(crate) fn read(
        &mut self,
        principal: Principal<'_>,
        request: &CallRequest,
        reports_reads: bool,
        transaction: &mut Transaction<'_>,
        sql: &mut SqlCommands,
    ) -> Result<(CallResponse, Option<ReadSet>), Stopped> {
        let chosen = Chosen {
            reads: reports_reads.then(RefCell::default),
            ..self.chosen(principal, request, transaction, ThreadKind::Own)?
        };
        if !chosen
            .declaration()
            .is_some_and(|declaration| declaration.read_only)
        {
            let problem = format!(
                "{} is not declared read-only, and runs on the shard's leader",
                request.procedure
            );
            return Err(Failure::new(Reason::NotReadOnly, problem)
                .with("field", "consistency")
                .into());
        }
        let (response, _) = self.answer(request, &chosen, transaction, ThreadKind::Own, sql)?;
        Ok((
            response,
            chosen.reads.map(|reads| reads.into_inner().into_message()),
        ))
    }

    fn answer(
        &mut self,
        request: &CallRequest,
        chosen: &Chosen<'_>,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
        sql: &mut SqlCommands,
    ) -> Result<(CallResponse, u64), Stopped> {
        let trace = request.trace.then(Trace::begin);
        let before = transaction.savepoint();
        let version = chosen.found.runnable.source.version;
        let response = match self.invoke(request, chosen, trace.as_ref(), transaction, thread, sql)
        {
            Ok(outcome) => call_response(version, outcome),
            Err(Stopped::Failed(failure))
                if request.failure_in_response && is_of_procedure(&failure) =>
            {
                transaction.rollback_to(before);
                CallResponse {
                    failure: Some(failure.into()),
                    ..self.failed_response(version)
                }
            }
            Err(stopped) => return Err(stopped),
        };
        let steps = trace.map(steps).unwrap_or_default();
        Ok((CallResponse { steps, ..response }, version))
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

    /// Like [`call`](Self::call), but for a schedule's tick, on the shard's own thread. Returns the
    /// version that ran and the call's outcome. Fails only if the call could not start.
    pub(crate) fn tick(
        &mut self,
        (schedule, tick): (&Schedule, Tick),
        transaction: &mut Transaction<'_>,
        sql: &mut SqlCommands,
    ) -> Result<(u64, Result<CallResponse, Failure>), Stopped> {
        let plain = call_at(schedule, tick, None);
        let chosen = self.chosen(Principal::Cluster, &plain, transaction, ThreadKind::Own)?;
        let request = call_at(schedule, tick, chosen.declaration());
        let outcome = match self.answer(&request, &chosen, transaction, ThreadKind::Own, sql) {
            Ok((response, _)) => Ok(response),
            Err(Stopped::Failed(failure)) if failure.reason != Reason::NotReady => Err(failure),
            Err(stopped) => return Err(stopped),
        };
        Ok((chosen.found.runnable.source.version, outcome))
    }

    /// Calls the handler of a timer or a message, on the shard's own thread. Returns the library
    /// version that ran.
    pub(crate) fn handle(
        &mut self,
        timer: &Timer,
        transaction: &mut Transaction<'_>,
        sql: &mut SqlCommands,
    ) -> Result<u64, Stopped> {
        let plain = timer.call()?;
        let chosen = Chosen {
            user: &timer.id.user,
            ..self.chosen_for(
                timer.trigger(),
                Principal::Cluster,
                &plain,
                transaction,
                ThreadKind::Own,
            )?
        };
        let mut request = plain.clone();
        fit_arguments(&mut request, chosen.declaration());
        Ok(self
            .answer(&request, &chosen, transaction, ThreadKind::Own, sql)?
            .1)
    }

    /// Evaluates a call and reports what it would write.
    pub(crate) fn dry_run(
        &mut self,
        principal: Principal<'_>,
        request: &CallRequest,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
        sql: &mut SqlCommands,
    ) -> Result<CallResponse, Stopped> {
        let chosen = self.chosen(principal, request, transaction, thread)?;
        let before = transaction.savepoint();
        let trace = Trace::begin();
        let outcome = match self.invoke(request, &chosen, Some(&trace), transaction, thread, sql) {
            Ok(outcome) => Ok(outcome),
            // Report the procedure's failure as the result of the dry run. But if the call was
            // refused, the procedure never ran, so the dry run itself fails.
            Err(Stopped::Failed(failure)) if !is_refusal(failure.reason) => Err(failure),
            Err(stopped) => return Err(stopped),
        };
        let (written, changed, (timers, cancelled_timers)) = match &outcome {
            Ok(_) => (
                transaction.values_written_after(before)?,
                changed_databases(transaction, before),
                timers::written_after(transaction, before)?,
            ),
            Err(_) => Default::default(),
        };
        transaction.rollback_to(before);
        let version = chosen.found.runnable.source.version;
        let (response, failure) = match outcome {
            Ok(outcome) => (call_response(version, outcome), None),
            Err(failure) if failure.reason == Reason::Internal => return Err(failure.into()),
            Err(failure) => (self.failed_response(version), Some(failure.into())),
        };
        let effects = written.into_iter().map(|(key, value)| match value {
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
        });
        let databases = changed.into_iter().map(|(id, change)| DatabaseEffect {
            database: Some(database_message(&id)),
            pages: change.pages as u64,
            bytes: change.bytes as u64,
        });
        let dry_run = Some(DryRun {
            effects: effects.collect(),
            failure,
            databases: databases.collect(),
            timers,
            cancelled_timers,
        });
        Ok(CallResponse {
            steps: steps(trace),
            dry_run,
            ..response
        })
    }

    fn chosen<'r>(
        &mut self,
        principal: Principal<'r>,
        request: &'r CallRequest,
        transaction: &Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<Chosen<'r>, Stopped> {
        self.chosen_for(
            Trigger::Unspecified,
            principal,
            request,
            transaction,
            thread,
        )
    }

    fn chosen_for<'r>(
        &mut self,
        trigger: Trigger,
        principal: Principal<'r>,
        request: &'r CallRequest,
        transaction: &Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<Chosen<'r>, Stopped> {
        let procedure = ProcedureName::parse(&request.procedure)?;
        let index = transaction.head().catalog_index;
        let wait = if thread == ThreadKind::Own {
            CATALOG_WAIT
        } else {
            Duration::ZERO
        };
        match self.catalog.runnable(&procedure, &request.key, index, wait) {
            Err(failure) if failure.reason == Reason::NotReady && thread == ThreadKind::Shared => {
                self.quick.record(&request.procedure, None);
                Err(Deferral::OwnThread.into())
            }
            Err(failure) => Err(failure.into()),
            Ok(found) => {
                let chosen = Chosen {
                    procedure,
                    found,
                    principal,
                    user: routing_key(&request.key),
                    reads: None,
                };
                check_trigger(&request.procedure, chosen.declaration(), trigger)?;
                Ok(chosen)
            }
        }
    }

    fn invoke(
        &mut self,
        request: &CallRequest,
        chosen: &Chosen<'_>,
        trace: Option<&Trace>,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
        sql: &mut SqlCommands,
    ) -> Result<CallOutcome, Stopped> {
        if let Some(refusal) = transaction.refusal() {
            return Err(refusal.clone().into());
        }
        let runnable = &chosen.found.runnable;
        if thread == ThreadKind::Shared
            && !self
                .runtime
                .has_loaded(runnable.required.iter().chain([&runnable.source]))
        {
            // This version is not loaded yet, so the call may be slow, even if calls to earlier
            // versions were quick.
            self.quick.record(&request.procedure, None);
            return Err(Deferral::OwnThread.into());
        }
        let ProcedureName {
            library, function, ..
        } = chosen.procedure;
        let policy = self.rights.policy();
        let confined = policy.is_enforced().then(|| {
            Ok::<_, Failure>(LibraryScope {
                slots: self.catalog.slots_of(self.shard_id, transaction.head())?,
                rights: &self.rights,
                policy: &policy,
                library,
                declaration: chosen.declaration(),
                users: [&request.key]
                    .into_iter()
                    .chain(&request.more_keys)
                    .map(|key| routing_key(key))
                    .collect(),
            })
        });
        let confined = confined.transpose()?;
        let scope = confined
            .as_ref()
            .map_or(&AnyKey as &dyn KeyScope, |confined| confined);
        let recorder = chosen
            .reads
            .as_ref()
            .map(|reads| ReadRecorder { scope, reads });
        let scope = recorder.as_ref().map_or(scope, |recorder| recorder);
        let handlers = CatalogHandlers {
            catalog: &self.catalog,
            scope: confined.as_ref(),
        };
        let invocation = Invocation {
            handlers: Some(&handlers),
            library: &runnable.source,
            required: &runnable.required,
            function,
            declaration: chosen.declaration(),
            key: &request.key,
            more_keys: &request.more_keys,
            arguments: match request.values.is_empty() {
                true => Arguments::Strings(&request.args),
                false => Arguments::Values(&request.values),
            },
            typed_result: request.typed_result,
            trace,
            dry_run: request.dry_run,
            patience: (thread == ThreadKind::Shared).then_some(SHARED_TIME),
        };
        let began = Instant::now();
        let permit = self.governor.begin(
            chosen.found.called(function, chosen.principal, chosen.user),
            began,
        )?;
        let mut databases = CallDatabases::new(sql);
        let outcome = self
            .runtime
            .call(invocation, transaction, scope, Some(&mut databases));
        let took = began.elapsed();
        let cpu = self.runtime.cpu_of_last_call();
        if transaction.scheduling().needs_own_thread() {
            permit.give_up(cpu, began + took);
            self.quick.record(&request.procedure, None);
            return Err(Deferral::OwnThread.into());
        }
        if transaction.is_discarded() {
            permit.give_up(cpu, began + took);
            return Ok(outcome?);
        }
        permit.end(&outcome, cpu, began + took);
        match databases.was_used() {
            true => self.quick.record_sql(&request.procedure),
            false => self.quick.record(&request.procedure, Some(took)),
        }
        self.metrics.record(
            (library, function),
            request,
            &outcome,
            took,
            transaction.write_set_bytes(),
        );
        if !request.dry_run {
            self.versions
                .record(library, runnable.source.version, outcome.is_err());
        }
        Ok(outcome?)
    }
}

impl Leak for CallRunner {
    fn leak(&mut self) {
        self.runtime.reset_after_abort();
    }
}

/// The procedure that a call runs, as found in the catalog.
struct Chosen<'r> {
    procedure: ProcedureName<'r>,
    found: Found,
    principal: Principal<'r>,
    /// Who is to blame if it is killed. For a message that is the sender, who chooses the
    /// receivers.
    user: &'r [u8],
    /// Set if a live query wants to know what the call reads.
    reads: Option<RefCell<Reads>>,
}

impl Chosen<'_> {
    fn declaration(&self) -> Option<&ProcedureDeclaration> {
        self.found.runnable.declaration(self.procedure.function)
    }
}

/// Returns whether the same call would fail again in the same way. A failed schema upgrade is
/// excluded, since that failure must reach the evaluator, which records it.
fn is_of_procedure(failure: &Failure) -> bool {
    failure.advice() == Advice::FixRequest && failure.reason != Reason::SchemaUpgradeFailed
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
