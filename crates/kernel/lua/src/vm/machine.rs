//! A sandboxed Luau virtual machine, which runs many calls.
//!
//! Shared objects are read-only: Luau's own tables, the string metatable, the API's functions. A
//! library's main function, which is the top level of its source, is loaded once. Each time it
//! runs, it gets a new environment, and creates new functions and variables. `instance/` decides
//! which calls need that.
//!
//! The sandbox lacks `getfenv` and `setfenv`, with which a script could escape from its
//! environment, and `loadstring`, whose compiler has no limits. Luau itself has no `io`, `load`,
//! `dofile` or `string.dump`. `require` only finds the libraries and modules that the upload found.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_platform::cpu_clock;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::LuaModule;
use cirrus_proto::{Failure, Reason};
use mlua::chunk::{ChunkMode, Compiler};
use mlua::state::{GcIncParams, GcMode};
use mlua::{FromLuaMulti, Function, IntoLuaMulti, Lua, LuaString, Table, Value};

use crate::api::extension::Extension;
use crate::api::pure::Context;
use crate::api::registry::operations;
use crate::api::{Access, INTERNAL, define, pure};
use crate::errors::{OUT_OF_MEMORY, PRELUDE, ScriptError, library_invalid, returned_nothing};
use crate::instance::Export;
use crate::invocation::Arguments;
use crate::library::{LibrarySource, compile};
use crate::modules::{from_top, locate};
use crate::platform::Platform;
use crate::text::{text, type_name};
use crate::values;
use crate::vm::budget::CpuBudget;
use crate::vm::gate::{Gate, UNAVAILABLE};
use crate::vm::heap::Heap;
use crate::vm::inputs::Inputs;
use crate::vm::requirable::{LoadedLibraries, Requirable};
use crate::vm::value_stack::{self, Builder, Passed};
use crate::vm::{interrupt, raised};

/// Once the garbage collector is on, it starts a cycle whenever the heap has grown to this
/// percentage of what the last cycle left. With Luau's default of 200, a call that uses half of its
/// memory limit could reach the limit through garbage alone.
const GC_GOAL_PERCENT: i32 = 150;

/// If a result is returned as bytes, a table is replaced with its first element, which may itself
/// be a table. This is the maximum depth of such nested tables.
const RESULT_DEPTH_MAX: usize = 16;

/// The names that are removed from the shared globals. Each environment gets its own `_G` and
/// `require` instead, since Luau would resolve shared ones only once, when it loads a library.
const REMOVED_GLOBALS: [&str; 5] = ["getfenv", "setfenv", "loadstring", "require", "_G"];

/// The memory limit that mlua takes for none.
const NO_LIMIT: usize = 0;

/// Luau's heap grows by up to this many bytes for a small object.
const PAGE_BYTES_MAX: usize = 32 * 1024;

/// A new environment has room for this many variables.
const USUAL_GLOBALS: usize = 8;

/// The functions and variables that one run of a library's top level has created.
pub struct Defined {
    /// The table that contains its functions.
    pub exports: Table,
    /// Its global variables. This is often the same table as `exports`.
    pub(crate) environment: Table,
    /// The global variables of each of its modules.
    pub(crate) module_environments: Vec<Table>,
}

/// A Luau virtual machine with the sandbox and all functions of the API.
pub struct VirtualMachine {
    lua: Lua,
    gate: Arc<Gate>,
    /// A table with the field `enter`, the function with which the API's functions run their
    /// operations.
    gate_table: Table,
    /// The usual value of that field, which calls [`Gate::enter`].
    enter: Function,
    /// The metatable of every call's environment, which forwards reads to the shared globals.
    environment_metatable: Table,
    /// The environment of a library's main function between its runs. It has no variables of its
    /// own, and takes none.
    frozen_environment: Table,
    /// Creates a file's `require` from a [`Requirable`].
    require_from: Function,
    /// The `require` for libraries that require no others. It always fails.
    requires_nothing: Function,
    names: Names,
    heap: Arc<Heap>,
    budget: Arc<CpuBudget>,
    context: Arc<Context>,
}

/// Names that every call looks up. They are stored as Lua strings, so that calls need not create
/// them.
struct Names {
    global: LuaString,
    require: LuaString,
    begin: LuaString,
    end: LuaString,
}

impl Names {
    fn new(lua: &Lua) -> mlua::Result<Self> {
        let name = |name: &str| lua.create_string(name);
        Ok(Names {
            global: name("_G")?,
            require: name("require")?,
            begin: name("_begin")?,
            end: name("_end")?,
        })
    }
}

/// The functions that `prelude.luau` returns. That file explains each of them.
struct Prelude {
    bind: Function,
    require_from: Function,
    wrap: Function,
    finish: Function,
}

impl Prelude {
    /// Runs `prelude.luau`.
    fn run(lua: &Lua, globals: &Table, gate_table: &Table) -> mlua::Result<Self> {
        let locate = lua.create_function(|_, (file, written): (String, LuaString)| {
            let Ok(written) = written.to_str() else {
                return Ok(None);
            };
            Ok(locate(&file, &written).ok().map(|path| from_top(&path)))
        })?;
        let arguments = (gate_table, UNAVAILABLE, globals, locate);
        let functions: Table = run_prelude(lua, include_str!("prelude.luau"), arguments)?;

        Ok(Prelude {
            bind: functions.raw_get("bind")?,
            require_from: functions.raw_get("require_from")?,
            wrap: functions.raw_get("wrap")?,
            finish: functions.raw_get("finish")?,
        })
    }

    /// Creates a Lua function for each operation, and defines it in `globals`. The internal ones
    /// are returned in a table instead, so that scripts cannot reach them.
    fn bind_operations(
        &self,
        lua: &Lua,
        globals: &Table,
        extensions: &[&Extension],
    ) -> mlua::Result<Table> {
        let internal = lua.create_table()?;
        for (index, operation) in operations(extensions).enumerate() {
            let function: Function = self.bind.call((index, operation.returns))?;
            match operation.table {
                Some(INTERNAL) => internal.raw_set(operation.name, function)?,
                table => define(lua, globals, table, operation.name, function)?,
            }
        }
        Ok(internal)
    }

    /// Creates a `require` that finds no library.
    fn require_nothing(&self, lua: &Lua) -> mlua::Result<Function> {
        let pinned = lua.create_table()?;
        // All calls share this function. Since `missing` is already set, none can leave a name
        // there.
        let note = lua.create_table_from([("missing", true)])?;
        self.require_from.call((pinned, note, ""))
    }
}

/// The parameters with which a procedure is called.
#[derive(Clone, Copy)]
pub(crate) struct Parameters<'a> {
    pub(crate) key: &'a Bytes,
    pub(crate) more_keys: &'a [Bytes],
    pub(crate) arguments: Arguments<'a>,
}

impl Parameters<'_> {
    /// Pushes the keys, and then the arguments.
    fn push(self, context: &Context, builder: &mut Builder<'_>) -> mlua::Result<()> {
        builder.push_string(self.key);
        for key in self.more_keys {
            builder.push_string(key);
        }

        match self.arguments {
            Arguments::Strings(strings) => {
                for bytes in strings {
                    builder.push_string(bytes);
                }
            }
            Arguments::Values(typed) => {
                let mut writer = values::Writer::new(context, builder);
                for value in typed {
                    writer.push(value)?;
                }
            }
        }
        Ok(())
    }
}

impl VirtualMachine {
    /// Creates a virtual machine. Setting `killed` stops the code that it runs.
    pub fn new(
        killed: Arc<AtomicBool>,
        platform: Platform,
        extensions: &[&Extension],
    ) -> mlua::Result<Self> {
        let lua = Lua::new();
        let gc_parameters = GcIncParams::default().goal(GC_GOAL_PERCENT);
        lua.gc_set_mode(GcMode::Incremental(gc_parameters));
        let globals = lua.globals();
        for name in REMOVED_GLOBALS {
            globals.raw_set(name, Value::Nil)?;
        }

        let gate = Arc::new(Gate::default());
        let enter = lua.create_function({
            let gate = Arc::clone(&gate);
            move |lua, arguments: Passed| gate.enter(lua, arguments)
        })?;
        let gate_table = lua.create_table_from([("enter", &enter)])?;

        let prelude = Prelude::run(&lua, &globals, &gate_table)?;
        let internal = prelude.bind_operations(&lua, &globals, extensions)?;
        let requires_nothing = prelude.require_nothing(&lua)?;

        let budget = Arc::new(CpuBudget::new(killed));
        let inputs = Inputs::install(&lua, &globals, platform)?;
        let context = pure::install(&lua, &globals, &prelude.wrap, Arc::clone(&budget), inputs)?;

        internal.raw_set("note_raised", lua.create_function(raised::note)?)?;
        prelude.finish.call::<()>(&internal)?;
        for extension in extensions {
            (extension.install)(&lua, &globals, internal.clone())?;
        }
        // The collection below is to free this table.
        drop(internal);

        // This makes the globals read-only, so all of them must be defined by now.
        lua.sandbox(true)?;
        let environment_metatable = forwarding_metatable(&lua, globals)?;

        let frozen_environment = lua.create_table()?;
        frozen_environment.set_metatable(Some(environment_metatable.clone()))?;
        frozen_environment.set_readonly(true);

        let heap = Arc::new(Heap::new());
        interrupt::install(&lua, Arc::clone(&budget), Arc::clone(&heap));

        // The collector stays off until a call has allocated enough for `Heap` to start it.
        lua.gc_collect()?;
        lua.gc_stop();
        heap.report(lua.used_memory());

        Ok(VirtualMachine {
            names: Names::new(&lua)?,
            heap,
            gate,
            gate_table,
            enter,
            environment_metatable,
            frozen_environment,
            require_from: prelude.require_from,
            requires_nothing,
            budget,
            context,
            lua,
        })
    }

    /// Returns the running code's CPU time.
    pub fn budget(&self) -> &CpuBudget {
        &self.budget
    }

    /// Returns mlua's handle.
    pub fn lua(&self) -> &Lua {
        &self.lua
    }

    /// Returns what is needed to convert values.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Makes the API's functions run their operations with `enter`, which works like
    /// [`Access::enter`], until [`close_gate`](Self::close_gate). This is for code that uses them
    /// outside a call.
    pub fn open_gate(&self, enter: Function) -> mlua::Result<()> {
        self.gate_table.raw_set("enter", enter)
    }

    /// Revokes the access that [`open_gate`](Self::open_gate) gave, so that the API's functions
    /// fail outside a call.
    pub fn close_gate(&self) -> mlua::Result<()> {
        self.gate_table.raw_set("enter", &self.enter)
    }

    /// Returns how much of the heap is in use, including garbage, in bytes.
    pub(crate) fn used_bytes(&self) -> usize {
        self.lua.used_memory()
    }

    /// Returns how much memory the latest call has allocated on the heap, including garbage, in
    /// bytes.
    pub fn taken_bytes(&self) -> usize {
        self.heap.taken(&self.lua)
    }

    /// Returns whether a call has started the garbage collector.
    pub(crate) fn is_collecting(&self) -> bool {
        self.lua.gc_is_running()
    }

    /// Collects all garbage, and stops the collector again.
    pub(crate) fn collect_garbage(&self) -> mlua::Result<()> {
        let collected = self.lua.gc_collect();
        self.lua.gc_stop();
        self.heap.report(self.used_bytes());
        collected
    }

    /// Applies the limits of a call to the code that runs from now on. If `patience` is set, the
    /// code is stopped after this much CPU time at the latest.
    pub fn begin(&self, limits: &Limits, patience: Option<Duration>) -> mlua::Result<()> {
        let cpu_limit = Duration::from_millis(limits.call_cpu_ms);
        self.budget.start(cpu_limit, patience);
        raised::forget(&self.lua);

        // What is already on the heap does not count towards the call's limit.
        let call_bytes = limits.call_memory_bytes;
        self.context.memory_bytes.store(call_bytes, Relaxed);
        let used_bytes = self.heap.begin(&self.lua, call_bytes);
        self.lua.set_memory_limit(used_bytes + call_bytes)?;
        Ok(())
    }

    /// Counts objects that were created before the running call towards its memory.
    pub(crate) fn charge_memory(&self, bytes: usize) -> mlua::Result<()> {
        self.heap.charge(bytes);

        // mlua only reports the limit when it is replaced.
        let limit = self.lua.set_memory_limit(NO_LIMIT)?;
        assert!(bytes < limit, "the limit includes all that is on the heap");
        self.lua.set_memory_limit(limit - bytes)?;
        Ok(())
    }

    /// Runs `work`, which must limit itself and run no Lua code, outside the running call's limits.
    pub(crate) fn without_charge<T>(&self, work: impl FnOnce() -> T) -> mlua::Result<T> {
        let cpu_before = cpu_clock::thread_time();
        let bytes_before = self.used_bytes();
        let limit = self.lua.set_memory_limit(NO_LIMIT)?;

        let result = work();

        let growth_bytes = self.used_bytes().saturating_sub(bytes_before);
        self.lua.set_memory_limit(limit + growth_bytes)?;
        let cpu = cpu_clock::thread_time().saturating_sub(cpu_before);
        self.budget.give_back(cpu);
        Ok(result)
    }

    /// Makes the code that runs from now on take its random numbers and its time from a request.
    /// Call this for each request, since it also drops what the last one has left.
    pub fn take_inputs_from(&self, transaction: &Transaction<'_>) {
        self.context.inputs.take_from(transaction);
    }

    /// Tells a request if its code has read the time through the library `os`, whose functions do
    /// not reach the transaction themselves.
    #[inline]
    pub(crate) fn report_time_read(&self, transaction: &Transaction<'_>) {
        if self.context.inputs.has_read_time() {
            transaction.note_time_read();
        }
    }

    /// Loads bytecode from [`compile`](crate::library::compile). The returned function belongs to
    /// this virtual machine.
    pub fn load(&self, library: &str, bytecode: &[u8]) -> mlua::Result<Function> {
        self.lua
            .load(bytecode)
            .set_mode(ChunkMode::Binary)
            .set_name(format!("={library}"))
            .set_environment(self.to_environment(self.lua.create_table()?)?)
            .into_function()
    }

    /// Creates the function `require` for the file at this path. It records the first argument for
    /// which it finds nothing.
    pub(crate) fn require(&self, requirable: &Requirable, file: &str) -> mlua::Result<Require> {
        let note = self.lua.create_table()?;
        Ok(Require {
            function: self.require_from.call((&requirable.0, &note, file))?,
            note,
        })
    }

    /// Runs the main functions of a library's modules and then its own, each in a new environment.
    /// The libraries that it requires must be in `loaded`.
    pub(crate) fn define_pinned(
        &self,
        library: &LibrarySource,
        main: &Function,
        module_mains: &[Function],
        loaded: &LoadedLibraries,
    ) -> Result<Defined, ScriptError> {
        let required_count = library.requires.len() + library.modules.len();
        if required_count == 0 {
            return self.define(&library.name, main, None);
        }

        let requirable = Requirable::with_capacity(&self.lua, required_count)?;
        requirable.add_pins(&library.requires, loaded)?;
        let mut module_environments = Vec::with_capacity(module_mains.len());
        for (module, module_main) in library.modules.iter().zip(module_mains) {
            let defined = self.define_module(module, module_main, &requirable)?;
            module_environments.push(defined.environment);
        }

        let require = self.require(&requirable, &library.name)?;
        Ok(Defined {
            module_environments,
            ..self.define(&library.name, main, Some(&require))?
        })
    }

    /// Runs a module's main function in a new environment, and adds the module to `requirable`.
    pub fn define_module(
        &self,
        module: &LuaModule,
        main: &Function,
        requirable: &Requirable,
    ) -> Result<Defined, ScriptError> {
        let require = self.require(requirable, &module.path)?;
        let defined = self.define(&module.path, main, Some(&require))?;
        requirable.add_module(&module.path, &defined.exports)?;
        Ok(defined)
    }

    /// Compiles and runs a library with its modules, and adds it to `loaded`, which must have the
    /// libraries that it requires.
    pub fn add_library(
        &self,
        library: &LibrarySource,
        loaded: &mut LoadedLibraries,
    ) -> Result<(), ScriptError> {
        let mut module_mains = Vec::new();
        for LuaModule { path, source } in &library.modules {
            module_mains.push(self.load(path, &compile(path, source)?)?);
        }
        let main = self.load(&library.name, &compile(&library.name, &library.source)?)?;

        let defined = self.define_pinned(library, &main, &module_mains, loaded)?;
        loaded.insert(library, defined.exports);
        Ok(())
    }

    /// Runs the main function of a library or a module in a new environment.
    pub fn define(
        &self,
        library: &str,
        main: &Function,
        require: Option<&Require>,
    ) -> Result<Defined, ScriptError> {
        let require_function = match require {
            Some(require) => &require.function,
            None => &self.requires_nothing,
        };
        let environment = self.environment_with(Some(require_function))?;
        main.set_environment(environment.clone())?;

        // All instances share the main function, and can get hold of it with `debug.info`. So it
        // must not lead one of them to another's variables.
        let returned = main.call::<Value>(());
        main.set_environment(self.frozen_environment.clone())?;

        let exports = match returned.map_err(|error| raised::with_contents(&self.lua, error))? {
            Value::Table(exports) => exports,
            // A library that returns nothing exports its global functions.
            Value::Nil => environment.clone(),
            other => {
                let message = format!(
                    "{library} returns a {}; a library or a module must return a table, or nothing",
                    type_name(&other)
                );
                return Err(library_invalid(library, message, None).into());
            }
        };
        Ok(Defined {
            exports,
            environment,
            module_environments: Vec::new(),
        })
    }

    /// Calls a function with the keys and the arguments, and returns its results. Also calls Tokyo
    /// Tyrant's hooks: `_begin` before the function and, unless it fails, `_end` after it.
    pub(crate) fn call(
        &self,
        export: &Export,
        parameters: Parameters<'_>,
        access: &mut Access<'_, '_>,
    ) -> mlua::Result<value_stack::Results> {
        access.set_environment(export.environment.clone());
        self.call_with_hooks(export, parameters, access)
            .or_else(|error| {
                let error = self.unmask_memory_error(error)?;
                Err(raised::with_contents(&self.lua, error))
            })
    }

    #[inline]
    fn call_with_hooks(
        &self,
        export: &Export,
        parameters: Parameters<'_>,
        access: &mut Access<'_, '_>,
    ) -> mlua::Result<value_stack::Results> {
        let results = self.gate.lend(access, || {
            if export.may_have_hooks {
                call_if_defined(&export.environment, &self.names.begin)?;
            }
            value_stack::call(&export.function, |builder| {
                parameters.push(&self.context, builder)
            })
        })?;

        // Code that has got hold of the environment may have defined the hook.
        if export.may_have_hooks || access.has_exposed_environment {
            self.gate.lend(access, || {
                call_if_defined(&export.environment, &self.names.end)
            })?;
        }
        Ok(results)
    }

    /// mlua's handler of errors needs memory for a traceback. If the heap is too full for that,
    /// Luau only reports that the handler has failed.
    #[cold]
    fn unmask_memory_error(&self, error: mlua::Error) -> mlua::Result<mlua::Error> {
        let has_handler_failed =
            matches!(&error, mlua::Error::RuntimeError(text) if text == raised::HANDLER_FAILED);
        if has_handler_failed && self.used_bytes() + PAGE_BYTES_MAX > memory_limit(&self.lua)? {
            return Ok(mlua::Error::MemoryError(OUT_OF_MEMORY.to_owned()));
        }
        Ok(error)
    }

    /// Returns the values of the variables whose functions [`Self::call`] calls as hooks.
    pub(crate) fn hooks(&self, environment: &Table) -> mlua::Result<[Value; 2]> {
        let begin = environment.raw_get(&self.names.begin)?;
        let end = environment.raw_get(&self.names.end)?;
        Ok([begin, end])
    }

    /// Converts a result to bytes as Tokyo Tyrant does: numbers and strings are unchanged, true
    /// becomes "true", and a table becomes its first element. Nil and false make the call fail.
    pub(crate) fn result_bytes(
        &self,
        mut value: Value,
        bytes_max: usize,
    ) -> Result<Bytes, ScriptError> {
        for depth in 0..RESULT_DEPTH_MAX {
            let Value::Table(table) = &value else {
                return self.scalar_bytes(&value, depth, bytes_max);
            };
            value = table.raw_get(1)?;
        }

        let message = format!(
            "the procedure returned tables nested deeper than {RESULT_DEPTH_MAX}; return a flatter \
             result"
        );
        Err(Failure::new(Reason::ProcedureFailed, message).into())
    }

    /// Converts a result that is no table to bytes. It was found inside `depth` tables.
    fn scalar_bytes(
        &self,
        value: &Value,
        depth: usize,
        bytes_max: usize,
    ) -> Result<Bytes, ScriptError> {
        let failure = match value {
            Value::Nil if depth == 0 => returned_nothing("nil"),
            Value::Nil => returned_nothing("a table without a first element"),
            Value::Boolean(false) if depth == 0 => returned_nothing("false"),
            Value::Boolean(false) => returned_nothing("a table that begins with false"),
            Value::Boolean(true) => return Ok(Bytes::from_static(b"true")),
            Value::String(string) if string.as_bytes().len() > bytes_max => {
                let actual = string.as_bytes().len();
                Failure::too_large(Reason::ResultTooLarge, "result", actual, bytes_max)
            }
            other => {
                if let Some(bytes) = text(&self.lua, other)? {
                    return Ok(bytes);
                }
                let message = format!(
                    "the procedure returned a {}, which cannot be converted to text; return a \
                     string, a number or true",
                    type_name(other)
                );
                Failure::new(Reason::ProcedureFailed, message)
            }
        };
        Err(failure.into())
    }

    /// Returns the globals that all environments share.
    pub fn shared_globals(&self) -> mlua::Result<Table> {
        self.environment_metatable.raw_get("__index")
    }

    /// Whether this is the metatable of environments, or that of JSON's arrays. They are read-only,
    /// and have no function.
    pub(crate) fn is_own_metatable(&self, metatable: &Table) -> bool {
        *metatable == self.environment_metatable || *metatable == self.context.array
    }

    /// Creates the table of a call's global variables. It contains the call's own assignments, and
    /// forwards other reads to the shared, read-only globals.
    pub fn environment(&self) -> mlua::Result<Table> {
        self.environment_with(None)
    }

    /// Creates an environment with the variables `_G` and, if it is given, `require`.
    fn environment_with(&self, require: Option<&Function>) -> mlua::Result<Table> {
        let variables = value_stack::build(&self.lua, |builder| {
            let variables = builder.push_map(USUAL_GLOBALS);
            builder.push_handle(&self.names.global)?;
            builder.push_copy(variables);
            builder.set_field(variables);

            if let Some(require) = require {
                builder.push_handle(&self.names.require)?;
                builder.push_handle(require)?;
                builder.set_field(variables);
            }
            builder.pop()
        })?;
        self.to_environment(variables)
    }

    /// Makes a table forward the reads of variables that it lacks to the shared globals.
    fn to_environment(&self, environment: Table) -> mlua::Result<Table> {
        environment.set_metatable(Some(self.environment_metatable.clone()))?;
        // This lets Luau resolve names such as `string.format` once, when it loads the library.
        environment.set_safeenv(true);
        Ok(environment)
    }
}

/// The `require` of one file.
pub struct Require {
    function: Function,
    /// The table whose field `missing` has the argument for which it has found nothing.
    note: Table,
}

impl Require {
    /// Returns the first argument with which the source has called it in vain.
    pub(crate) fn missing(&self) -> mlua::Result<Option<String>> {
        self.note.raw_get("missing")
    }
}

/// Whether mlua expects that an allocation can fail. That is not so without a memory limit, as
/// within [`VirtualMachine::without_charge`].
pub(super) fn is_protected(lua: &Lua) -> mlua::Result<bool> {
    Ok(memory_limit(lua)? != NO_LIMIT)
}

/// Returns the heap's limit, which mlua only reports when it is replaced.
fn memory_limit(lua: &Lua) -> mlua::Result<usize> {
    let limit = lua.set_memory_limit(NO_LIMIT)?;
    lua.set_memory_limit(limit)?;
    Ok(limit)
}

/// Creates a metatable that forwards reads to `globals`. Scripts can neither get nor change it.
fn forwarding_metatable(lua: &Lua, globals: Table) -> mlua::Result<Table> {
    let metatable = lua.create_table_from([("__index", globals)])?;
    metatable.raw_set("__metatable", "locked")?;
    metatable.set_readonly(true);
    Ok(metatable)
}

/// Calls the global function with this name, if the library has defined one.
fn call_if_defined(environment: &Table, name: &LuaString) -> mlua::Result<()> {
    match environment.raw_get::<Value>(name)? {
        Value::Function(function) => function.call(()),
        _ => Ok(()),
    }
}

/// Runs Lua code that is part of Cirrus. Error messages never contain its line numbers.
pub fn run_prelude<R: FromLuaMulti>(
    lua: &Lua,
    source: &str,
    arguments: impl IntoLuaMulti,
) -> mlua::Result<R> {
    let bytecode = Compiler::new()
        .set_optimization_level(2)
        .set_debug_level(0)
        .compile(source)?;
    lua.load(bytecode)
        .set_mode(ChunkMode::Binary)
        .set_name(format!("={PRELUDE}"))
        .call(arguments)
}
