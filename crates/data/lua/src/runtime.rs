//! Runs calls: takes a library's source, a function's name and arguments, and returns a result or a
//! failure.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_kv::Transaction;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::ProcedureDeclaration;
use cirrus_proto::{Failure, Reason};
use mlua::{Function, Value};

use crate::KeyScope;
use crate::api::Access;
use crate::api::extension::{Extension, ExtensionState};
use crate::api::sql::Sql;
use crate::api::timers::Timers;
use crate::call_log::{CallLog, LogSink};
use crate::control::CallControl;
use crate::databases::SqlDatabases;
use crate::errors::{LuaErrorKind, ScriptError, call_killed, call_memory, call_timeout, classify};
use crate::invocation::{CallOutcome, Invocation};
use crate::library::{LibrarySource, compile, is_export_name};
use crate::parameters::{Checked, check};
use crate::platform::Platform;
use crate::vm::machine::{Parameters, VirtualMachine};
use crate::vm::modules::Modules;

/// Maximum number of compiled libraries that a runtime keeps.
const LIBRARIES_KEPT: usize = 64;

/// Garbage from past calls is collected once it exceeds this size, in bytes.
const GARBAGE_BYTES: usize = 512 * 1024;

/// Maximum total size of the bytecode that a runtime keeps, in bytes.
const BYTECODE_BYTES_KEPT: usize = 32 * 1024 * 1024;

/// Runs calls, one at a time. It keeps the recently compiled libraries, and a Luau virtual machine,
/// which it creates for the first call and replaces whenever a call is killed.
pub struct Runtime {
    limits: Limits,
    control: Arc<CallControl>,
    platform: Platform,
    log: Option<Arc<dyn LogSink>>,
    machine: Option<VirtualMachine>,
    /// CPU time of the last call, however it ended.
    cpu: Duration,
    /// Memory that the last call allocated on the heap, even if it failed, in bytes.
    memory_bytes: usize,
    /// The heap's size after the last garbage collection, in bytes.
    idle_bytes: usize,
    /// The compiled libraries, the most recently used first.
    libraries: Vec<Compiled>,
    extension: &'static Extension,
    /// What the extension keeps between calls.
    state: Box<dyn ExtensionState>,
}

/// Checks at compile time that a runtime can move between threads, since a shard's calls do not all
/// run on the same thread.
const _: () = {
    const fn can_be_sent<T: Send>() {}
    can_be_sent::<Runtime>();
};

struct Compiled {
    name: String,
    version: u64,
    bytecode: Vec<u8>,
    /// The source's top level as a function, if it is loaded into the current virtual machine.
    main: Option<Function>,
}

impl Compiled {
    fn is(&self, library: &LibrarySource) -> bool {
        self.version == library.version && self.name == library.name
    }
}

impl Runtime {
    /// Creates a runtime without libraries. Its virtual machine is created on the first call.
    ///
    /// Its calls are numbered from `sequence` + 1.
    pub fn new(limits: Limits, extension: &'static Extension, sequence: u64) -> Self {
        Runtime::on_platform(Platform::default(), limits, extension, sequence)
    }

    /// Creates a runtime that takes its time and randomness from `platform`.
    pub fn on_platform(
        platform: Platform,
        limits: Limits,
        extension: &'static Extension,
        sequence: u64,
    ) -> Self {
        Runtime {
            limits,
            control: Arc::new(CallControl::new(sequence)),
            platform,
            log: None,
            machine: None,
            cpu: Duration::ZERO,
            memory_bytes: 0,
            idle_bytes: 0,
            libraries: Vec::new(),
            extension,
            state: (extension.new_state)(),
        }
    }

    /// Creates the virtual machine in advance, so that the first call takes no longer than later
    /// ones.
    pub fn warm_up(&mut self) -> Result<(), Failure> {
        if self.machine.is_none() {
            let machine =
                VirtualMachine::new(self.control.killed(), self.platform.clone(), self.extension);
            let machine = self.machine.insert(machine.map_err(Failure::internal)?);
            self.idle_bytes = machine.used_bytes();
        }
        Ok(())
    }

    /// Sends the log lines of the runtime's calls to `log`, in addition to the node's own log.
    #[must_use]
    pub fn with_log(self, log: Arc<dyn LogSink>) -> Self {
        Runtime {
            log: Some(log),
            ..self
        }
    }

    /// Returns the handle with which other threads can watch and kill the running call.
    pub fn control(&self) -> Arc<CallControl> {
        self.control.clone()
    }

    /// Returns the CPU time that the last call used, even if it failed, measured like
    /// [`CallOutcome::cpu`].
    pub fn cpu_of_last_call(&self) -> Duration {
        self.cpu
    }

    /// Returns the [`CallOutcome::memory_bytes`] of the last call, even if it failed.
    pub fn memory_of_last_call(&self) -> usize {
        self.memory_bytes
    }

    /// Calls the function with the keys and arguments in a new environment, and enforces its
    /// declaration. The function's writes go to `transaction`, either directly or through
    /// `databases`. A read-only function cannot write.
    ///
    /// If this fails, `transaction` may hold some of the call's writes: discard it, so that the
    /// call has no effect.
    ///
    /// Fails with [`Reason::InvalidField`] if the declaration does not allow the arguments, and
    /// with [`Reason::LibraryInvalid`] if [`inspect`](crate::inspect) would refuse the source. If
    /// an operation on a key or a database fails and the script does not catch the error, the call
    /// fails with the operation's reason. The other reasons are [`Reason::FunctionNotFound`],
    /// [`Reason::ProcedureFailed`] (the message begins with `library:line:`),
    /// [`Reason::ProcedureReturnedNothing`], [`Reason::CallTimeout`], [`Reason::CallKilled`],
    /// [`Reason::CallMemory`], [`Reason::ResultTooLarge`] and [`Reason::ReadOnly`].
    pub fn call(
        &mut self,
        invocation: Invocation<'_>,
        transaction: &mut Transaction<'_>,
        scope: &dyn KeyScope,
        databases: Option<&mut dyn SqlDatabases>,
    ) -> Result<CallOutcome, Failure> {
        let Invocation {
            library,
            function,
            declaration,
            ..
        } = invocation;
        self.cpu = Duration::ZERO;
        self.memory_bytes = 0;
        let checked = declaration
            .map(|declaration| {
                check(
                    declaration,
                    1 + invocation.more_keys.len(),
                    invocation.arguments,
                )
            })
            .transpose()?;
        let arguments = checked
            .as_ref()
            .map_or(invocation.arguments, Checked::arguments);
        let invocation = Invocation {
            arguments,
            ..invocation
        };
        transaction.set_read_only(declaration.is_some_and(|declaration| declaration.read_only));
        // A script may be hostile, and might find a bug in the virtual machine. A panic there must
        // end only the call, not the shard.
        self.control.begin(&invocation);
        let attempt = || self.attempt(invocation, transaction, scope, databases);
        let called = catch_unwind(AssertUnwindSafe(|| cirrus_guarded_stack::run(attempt)));
        transaction.set_read_only(false);
        let outcome = called.unwrap_or_else(|_| {
            tracing::error!(library = library.name, function, "a call panicked");
            Err(Failure::internal(format!(
                "{}.{function} hit a fault in the Lua runtime",
                library.name
            )))
        });
        let outcome = match self.control.end() {
            true => Err(call_killed(&library.name, function)),
            false => outcome,
        };
        self.state
            .settle(outcome.is_ok() && !invocation.dry_run && !transaction.is_discarded());
        self.state.end_call();
        match &outcome {
            Err(failure) if is_kill(failure.reason) => self.discard_machine(),
            _ => self.collect_garbage_if_due(),
        }
        outcome
    }

    fn attempt(
        &mut self,
        invocation: Invocation<'_>,
        transaction: &mut Transaction<'_>,
        scope: &dyn KeyScope,
        databases: Option<&mut dyn SqlDatabases>,
    ) -> Result<CallOutcome, Failure> {
        let Invocation {
            library,
            required,
            function,
            declaration,
            trace,
            ..
        } = invocation;
        let limits =
            declaration.map_or(self.limits, |declaration| lowered(self.limits, declaration));
        for library in required.iter().chain([library]) {
            self.compiled_first(library)?;
        }
        self.warm_up()?;
        let Some(machine) = &self.machine else {
            return Err(Failure::internal("the runtime has no machine"));
        };
        let libraries = &mut self.libraries;
        let budget = machine.budget();
        let sink = self.log.as_deref();
        let log = CallLog::new((&library.name, library.version), function, sink, true);
        let mut access = Access::new(
            transaction,
            scope,
            budget,
            log,
            trace,
            self.extension,
            &mut *self.state,
        );
        access.platform = self.platform.clone();
        access.memory_bytes = limits.call_memory_bytes;
        access.timers = invocation.handlers.map(|handlers| Timers {
            handlers,
            context: machine.context(),
            key: invocation.key,
        });
        if let Some(databases) = databases {
            let others_wait = invocation.patience.is_some();
            access.sql = Some(Sql {
                databases,
                context: machine.context(),
                key: Some(invocation.key),
                others_wait,
            });
        }
        machine
            .begin(&limits, invocation.patience)
            .map_err(Failure::internal)?;
        if let Some(replay) = access.transaction.replay() {
            machine.seed_with(replay.seed).map_err(Failure::internal)?;
        }
        let result = (|| {
            let mut modules = Modules::default();
            for library in required {
                let defined = machine.define_pinned(
                    library,
                    loaded(libraries, library, machine)?,
                    &modules,
                )?;
                modules.insert(library, defined.exports);
            }
            let defined =
                machine.define_pinned(library, loaded(libraries, library, machine)?, &modules)?;
            let Some(function) = exported(&defined.exports, function)? else {
                return Err(function_not_found(&library.name, function).into());
            };
            let Invocation {
                key,
                more_keys,
                arguments,
                typed_result,
                ..
            } = invocation;
            let parameters = Parameters {
                key,
                more_keys,
                arguments,
            };
            let result_bytes_max = limits.call_reply_bytes;
            machine.call(
                &function,
                &defined.environment,
                parameters,
                &mut access,
                typed_result,
                result_bytes_max,
            )
        })();
        let cpu = budget.used();
        let memory_bytes = machine.taken_bytes();
        self.cpu = cpu;
        self.memory_bytes = memory_bytes;
        let was_killed = self.control.killed().load(Ordering::Relaxed);
        // Asked once. If its patience ended between two readings of the clock, a quick call would
        // time out instead of moving.
        let is_exhausted = budget.is_exhausted();
        // If a call was stopped because other tasks must not wait for it or for the disk, or if its
        // run is discarded, it will run again and log the same lines, so do not write them now.
        let moves = invocation.patience.is_some() && (is_exhausted || access.fault.is_some());
        if moves && !was_killed {
            access.transaction.scheduling().request_own_thread();
        }
        if was_killed || !(moves || access.transaction.is_discarded()) {
            access.log.release();
        }
        if is_exhausted {
            return Err(call_timeout(
                &library.name,
                function,
                Duration::from_millis(limits.call_cpu_ms),
            ));
        }
        if let Some(fault) = access.fault {
            return Err(fault);
        }
        match result {
            Ok(result) => Ok(CallOutcome {
                result,
                cpu,
                memory_bytes,
            }),
            Err(ScriptError::Failure(failure)) => Err(failure
                .with("library", &library.name)
                .with("function", function)),
            Err(ScriptError::Lua(error)) => match classify(&error, &library.name) {
                LuaErrorKind::OutOfMemory => Err(call_memory(
                    &library.name,
                    function,
                    limits.call_memory_bytes,
                )),
                LuaErrorKind::Raised { message, line } => {
                    let failure = call_failed(&library.name, message, line, access.raised);
                    Err(failure
                        .with("library", &library.name)
                        .with("function", function))
                }
            },
        }
    }

    /// Whether all these libraries are already compiled and loaded. If not, a call may exceed its
    /// [`Invocation::patience`], which does not limit compiling and loading.
    pub fn has_loaded<'a>(&self, libraries: impl IntoIterator<Item = &'a LibrarySource>) -> bool {
        let is_loaded = |library| {
            self.libraries
                .iter()
                .any(|kept| kept.is(library) && kept.main.is_some())
        };
        libraries.into_iter().all(is_loaded)
    }

    /// Compiles the library if necessary, and moves it to `libraries[0]`.
    fn compiled_first(&mut self, library: &LibrarySource) -> Result<(), Failure> {
        if let Some(place) = self.libraries.iter().position(|kept| kept.is(library)) {
            self.libraries[..=place].rotate_right(1);
            return Ok(());
        }
        let bytecode = compile(&library.name, &library.source)?;
        let compiled = Compiled {
            name: library.name.clone(),
            version: library.version,
            bytecode,
            main: None,
        };
        self.libraries.insert(0, compiled);
        self.libraries.truncate(LIBRARIES_KEPT);
        let mut bytes = 0;
        let kept = self.libraries.iter().take_while(|kept| {
            bytes += kept.bytecode.len();
            bytes <= BYTECODE_BYTES_KEPT
        });
        let kept = kept.count().max(1);
        self.libraries.truncate(kept);
        Ok(())
    }

    /// Collects the garbage of past calls once there is a lot of it. Luau's own collector only runs
    /// during calls that allocate a lot of memory themselves.
    fn collect_garbage_if_due(&mut self) {
        let Some(machine) = &self.machine else { return };
        let limit = self.limits.call_memory_bytes;
        if !machine.is_collecting()
            && machine.used_bytes() <= self.idle_bytes + GARBAGE_BYTES.min(limit / 4)
        {
            return;
        }
        let collected = machine.collect_garbage();
        self.idle_bytes = machine.used_bytes();
        if collected.is_err() || self.idle_bytes > limit {
            self.discard_machine();
        }
    }

    /// Ends a call that [`cirrus_guarded_stack::supervise`] has aborted. Leaks all that the call
    /// may have left half changed.
    pub fn reset_after_abort(&mut self) {
        std::mem::forget(self.machine.take());
        std::mem::forget(std::mem::take(&mut self.libraries));
        std::mem::forget(std::mem::replace(
            &mut self.state,
            (self.extension.new_state)(),
        ));
        self.control.end();
    }

    fn discard_machine(&mut self) {
        for library in &mut self.libraries {
            library.main = None;
        }
        self.machine = None;
    }
}

/// Returns the limits for a function, whose declaration may lower them.
fn lowered(limits: Limits, declaration: &ProcedureDeclaration) -> Limits {
    let lower = |limit: usize, declared: u64| match usize::try_from(declared) {
        Ok(declared) if declared != 0 => limit.min(declared),
        _ => limit,
    };
    Limits {
        call_cpu_ms: if declaration.cpu_ms == 0 {
            limits.call_cpu_ms
        } else {
            limits.call_cpu_ms.min(declaration.cpu_ms)
        },
        call_memory_bytes: lower(limits.call_memory_bytes, declaration.memory_bytes),
        call_reply_bytes: lower(limits.call_reply_bytes, declaration.result_bytes),
        ..limits
    }
}

/// Returns a library's main function. Loads it into the current virtual machine if necessary.
fn loaded<'a>(
    libraries: &'a mut [Compiled],
    library: &LibrarySource,
    machine: &VirtualMachine,
) -> Result<&'a Function, ScriptError> {
    let Some(compiled) = libraries.iter_mut().find(|kept| kept.is(library)) else {
        let problem = format!(
            "{} and what it requires are too large to be kept compiled",
            library.name
        );
        return Err(Failure::internal(problem).into());
    };
    match &mut compiled.main {
        Some(main) => Ok(main),
        none => Ok(none.insert(machine.load(&library.name, &compiled.bytecode)?)),
    }
}

/// Whether a call that failed for this reason may leave its virtual machine in a state that is
/// unfit for the next call: with a full heap, or interrupted at any point.
fn is_kill(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::CallTimeout | Reason::CallKilled | Reason::CallMemory | Reason::Internal
    )
}

/// Creates the failure of a call that ended with an uncaught error. If an operation on a key or a
/// database raised the error, the call fails with that operation's reason, and the message names
/// the script's line.
fn call_failed(
    library: &str,
    message: String,
    line: Option<u32>,
    raised: Option<(String, Failure)>,
) -> Failure {
    let failure = match (raised, line) {
        (Some((text, failure)), Some(line))
            if message.ends_with(&text) && failure.reason != Reason::ProcedureFailed =>
        {
            Failure {
                message: format!("{library}:{line}: {}", failure.message),
                ..failure
            }
        }
        (Some((text, failure)), _) if message.ends_with(&text) => failure,
        _ => Failure::new(Reason::ProcedureFailed, message),
    };
    match line {
        Some(line) => failure.with("line", line),
        None => failure,
    }
}

/// Returns the exported function with this name, if there is one. Fields that the table only
/// inherits through a metatable are not exports.
fn exported(exports: &mlua::Table, function: &str) -> mlua::Result<Option<Function>> {
    if !is_export_name(function) {
        return Ok(None);
    }
    match exports.raw_get::<Value>(function)? {
        Value::Function(function) => Ok(Some(function)),
        _ => Ok(None),
    }
}

fn function_not_found(library: &str, function: &str) -> Failure {
    let name: String = function.chars().take(64).collect();
    Failure::new(
        Reason::FunctionNotFound,
        format!("library {library} exports no function {name:?}"),
    )
}
