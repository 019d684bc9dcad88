//! The shards of a test, in memory. All their keys are in one store, since a call may use those of
//! any shard.

use std::collections::BTreeMap;
use std::rc::Rc;

use cirrus_kv::timers::{self, DueScan, Timer};
use cirrus_kv::MemoryShard;
use cirrus_lua::extension::{Access, CpuBudget, ExtensionState, check_budget};
use cirrus_lua::sandbox::{CallLog, Platform, Sql, VirtualMachine};
use cirrus_lua::{
    AnyKey, Arguments, CallResult, Invocation, Runtime, SqlDatabases, Step, Trace, check_trigger,
    fit_arguments,
};
use cirrus_lua_tyrant::EXTENSION;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::name::{ProcedureName, is_name};
use cirrus_proto::routing::shard_of_key;
use cirrus_proto::v1::{CallRequest, TimerId, Trigger};
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, MultiValue, Table as LuaTable, Value};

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
    databases: Option<Box<dyn SqlDatabases>>,
    /// The state of Tokyo Tyrant's functions when a test uses them directly, instead of in a call.
    own: Box<dyn ExtensionState>,
    /// Lines that the test and its calls have logged or printed.
    pub(super) output: Vec<String>,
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
        Shards {
            linker,
            settings,
            platform,
            memory: MemoryShard::starting_at(CLOCK_BEGINS_MS, settings.limits),
            runtimes: BTreeMap::new(),
            databases: settings.databases.as_ref().map(|make| make()),
            own: (EXTENSION.new_state)(),
            output: Vec::new(),
        }
    }

    /// Advances the clock, and returns the new time. On the way, runs each timer and message at its
    /// time, while the test has CPU time.
    pub(super) fn advance(&mut self, by_ms: u64, budget: &CpuBudget) -> Result<u64, Failure> {
        let until_ms = self.memory.head.clock_ms.saturating_add(by_ms);
        while (1..=until_ms).contains(&self.memory.head.next_timer_ms) {
            self.set_clock(self.memory.head.next_timer_ms);
            let due = self.memory.try_run(|transaction| {
                DueScan::begin(transaction.head()).map_or(Ok(Vec::new()), |mut scan| {
                    scan.next(transaction, usize::MAX, &Default::default())
                })
            })?;
            for (id, _) in due {
                if check_budget(budget).is_err() {
                    return Err(Failure::new(
                        Reason::CallTimeout,
                        "timers and messages keep falling due",
                    ));
                }
                self.run_timer(&id)?;
            }
            self.memory.try_run(timers::advance)?;
        }
        self.set_clock(until_ms);
        Ok(until_ms)
    }

    fn set_clock(&mut self, now_ms: u64) {
        self.memory.advance_to(now_ms);
        self.platform.set_now_ms(self.memory.head.clock_ms);
    }

    /// Makes one attempt. As in a cluster, a handler that fails is tried again later.
    fn run_timer(&mut self, id: &TimerId) -> Result<(), Failure> {
        let Some(timer) = self.memory.try_run(|transaction| Timer::due(transaction, id))? else {
            return Ok(());
        };
        let Err(failure) = self.call_for(&timer.call()?, Some(&timer)).outcome else {
            return Ok(());
        };
        if self.output.len() < OUTPUT_LINES_MAX {
            self.output.push(format!(
                "{}: attempt {} failed: {failure}",
                timer.stored.procedure,
                timer.stored.attempts + 1
            ));
        }
        self.memory
            .run(|transaction| timer.fail(transaction, failure));
        Ok(())
    }

    /// Runs an API function that a test uses directly, instead of in a call. It can access all
    /// shards. Like [`Access::enter`], but the changes are committed immediately.
    pub(super) fn operate(
        &mut self,
        lua: &Lua,
        arguments: MultiValue,
        machine: &VirtualMachine,
        (file, environment): (&str, &LuaTable),
    ) -> mlua::Result<(Value, Value, Value)> {
        let trace = Trace::begin();
        let mut transaction = self.memory.begin();
        let everywhere = |_: &[u8]| Ok(());
        let state = &mut *self.own;
        let log = CallLog::new((file, 0), "test", None, false);
        let mut access = Access::new(
            &mut transaction,
            &everywhere,
            machine.budget(),
            log,
            Some(&trace),
            &EXTENSION,
            state,
        );
        access.platform = self.platform.clone();
        access.environment = Some(environment.clone());
        if let Some(databases) = self.databases.as_deref_mut() {
            access.sql = Some(Sql {
                databases,
                context: machine.context(),
                key: None,
                others_wait: false,
            });
        }
        let answer = access.enter(lua, arguments);
        if matches!(&answer, Ok((Value::Nil, ..))) {
            let (effects, head) = transaction.finish();
            self.memory.apply(effects, head);
            self.own.settle(true);
            self.keep_lines("", &trace.into_steps());
        } else {
            self.own.settle(false);
        }
        answer
    }

    /// Runs a call as a server does.
    pub(super) fn call(&mut self, request: &CallRequest) -> CallReport {
        self.call_for(request, None)
    }

    /// Runs a client's call, or that of a timer or a message.
    fn call_for(&mut self, request: &CallRequest, timer: Option<&Timer>) -> CallReport {
        let shard_id = shard_of_key(
            timer.map_or(&request.key, |timer| &timer.id.user),
            self.settings.shard_count,
        );
        let platform = &self.platform;
        let limits = self.settings.limits;
        let runtime = self
            .runtimes
            .entry(shard_id)
            .or_insert_with(|| Runtime::on_platform(platform.clone(), limits, &EXTENSION, 0));
        let ready = runtime.warm_up().and_then(|()| self.chosen(request));
        // Begin the trace only now: a server also creates the virtual machine before a call
        // arrives, so this does not count towards the call's time.
        let trace = Trace::begin();
        let outcome = ready.and_then(|(linked, function)| {
            self.run((request, timer), &linked, function, shard_id, &trace)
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

    /// Returns the library and the function that the call runs.
    fn chosen<'r>(&self, request: &'r CallRequest) -> Result<(Rc<Linked>, &'r str), Failure> {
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
        Ok((self.linker.find(library, version)?, function))
    }

    fn run(
        &mut self,
        (request, timer): (&CallRequest, Option<&Timer>),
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
        let declaration = linked
            .inspected
            .declarations
            .iter()
            .find(|declaration| declaration.name == function);
        check_trigger(
            &request.procedure,
            declaration,
            timer.map_or(Trigger::Unspecified, Timer::trigger),
        )?;
        let mut request = request.clone();
        let handlers = LinkedHandlers(self.linker);
        if let Some(timer) = timer {
            fit_arguments(&mut request, declaration);
            timer.remove(&mut transaction)?;
        }
        let invocation = Invocation {
            handlers: Some(&handlers),
            library: &linked.source,
            required: &linked.required,
            function,
            declaration,
            key: &request.key,
            more_keys: &request.more_keys,
            arguments: match request.typed_result {
                true => Arguments::Values(&request.values),
                false => Arguments::Strings(&request.args),
            },
            typed_result: request.typed_result,
            trace: Some(trace),
            dry_run: false,
            patience: None,
        };
        let databases = self
            .databases
            .as_mut()
            .map(|databases| &mut **databases as &mut dyn SqlDatabases);
        let outcome = runtime.call(invocation, &mut transaction, &AnyKey, databases);
        let outcome = view.check().and(outcome)?;
        let writes = transaction
            .values_written_after(before)?
            .into_iter()
            .map(|(key, value)| TestWrite {
                key,
                expires_at_ms: value.as_ref().map_or(0, |value| value.expires_at_ms),
                value: value.map(|value| value.value),
            });
        let writes = writes.collect();
        let (effects, head) = transaction.finish();
        self.memory.apply(effects, head);
        Ok((outcome.result, writes))
    }

    /// Adds to `output` the lines that were logged in these steps.
    fn keep_lines(&mut self, who: &str, steps: &[Step]) {
        let is_log = |step: &&Step| {
            matches!(&*step.operation, "print" | "log" | "_log")
                || step.operation.starts_with("log.")
        };
        for step in steps.iter().filter(is_log) {
            match self.output.len() {
                ..OUTPUT_LINES_MAX => self.output.push(format!("{who}{}", step.text)),
                OUTPUT_LINES_MAX => self.output.push("further lines dropped".to_owned()),
                _ => return,
            }
        }
    }
}
