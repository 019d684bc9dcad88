//! The shards of a test, in memory. All their keys are in one store, since a call may use those of
//! any shard.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use cirrus_kv::timers::Timer;
use cirrus_kv::{MemoryShard, Savepoint, Transaction, users};
use cirrus_lua::extension::{Access, CpuBudget, Passed, check_budget};
use cirrus_lua::sandbox::{ActiveExtensions, CallLog, Outcome, Platform, Sql, VirtualMachine};
use cirrus_lua::{
    AnyKey, Arguments, CallResult, Invocation, KeyScope, Runtime, SqlDatabases, SqlStore, Step,
    Trace, check_trigger, fit_arguments,
};
use cirrus_lua_extensions::EXTENSIONS;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Caller, Command, TagIndexState};
use cirrus_proto::name::{ProcedureName, is_name};
use cirrus_proto::routing::shard_of_key;
use cirrus_proto::v1::{CallRequest, TimerId, Trigger};
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_timer_engine::{self as timers, DueScan, Holds};
use mlua::{Lua, Table as LuaTable, Value};

use super::TestSettings;
use super::handlers::LinkedHandlers;
use super::remote_reads::RemoteReads;
use super::report::TestWrite;
use crate::sources::{Linked, Linker};

/// The time at which a test's clock begins: 2026-01-01T00:00:00Z, in Unix milliseconds.
pub(super) const CLOCK_BEGINS_MS: u64 = 1_767_225_600_000;

/// Maximum number of log lines to keep for each test.
const OUTPUT_LINES_MAX: usize = 1000;

/// The shards, and the runtimes that run their calls.
pub(super) struct Shards<'a> {
    linker: &'a Linker<'a>,
    settings: &'a TestSettings,
    platform: Platform,
    /// The keys, the clock and the latest version number. All shards share them, so versions are
    /// unique across all keys.
    memory: MemoryShard,
    runtimes: BTreeMap<u32, Runtime>,
    /// The databases of all shards.
    databases: Option<Box<dyn SqlStore>>,
    /// The state of Tokyo Tyrant's functions when a test uses them directly, instead of in a call.
    extensions: ActiveExtensions,
    /// Who sends the test's next calls.
    pub(super) caller: Caller,
    /// Lines that the test and its calls have logged or printed.
    pub(super) output: Vec<String>,
    /// The first failure of a handler while the clock advances.
    handler_failure: Option<Failure>,
}

/// The outcome of a call.
pub(super) struct CallReport {
    pub(super) outcome: Result<CallResult, Failure>,
    pub(super) steps: Vec<Step>,
    pub(super) writes: Vec<TestWrite>,
}

impl<'a> Shards<'a> {
    pub(super) fn new(
        linker: &'a Linker<'a>,
        settings: &'a TestSettings,
        platform: Platform,
    ) -> Self {
        let mut memory = MemoryShard::starting_at(CLOCK_BEGINS_MS, settings.limits);
        memory.head.tag_index = TagIndexState::Complete;
        Shards {
            linker,
            settings,
            platform,
            memory,
            runtimes: BTreeMap::new(),
            databases: settings.databases.as_ref().map(|make| make()),
            extensions: ActiveExtensions::new(EXTENSIONS),
            caller: Caller::default(),
            output: Vec::new(),
            handler_failure: None,
        }
    }

    /// Advances the clock, and returns the new time. On the way, runs each timer and message at its
    /// time, while the test has CPU time.
    ///
    /// If handlers fail, returns the first failure, but only once the whole time has passed. A test
    /// that expects the failure thus knows the time, and can check the retries.
    pub(super) fn advance(&mut self, by_ms: u64, budget: &CpuBudget) -> Result<u64, Failure> {
        let until_ms = self.memory.head.clock_ms.saturating_add(by_ms);
        loop {
            // 0 means that there is no timer or message.
            let next_timer_ms = self.memory.head.next_timer_ms;
            if next_timer_ms == 0 || next_timer_ms > until_ms {
                break;
            }
            self.set_clock(next_timer_ms);
            self.run_due_timers(budget)?;
        }

        self.set_clock(until_ms);
        match self.handler_failure.take() {
            Some(failure) => Err(failure),
            None => Ok(until_ms),
        }
    }

    /// Runs the timers and messages that are due now, and finds out when the next one is.
    fn run_due_timers(&mut self, budget: &CpuBudget) -> Result<(), Failure> {
        // A test has no operator who could pause anything.
        let holds = Arc::new(Holds::default());
        let due_timers = self.memory.try_run(|transaction| {
            let Some(mut scan) = DueScan::begin(transaction.head(), &holds) else {
                return Ok(Vec::new());
            };
            let skipped_users = BTreeSet::new();
            scan.next(transaction, usize::MAX, &skipped_users)
        })?;

        for (id, _) in due_timers {
            if check_budget(budget).is_err() {
                return Err(Failure::new(
                    Reason::CallTimeout,
                    "the test ran out of CPU time while running timers and messages; check for \
                     handlers that trigger each other endlessly",
                ));
            }
            self.run_timer(&id)?;
        }
        self.memory
            .try_run(|transaction| timers::advance(transaction, &holds))?;
        Ok(())
    }

    fn set_clock(&mut self, now_ms: u64) {
        self.memory.advance_to(now_ms);
        self.platform.set_now_ms(self.memory.head.clock_ms);
    }

    /// Calls a timer's handler once, if the timer is still due. As in a cluster, a handler that
    /// fails is tried again later.
    fn run_timer(&mut self, id: &TimerId) -> Result<(), Failure> {
        let Some(timer) = self
            .memory
            .try_run(|transaction| Timer::due(transaction, id))?
        else {
            return Ok(());
        };
        if timers::is_deletion_request(&timer) {
            self.memory
                .try_run(|transaction| users::delete_step(&id.user, transaction))?;
            return Ok(());
        }
        let Err(failure) = self.call(&timer.call()?, Some(&timer)).outcome else {
            return Ok(());
        };

        if self.output.len() < OUTPUT_LINES_MAX {
            self.output.push(format!(
                "{}: attempt {} failed: {failure}",
                timer.stored.procedure,
                timer.stored.attempts + 1
            ));
        }
        if self.handler_failure.is_none() {
            self.handler_failure = Some(handler_failure(&timer, &failure));
        }
        self.memory
            .run(|transaction| timers::fail(timer, transaction, failure));
        Ok(())
    }

    /// Runs an API function that a test uses directly, instead of in a call. It can access all
    /// shards. Like [`Access::enter`], but the changes are committed immediately.
    pub(super) fn operate(
        &mut self,
        lua: &Lua,
        arguments: Passed,
        machine: &VirtualMachine,
        file: &str,
        environment: &LuaTable,
    ) -> Outcome {
        let trace = Trace::begin();
        let mut transaction = self.memory.begin();
        transaction.set_seed(self.platform.simulated_seed());
        let allow_any_key = |_: &[u8]| Ok(());
        // A test file has no version, and its lines reach the report through the trace.
        let log = CallLog::new((file, 0), "test", None, false);
        let mut databases = self.databases.as_mut().map(|store| store.begin_call());
        let mut access = Access::new(
            &mut transaction,
            &allow_any_key,
            machine.budget(),
            log,
            Some(&trace),
            &mut self.extensions,
        );
        access.platform = self.platform.clone();
        access.set_environment(environment.clone());
        if let Some(databases) = databases.as_deref_mut() {
            access.sql = Some(Sql {
                databases,
                context: machine.context(),
                key: None,
                others_wait: false,
            });
        }

        // The first value of an answer is the error to raise.
        let answer = access.enter(lua, arguments);
        drop(databases);
        let has_succeeded = matches!(&answer, Ok((Value::Nil, ..)));
        if !has_succeeded {
            return answer;
        }

        let (effects, head) = transaction.finish();
        self.memory.apply(effects, head);
        self.keep_lines("", &trace.into_steps());
        answer
    }

    /// Runs a client's call, or that of a timer or a message, as a server does.
    pub(super) fn call(&mut self, request: &CallRequest, timer: Option<&Timer>) -> CallReport {
        let home_key = timer.map_or(&request.key, |timer| &timer.id.user);
        let shard_id = shard_of_key(home_key, self.settings.shard_count);
        let platform = &self.platform;
        let limits = self.settings.limits;
        let runtime = self
            .runtimes
            .entry(shard_id)
            .or_insert_with(|| Runtime::on_platform(platform.clone(), limits, EXTENSIONS, 0));
        let procedure = runtime
            .warm_up()
            .and_then(|()| self.find_procedure(request));

        // Begin the trace only now: a server also creates the virtual machine before a call
        // arrives, so this does not count towards the call's time.
        let trace = Trace::begin();
        let outcome = procedure.and_then(|(linked, function)| {
            self.run(request, timer, &linked, function, shard_id, &trace)
        });
        let steps = trace.into_steps();
        self.keep_lines(&format!("{}: ", request.procedure), &steps);

        match outcome {
            Ok((result, writes)) => CallReport {
                outcome: Ok(result),
                steps,
                writes,
            },
            Err(failure) => CallReport {
                outcome: Err(failure),
                steps,
                writes: Vec::new(),
            },
        }
    }

    /// Validates a call, and returns the library and the name of the function that it runs.
    fn find_procedure<'r>(
        &self,
        request: &'r CallRequest,
    ) -> Result<(Rc<Linked>, &'r str), Failure> {
        cirrus_kv::validate(
            &Command::own(Kind::Call(request.clone())),
            &self.settings.limits,
        )?;
        let ProcedureName {
            library,
            version,
            function,
        } = ProcedureName::parse(&request.procedure)?;
        // Libraries are files, so an invalid name must not be used as a path.
        if !is_name(library) {
            return Err(ProcedureName::malformed(&request.procedure));
        }
        let linked = self.linker.find(library, version)?;
        linked.check_callable(function)?;
        Ok((linked, function))
    }

    /// Runs a function of a library in a transaction, which is committed if the function succeeds.
    fn run(
        &mut self,
        request: &CallRequest,
        timer: Option<&Timer>,
        linked: &Linked,
        function: &str,
        shard_id: u32,
        trace: &Trace,
    ) -> Result<(CallResult, Vec<TestWrite>), Failure> {
        let view = RemoteReads::new(&self.memory.view, &request.key, self.settings);
        let mut transaction = self.memory.begin_over(&view);
        let before = transaction.savepoint();
        let Some(runtime) = self.runtimes.get_mut(&shard_id) else {
            return Err(Failure::internal(format!(
                "shard {shard_id} has no runtime"
            )));
        };

        let declaration = linked.declaration(function);
        let trigger = timer.map_or(Trigger::Unspecified, Timer::trigger);
        check_trigger(&request.procedure, declaration, trigger)?;

        let mut request = request.clone();
        if let Some(timer) = timer {
            fit_arguments(&mut request, declaration);
            timer.begin_attempt(&mut transaction)?;
        }

        let arguments = if request.typed_result {
            Arguments::Values(&request.values)
        } else {
            Arguments::Strings(&request.args)
        };
        let principal = match timer {
            Some(_) => Principal::Cluster,
            None => Principal::Client(&self.caller),
        };
        let scope = match &self.settings.roles {
            Some(roles) => {
                Some(roles.admit(principal, &request, &linked.source.name, declaration)?)
            }
            None => None,
        };
        let key_scope: &dyn KeyScope = match &scope {
            Some(scope) => &**scope,
            None => &AnyKey,
        };
        let handlers = LinkedHandlers {
            linker: self.linker,
            scope: scope.as_deref(),
        };

        let invocation = Invocation {
            principal,
            handlers: Some(&handlers),
            library: &linked.source,
            required: &linked.required,
            function,
            declaration,
            key: &request.key,
            more_keys: &request.more_keys,
            arguments,
            typed_result: request.typed_result,
            strict_returns: timer.is_none(),
            trace: Some(trace),
            patience: None,
        };
        let mut call_databases = self.databases.as_mut().map(|store| store.begin_call());
        let databases = call_databases
            .as_mut()
            .map(|databases| &mut **databases as &mut dyn SqlDatabases);
        let outcome = runtime.call(invocation, &mut transaction, key_scope, databases);
        drop(call_databases);

        // Too many reads from other shards take precedence over the call's own failure.
        view.check()?;
        let result = outcome?.result;

        let writes = writes_after(&transaction, before)?;
        let (effects, head) = transaction.finish();
        self.memory.apply(effects, head);
        Ok((result, writes))
    }

    /// Adds to `output` the lines that were logged in these steps, each after `prefix`.
    fn keep_lines(&mut self, prefix: &str, steps: &[Step]) {
        for step in steps.iter().filter(|step| writes_line(step)) {
            match self.output.len() {
                ..OUTPUT_LINES_MAX => self.output.push(format!("{prefix}{}", step.text)),
                OUTPUT_LINES_MAX => self.output.push("further lines dropped".to_owned()),
                _ => return,
            }
        }
    }
}

/// Adds the handler's name to its failure, since the test has not called the handler itself.
fn handler_failure(timer: &Timer, failure: &Failure) -> Failure {
    let message = format!(
        "the handler {} failed: {} (if the test intends that, use \
         expect.error(reason, advance, ms))",
        timer.stored.procedure, failure.message
    );
    Failure {
        message,
        ..failure.clone()
    }
}

/// Whether a step has logged or printed a line.
fn writes_line(step: &Step) -> bool {
    let operation = step.operation.as_str();
    matches!(operation, "print" | "log" | "_log") || operation.starts_with("log.")
}

/// Returns the keys that were written or removed after the savepoint, with their new values.
fn writes_after(
    transaction: &Transaction<'_>,
    savepoint: Savepoint,
) -> Result<Vec<TestWrite>, Failure> {
    let mut writes = Vec::new();
    for (key, stored) in transaction.values_written_after(savepoint)? {
        writes.push(TestWrite {
            key,
            expires_at_ms: stored.as_ref().map_or(0, |stored| stored.expires_at_ms),
            value: stored.map(|stored| stored.value),
        });
    }
    Ok(writes)
}
