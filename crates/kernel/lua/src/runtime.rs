//! Runs calls: takes a library's source, a function's name and arguments, and returns a result or a
//! failure.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cirrus_kv::{Deferral, Transaction};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::ProcedureDeclaration;
use cirrus_proto::{Failure, Reason};
use mlua::Function;

use crate::KeyScope;
use crate::api::caller::Identity;
use crate::api::extension::{ActiveExtensions, Extensions};
use crate::api::sql::Sql;
use crate::api::{Access, RaisedFailure};
use crate::call_log::{CallLog, LogSink};
use crate::control::CallControl;
use crate::databases::SqlDatabases;
use crate::declarations::function_not_found;
use crate::errors::{LuaErrorKind, ScriptError, call_killed, call_memory, call_timeout, classify};
use crate::handlers::HandlerAccess;
use crate::instance::{Export, Instance, Loaded, Sharing};
use crate::invocation::{Arguments, CallOutcome, CallResult, Invocation};
use crate::library::{LibrarySource, compile};
use crate::parameters::check;
use crate::platform::Platform;
use crate::result_type::convert_declared_lists;
use crate::stack::{Frame, take_stack};
use crate::values::from_lua;
use crate::vm::machine::{Parameters, VirtualMachine};
use crate::vm::value_stack::Results;

/// Maximum number of compiled libraries that a runtime keeps.
const CACHED_LIBRARIES_MAX: usize = 64;

/// Garbage from past calls is collected once it exceeds this size, in bytes, and half the size of
/// the rest of the heap.
const GARBAGE_BYTES: usize = 512 * 1024;

/// Maximum total size of the bytecode that a runtime keeps, in bytes.
const CACHED_BYTECODE_BYTES_MAX: usize = 32 * 1024 * 1024;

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
    /// Where the last call has failed.
    stack: Vec<Frame>,
    /// The heap's size after the last garbage collection, in bytes.
    idle_bytes: usize,
    /// The compiled libraries, the most recently used first.
    libraries: Vec<Compiled>,
    extensions: ActiveExtensions,
}

/// Checks at compile time that a runtime can move between threads, since a shard's calls do not all
/// run on the same thread.
const _: () = {
    const fn can_be_sent<T: Send>() {}
    can_be_sent::<Runtime>();
};

/// A library's version in the runtime's cache.
struct Compiled {
    name: String,
    version: u64,
    bytecode: Vec<u8>,
    /// The source's top level as a function, if it is loaded into the current virtual machine.
    main: Option<Function>,
    /// The same for each of its modules. They are loaded together with it.
    module_bytecodes: Vec<Vec<u8>>,
    module_mains: Vec<Function>,
    /// What its calls share in that machine.
    sharing: Sharing,
}

impl Compiled {
    fn is(&self, library: &LibrarySource) -> bool {
        self.version == library.version && self.name == library.name
    }

    fn bytecode_bytes(&self) -> usize {
        let module_bytes: usize = self.module_bytecodes.iter().map(Vec::len).sum();
        self.bytecode.len() + module_bytes
    }

    /// Loads the bytecode into a virtual machine.
    fn load(&mut self, library: &LibrarySource, machine: &VirtualMachine) -> mlua::Result<()> {
        let modules = library.modules.iter().zip(&self.module_bytecodes);
        self.module_mains = modules
            .map(|(module, bytecode)| machine.load(&module.path, bytecode))
            .collect::<mlua::Result<_>>()?;
        self.main = Some(machine.load(&library.name, &self.bytecode)?);
        Ok(())
    }
}

impl Runtime {
    /// Creates a runtime without libraries. Its virtual machine is created on the first call.
    ///
    /// Its calls are numbered from `sequence` + 1.
    pub fn new(limits: Limits, extensions: Extensions, sequence: u64) -> Self {
        Runtime::on_platform(Platform::default(), limits, extensions, sequence)
    }

    /// Creates a runtime that takes its time from `platform` and, if that is simulated, the seeds
    /// of its calls.
    pub fn on_platform(
        platform: Platform,
        limits: Limits,
        extensions: Extensions,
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
            stack: Vec::new(),
            idle_bytes: 0,
            libraries: Vec::new(),
            extensions: ActiveExtensions::new(extensions),
        }
    }

    /// Creates the virtual machine in advance, so that the first call takes no longer than later
    /// ones.
    pub fn warm_up(&mut self) -> Result<(), Failure> {
        if self.machine.is_some() {
            return Ok(());
        }

        let killed = self.control.killed();
        let machine = VirtualMachine::new(killed, self.platform.clone(), self.extensions.list)
            .map_err(Failure::internal)?;
        self.idle_bytes = machine.used_bytes();
        self.machine = Some(machine);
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

    /// Returns the functions that were running when the last call failed, the innermost first.
    pub fn stack_of_last_call(&self) -> &[Frame] {
        &self.stack
    }

    /// Calls the function with the keys and arguments as if in a new environment, and enforces its
    /// declaration. The function's writes go to `transaction`, either directly or through
    /// `databases`. A read-only function cannot write.
    ///
    /// If this fails, `transaction` may hold some of the call's writes: discard it, so that the
    /// call has no effect.
    ///
    /// Fails with [`Reason::InvalidField`] if the declaration does not allow the arguments, and
    /// with [`Reason::LibraryInvalid`] if [`inspect`](crate::inspect) would refuse the source. If
    /// an operation on a key or a database fails and the script does not catch the error, the call
    /// fails with the operation's reason, unless the script's SQL is broken. The other reasons are
    /// [`Reason::FunctionNotFound`],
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
        self.cpu = Duration::ZERO;
        self.memory_bytes = 0;
        self.stack.clear();

        // The check also converts strings to the declared types of their parameters.
        let converted;
        let mut invocation = invocation;
        let mut is_read_only = false;
        if let Some(declaration) = invocation.declaration {
            let key_count = 1 + invocation.more_keys.len();
            converted = check(declaration, key_count, invocation.arguments)?;
            if let Some(values) = &converted {
                invocation.arguments = Arguments::Values(values);
            }
            is_read_only = declaration.read_only;
        }

        transaction.set_read_only(is_read_only);
        self.control.begin(&invocation);
        // A script may be hostile, and might find a bug in the virtual machine. A panic there must
        // end only the call, not the shard.
        let run = || self.run(&invocation, transaction, scope, databases);
        let caught = catch_unwind(AssertUnwindSafe(|| cirrus_guarded_stack::run(run)));
        transaction.set_read_only(false);
        // A run that needs another thread or the disk has ended with an ordinary error. A new
        // machine would cost as much as hundreds of calls.
        let will_repeat = caught.is_ok()
            && (transaction.needs_own_thread() || transaction.scheduling().needs_prefetch());
        let mut outcome = caught.unwrap_or_else(|_| Err(report_panic(&invocation)));

        // Once a kill is accepted, the call fails, even if its script has ended by itself.
        let was_killed = self.control.end();
        if was_killed {
            let library = invocation.library;
            let failure = call_killed(&library.name, invocation.function);
            outcome = Err(with_position(failure, library, &self.stack));
        }

        self.extensions.end_call();

        match &outcome {
            Err(failure) if spoils_machine(failure.reason) && !will_repeat => {
                self.discard_machine()
            }
            _ => self.collect_garbage_if_due(),
        }
        outcome
    }

    /// Like [`Self::call`], but in a virtual machine of its own, and without keeping the library.
    /// This is for a caller's own code, which could tell from a shared heap what others have read.
    #[cold]
    pub fn call_isolated(
        &mut self,
        invocation: Invocation<'_>,
        transaction: &mut Transaction<'_>,
        scope: &dyn KeyScope,
        databases: Option<&mut dyn SqlDatabases>,
    ) -> Result<CallOutcome, Failure> {
        let machine = self.machine.take();
        let libraries = std::mem::take(&mut self.libraries);
        let idle_bytes = self.idle_bytes;

        let outcome = self.call(invocation, transaction, scope, databases);

        self.libraries = libraries;
        self.machine = machine;
        self.idle_bytes = idle_bytes;
        outcome
    }

    /// Runs a call whose arguments are checked, within its limits.
    fn run(
        &mut self,
        invocation: &Invocation<'_>,
        transaction: &mut Transaction<'_>,
        scope: &dyn KeyScope,
        databases: Option<&mut dyn SqlDatabases>,
    ) -> Result<CallOutcome, Failure> {
        let library = invocation.library;
        let function = invocation.function;
        let limits = match invocation.declaration {
            Some(declaration) => declared_limits(self.limits, declaration),
            None => self.limits,
        };

        for required in invocation.required {
            self.cache_library(required)?;
        }
        self.cache_library(library)?;
        self.warm_up()?;
        let Some(machine) = &self.machine else {
            return Err(Failure::bug("the Lua runtime has no virtual machine"));
        };

        if let Some(seed) = self.platform.simulated_seed() {
            transaction.set_seed(Some(seed));
        }

        // The log holds its lines back, since this run may be repeated.
        let sink = self.log.as_deref();
        let log = CallLog::new((&library.name, library.version), function, sink, true);
        let budget = machine.budget();
        let mut access = Access::new(
            transaction,
            scope,
            budget,
            log,
            invocation.trace,
            &mut self.extensions,
        );
        access.platform = self.platform.clone();
        access.memory_bytes = limits.call_memory_bytes;
        access.identity = Some(Identity {
            principal: invocation.principal,
            context: machine.context(),
        });
        access.handlers = invocation.handlers.map(|handlers| HandlerAccess {
            handlers,
            context: machine.context(),
            key: invocation.key,
        });
        if let Some(databases) = databases {
            access.sql = Some(Sql {
                databases,
                context: machine.context(),
                key: Some(invocation.key),
                others_wait: invocation.patience.is_some(),
            });
        }

        machine
            .begin(&limits, invocation.patience)
            .map_err(Failure::internal)?;
        machine.take_inputs_from(access.transaction);
        let libraries = &mut self.libraries;
        let result = run_script(machine, libraries, invocation, &limits, &mut access);
        machine.report_time_read(access.transaction);
        self.cpu = budget.used();
        self.memory_bytes = machine.taken_bytes();

        let was_killed = self.control.killed().load(Ordering::Relaxed);
        // The budget is checked only once. If `patience` ran out between two checks, a quick call
        // would fail with a timeout instead of being repeated on its own thread.
        let is_exhausted = budget.is_exhausted();
        if let Err(ScriptError::Lua(error)) = &result {
            self.stack = take_stack(machine.lua(), Some(error));
        } else if is_exhausted {
            self.stack = take_stack(machine.lua(), None);
        }

        // With `patience`, the call shares its thread with other tasks. If it was stopped so that
        // they need not wait for it, it is repeated on its own thread.
        let others_wait = invocation.patience.is_some();
        let was_stopped = is_exhausted || access.fault.is_some();
        let must_move =
            others_wait && was_stopped && !access.transaction.scheduling().needs_prefetch();

        // A run that is repeated logs the same lines again, so only the last run writes them.
        if was_killed {
            access.log.release();
        } else if must_move {
            access.transaction.defer(Deferral::OwnThread);
        } else if !access.transaction.is_discarded() {
            access.log.release();
        }

        // An exhausted budget and a fault of the node take precedence over the script's result,
        // since the script may have caught their errors. A deferral exhausts the budget only to
        // stop the script.
        let is_deferred = access.fault.as_ref().is_some_and(Failure::is_deferred);
        if is_exhausted && !is_deferred {
            let cpu_limit = Duration::from_millis(limits.call_cpu_ms);
            let failure = call_timeout(&library.name, function, cpu_limit);
            return Err(with_position(failure, library, &self.stack));
        }
        if let Some(fault) = access.fault {
            return Err(fault);
        }
        match result {
            Ok(returned) => Ok(CallOutcome {
                result: returned.result,
                ran_top_level: returned.ran_top_level,
                cpu: self.cpu,
                memory_bytes: self.memory_bytes,
            }),
            Err(error) => Err(script_failure(
                error,
                invocation,
                &limits,
                access.raised,
                &self.stack,
            )),
        }
    }

    /// Whether the runtime has all that it needs for a call to this function. If not, the call may
    /// exceed its [`Invocation::patience`], which does not limit compiling, loading and analysing.
    pub fn is_ready_for(
        &self,
        library: &LibrarySource,
        required: &[LibrarySource],
        function: &str,
    ) -> bool {
        let find_loaded = |library: &LibrarySource| {
            self.libraries
                .iter()
                .find(|compiled| compiled.is(library) && compiled.main.is_some())
        };

        let has_required = required
            .iter()
            .all(|library| find_loaded(library).is_some());
        has_required
            && find_loaded(library).is_some_and(|compiled| compiled.sharing.is_classified(function))
    }

    /// Compiles the library if necessary, and makes it the most recently used one.
    fn cache_library(&mut self, library: &LibrarySource) -> Result<(), Failure> {
        let cached = self
            .libraries
            .iter()
            .position(|compiled| compiled.is(library));
        if let Some(position) = cached {
            self.libraries[..=position].rotate_right(1);
            return Ok(());
        }

        let bytecode = compile(&library.name, &library.source)?;
        let mut module_bytecodes = Vec::new();
        for module in &library.modules {
            module_bytecodes.push(compile(&module.path, &module.source)?);
        }
        let compiled = Compiled {
            name: library.name.clone(),
            version: library.version,
            bytecode,
            main: None,
            module_bytecodes,
            module_mains: Vec::new(),
            sharing: Sharing::default(),
        };
        self.libraries.insert(0, compiled);
        self.evict_libraries();
        Ok(())
    }

    /// Drops the least recently used libraries that exceed the cache's limits.
    fn evict_libraries(&mut self) {
        self.libraries.truncate(CACHED_LIBRARIES_MAX);

        let mut total_bytes = 0;
        let mut fitting = 0;
        for compiled in &self.libraries {
            total_bytes += compiled.bytecode_bytes();
            if total_bytes > CACHED_BYTECODE_BYTES_MAX {
                break;
            }
            fitting += 1;
        }

        // The first library is about to run, so it stays, however large it is.
        self.libraries.truncate(fitting.max(1));
    }

    /// Collects the garbage of past calls once there is a lot of it. Luau's own collector only runs
    /// during calls that allocate a lot of memory themselves.
    fn collect_garbage_if_due(&mut self) {
        let Some(machine) = &self.machine else {
            return;
        };

        let call_bytes_max = self.limits.call_memory_bytes;
        // A collection visits all loaded libraries. The larger they are, the more calls share it.
        let garbage_bytes_max = GARBAGE_BYTES
            .max(self.idle_bytes / 2)
            .min(call_bytes_max / 4);
        // If the call has started the collector, a full collection stops it again.
        let must_collect =
            machine.is_collecting() || machine.used_bytes() > self.idle_bytes + garbage_bytes_max;
        if !must_collect {
            return;
        }

        let collected = machine.collect_garbage();
        self.idle_bytes = machine.used_bytes();

        // An idle machine may not hold on to more memory than a call may use.
        if collected.is_err() || self.idle_bytes > call_bytes_max {
            self.discard_machine();
        }
    }

    /// Makes the runtime usable again after [`cirrus_guarded_stack::supervise`] has aborted a call.
    /// The virtual machine, the libraries and the extensions' state are leaked instead of dropped,
    /// since the call may have left them half changed.
    pub fn reset_after_abort(&mut self) {
        let machine = self.machine.take();
        let libraries = std::mem::take(&mut self.libraries);
        std::mem::forget(machine);
        std::mem::forget(libraries);

        let fresh = ActiveExtensions::new(self.extensions.list);
        let state = std::mem::replace(&mut self.extensions, fresh);
        std::mem::forget(state);

        self.control.end();
    }

    /// Drops the virtual machine, and what is loaded into it. The bytecode stays in the cache.
    fn discard_machine(&mut self) {
        for library in &mut self.libraries {
            library.main = None;
            library.module_mains.clear();
            library.sharing = Sharing::default();
        }
        self.machine = None;
    }
}

/// Returns the limits for a function, whose declaration may lower them. A declared 0 means that
/// the limit stays.
fn declared_limits(mut limits: Limits, declaration: &ProcedureDeclaration) -> Limits {
    let lower = |limit: usize, declared: u64| match usize::try_from(declared) {
        Ok(declared) if declared != 0 => limit.min(declared),
        _ => limit,
    };

    if declaration.cpu_ms != 0 {
        limits.call_cpu_ms = limits.call_cpu_ms.min(declaration.cpu_ms);
    }
    limits.call_memory_bytes = lower(limits.call_memory_bytes, declaration.memory_bytes);
    limits.call_reply_bytes = lower(limits.call_reply_bytes, declaration.result_bytes);
    limits
}

/// What a script that has succeeded returns.
struct Returned {
    result: CallResult,
    ran_top_level: bool,
}

/// Runs the called function: in its library's shared instance if it may, and otherwise in a new
/// one.
fn run_script(
    machine: &VirtualMachine,
    libraries: &mut [Compiled],
    invocation: &Invocation<'_>,
    limits: &Limits,
    access: &mut Access<'_, '_>,
) -> Result<Returned, ScriptError> {
    let called = position(libraries, invocation.library)?;
    let shared = libraries[called].sharing.export(invocation.function);
    let ran_top_level = shared.is_none();
    let export = match shared.cloned() {
        Some(export) => {
            machine.charge_memory(export.instance_bytes)?;
            export
        }
        None => instantiate(machine, libraries, invocation, limits)?,
    };

    let parameters = Parameters {
        key: invocation.key,
        more_keys: invocation.more_keys,
        arguments: invocation.arguments,
    };
    let outcome = machine.call(&export, parameters, access);
    // This holds for a call that has failed, too.
    if access.has_exposed_environment {
        libraries[called]
            .sharing
            .note_unknown_code(invocation.function);
    }
    let value = only_result(outcome?, invocation)?;

    let bytes_max = limits.call_reply_bytes;
    let result = if invocation.typed_result {
        let mut typed = from_lua(machine.context(), machine.lua(), &value, bytes_max)?;
        if let Some(declaration) = invocation.declaration {
            convert_declared_lists(&mut typed, &declaration.returns);
        }
        CallResult::Value(typed)
    } else {
        CallResult::Bytes(machine.result_bytes(value, bytes_max)?)
    };
    Ok(Returned {
        result,
        ran_top_level,
    })
}

/// Returns a function's first result. Dropping the others would let `return nil, "sold out"` look
/// like a success, and `return kv.scan(prefix)` like a complete list.
fn only_result(results: Results, invocation: &Invocation<'_>) -> Result<mlua::Value, Failure> {
    let is_strict = invocation.typed_result && invocation.strict_returns;
    if is_strict && results.others.iter().any(|value| !value.is_nil()) {
        let message = format!(
            "{} returned {} values, but a procedure has one result; return a table, or keep the \
             first value with parentheses: return (f())",
            invocation.function,
            1 + results.others.len()
        );
        return Err(Failure::new(Reason::ProcedureFailed, message));
    }
    Ok(results.first)
}

/// Runs the top level of each library, and returns the called function. At the function's first
/// call, also finds out whether its later calls need that.
fn instantiate(
    machine: &VirtualMachine,
    libraries: &mut [Compiled],
    invocation: &Invocation<'_>,
    limits: &Limits,
) -> Result<Export, ScriptError> {
    let name = invocation.function;
    let sources = || invocation.required.iter().chain([invocation.library]);
    for library in sources() {
        let index = position(libraries, library)?;
        let compiled = &mut libraries[index];
        if compiled.main.is_none() {
            // Otherwise, a function with low limits could never be the first in a large library.
            machine.without_charge(|| compiled.load(library, machine))??;
        }
    }

    let instance = Instance::create(machine, &loaded(libraries, sources())?, limits)?;
    let Some(export) = instance.export(name)? else {
        return Err(function_not_found(&invocation.library.name, name, &[]).into());
    };

    let called = position(libraries, invocation.library)?;
    if !libraries[called].sharing.is_classified(name) {
        // It is taken out, since the analysis borrows all libraries.
        let mut sharing = std::mem::take(&mut libraries[called].sharing);
        sharing.classify(
            machine,
            &loaded(libraries, sources())?,
            instance,
            name,
            limits,
        )?;
        libraries[called].sharing = sharing;
    }
    Ok(export)
}

/// Looks up libraries of the running call, which must have been loaded.
fn loaded<'a>(
    libraries: &'a [Compiled],
    sources: impl Iterator<Item = &'a LibrarySource>,
) -> Result<Vec<Loaded<'a>>, Failure> {
    let mut loaded = Vec::new();
    for library in sources {
        let compiled = &libraries[position(libraries, library)?];
        loaded.push(Loaded {
            library,
            bytecode: &compiled.bytecode,
            main: compiled.main.as_ref().expect("the library is loaded"),
            module_bytecodes: &compiled.module_bytecodes,
            module_mains: &compiled.module_mains,
        });
    }
    Ok(loaded)
}

/// Finds a library of the running call in the cache.
fn position(libraries: &[Compiled], library: &LibrarySource) -> Result<usize, Failure> {
    let position = libraries.iter().position(|compiled| compiled.is(library));
    // The call has just cached all its libraries, so one of them must have evicted this one.
    position.ok_or_else(|| {
        Failure::internal(format!(
            "{} and its dependencies are too large for the cache of compiled libraries; make the \
             library smaller, or require fewer libraries",
            library.name
        ))
    })
}

/// Whether a call that failed for this reason may leave its virtual machine in a state that is
/// unfit for the next call: with a full heap, or interrupted at any point.
fn spoils_machine(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::CallTimeout | Reason::CallKilled | Reason::CallMemory | Reason::Internal
    )
}

/// Logs that a call has panicked, and returns its failure.
fn report_panic(invocation: &Invocation<'_>) -> Failure {
    let library = &invocation.library.name;
    let function = invocation.function;
    tracing::error!(
        library,
        function,
        "a procedure call panicked; this is a bug in Cirrus, please report it"
    );
    Failure::bug(format!("the Lua runtime panicked in {library}.{function}"))
}

/// Converts the error with which a script has ended. `raised` is [`Access::raised`].
fn script_failure(
    error: ScriptError,
    invocation: &Invocation<'_>,
    limits: &Limits,
    raised: Option<RaisedFailure>,
    stack: &[Frame],
) -> Failure {
    let library = &invocation.library.name;
    let function = invocation.function;
    let file = own_frame(invocation.library, stack).map_or(library, |frame| &frame.source);

    let failure = match error {
        ScriptError::Failure(failure) => failure,
        ScriptError::Lua(error) => match classify(&error, file) {
            LuaErrorKind::Raised { message, line } => call_failed(file, message, line, raised),
            LuaErrorKind::OutOfMemory => {
                return call_memory(library, function, limits.call_memory_bytes);
            }
        },
    };
    with_module(failure, invocation.library, file)
        .with("library", library)
        .with("function", function)
}

/// Creates the failure of a call that ended with an uncaught error. If an operation on a key or a
/// database raised the error, the call fails with that operation's reason, and the message names
/// the script's line. Broken SQL is an exception.
fn call_failed(
    file: &str,
    message: String,
    line: Option<u32>,
    raised: Option<RaisedFailure>,
) -> Failure {
    let mut failure = match raised {
        Some(RaisedFailure { text, failure }) if message.ends_with(&text) => failure,
        _ => Failure::new(Reason::ProcedureFailed, message.clone()),
    };
    // These reasons have the status INVALID_ARGUMENT, which would blame the procedure's caller.
    if matches!(
        failure.reason,
        Reason::SqlInvalid | Reason::SqlNotAllowed | Reason::SqlReadOnly
    ) {
        failure.reason = Reason::ProcedureFailed;
        failure.message = message;
    }
    let Some(line) = line else {
        return failure;
    };

    // A script's own error has the line in its message already, or must reach the caller unchanged.
    if failure.reason != Reason::ProcedureFailed {
        failure.message = format!("{file}:{line}: {}", failure.message);
    }
    failure.with("line", line)
}

/// Adds the line of `library` or its modules at which a call was killed, if that is known.
fn with_position(mut failure: Failure, library: &LibrarySource, stack: &[Frame]) -> Failure {
    let Some(frame) = own_frame(library, stack) else {
        return failure;
    };
    failure.message = format!(
        "{} (killed at {}:{})",
        failure.message, frame.source, frame.line
    );
    with_module(failure, library, &frame.source).with("line", frame.line)
}

/// Returns the innermost frame that is in `library` or in one of its modules.
fn own_frame<'a>(library: &LibrarySource, stack: &'a [Frame]) -> Option<&'a Frame> {
    let is_module = |file: &str| library.modules.iter().any(|module| module.path == file);
    stack
        .iter()
        .find(|frame| frame.source == library.name || is_module(&frame.source))
}

/// Names the file to which a failure's line refers, unless that is the library itself.
fn with_module(failure: Failure, library: &LibrarySource, file: &str) -> Failure {
    if file == library.name {
        return failure;
    }
    failure.with("module", file)
}
