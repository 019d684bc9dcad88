//! A sandboxed Luau virtual machine, which runs many calls.
//!
//! Shared objects are read-only: Luau's own tables, the string metatable, the API's functions. A
//! library's main function, which is the top level of its source, is loaded once, but runs again
//! for each call, in a new environment. That creates new functions and variables, so nothing that
//! one call assigns is visible in the next.
//!
//! The sandbox lacks `getfenv` and `setfenv`, with which a script could escape from its
//! environment, and `loadstring`, whose compiler has no limits. Luau itself has no `io`, `load`,
//! `dofile` or `string.dump`. `require` only finds libraries that the upload pinned.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::LuaValue;
use cirrus_proto::{Failure, Reason};
use mlua::chunk::{ChunkMode, Compiler};
use mlua::state::{GcIncParams, GcMode};
use mlua::{
    BorrowedBytes, FromLuaMulti, Function, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value,
    VmState,
};

use crate::api::extension::Extension;
use crate::api::pure::{Bounds, Context, Returned};
use crate::api::registry::{operations, pure_functions};
use crate::api::{Access, INTERNAL, define, pure};
use crate::errors::{PRELUDE, ScriptError, library_invalid, returned_nothing};
use crate::invocation::{Arguments, CallResult};
use crate::library::{LibrarySource, Requirement};
use crate::platform::Platform;
use crate::text::{text, type_name};
use crate::values;
use crate::vm::budget::CpuBudget;
use crate::vm::heap::Heap;
use crate::vm::modules::Modules;
use crate::vm::unprotected::unprotected;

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

/// The functions and variables of a library, created anew for one call.
pub struct Defined {
    /// The table that contains its functions.
    pub exports: Table,
    /// Its global variables. This is often the same table as `exports`.
    pub(crate) environment: Table,
}

/// A Luau virtual machine with the sandbox and all functions of the API.
pub struct VirtualMachine {
    lua: Lua,
    /// A table with the field `enter`, the function through which the API's functions reach the
    /// running call's [`Access`].
    gate: Table,
    /// The value of `gate.enter` while no procedure is running. It makes the API's functions fail.
    unavailable: Function,
    /// The metatable of every call's environment, which forwards reads to the shared globals.
    environment_metatable: Table,
    /// Luau's `math.randomseed`.
    seed: Function,
    /// Creates a library's `require` from its pinned libraries.
    require_from: Function,
    /// The `require` for libraries that require no others. It always fails.
    requires_nothing: Function,
    /// Whether a call has chosen the seed of the random number generator. If so, the next call
    /// needs a new seed.
    seeded: Arc<AtomicBool>,
    names: Names,
    heap: Arc<Heap>,
    budget: Arc<CpuBudget>,
    bounds: Arc<Bounds>,
    context: Arc<Context>,
    /// `apply(function, arguments, count)`: calls a function with arguments that mlua would
    /// otherwise convert to other types.
    apply: Function,
}

/// Names that every call looks up. They are stored as Lua strings, so that calls need not create
/// them.
struct Names {
    enter: LuaString,
    global: LuaString,
    require: LuaString,
    begin: LuaString,
    end: LuaString,
}

impl Names {
    fn new(lua: &Lua) -> mlua::Result<Self> {
        let name = |name: &str| lua.create_string(name);
        Ok(Names {
            enter: name("enter")?,
            global: name("_G")?,
            require: name("require")?,
            begin: name("_begin")?,
            end: name("_end")?,
        })
    }
}

/// The parameters with which a procedure is called.
#[derive(Clone, Copy)]
pub(crate) struct Parameters<'a> {
    pub(crate) key: &'a Bytes,
    pub(crate) more_keys: &'a [Bytes],
    pub(crate) arguments: Arguments<'a>,
}

impl VirtualMachine {
    /// Creates a virtual machine. Setting `killed` stops the code that it runs.
    pub fn new(
        killed: Arc<AtomicBool>,
        platform: Platform,
        extension: &Extension,
    ) -> mlua::Result<Self> {
        let lua = Lua::new();
        lua.gc_set_mode(GcMode::Incremental(
            GcIncParams::default().goal(GC_GOAL_PERCENT),
        ));
        let globals = lua.globals();
        for name in REMOVED_GLOBALS {
            globals.raw_set(name, Value::Nil)?;
        }

        let seeded = Arc::new(AtomicBool::new(false));
        let mark_seeded = lua.create_function({
            let seeded = Arc::clone(&seeded);
            move |_, ()| {
                seeded.store(true, Relaxed);
                Ok(())
            }
        })?;
        let gate = lua.create_table()?;
        let given = (&gate, &globals, lua.create_function(search)?, mark_seeded);
        let prelude: Table = run_prelude(&lua, include_str!("prelude.luau"), given)?;
        let function = |name: &str| prelude.raw_get::<Function>(name);
        let bind = function("bind")?;
        let require_from = function("require_from")?;
        let internal = lua.create_table()?;
        for (index, operation) in operations(extension).enumerate() {
            let function: Function = bind.call((index, operation.returns))?;
            match operation.table {
                Some(INTERNAL) => internal.raw_set(operation.name, function)?,
                table => define(&lua, &globals, table, operation.name, function)?,
            }
        }
        let requires_nothing = require_from.call((
            lua.create_table()?,
            lua.create_table_from([("missing", true)])?,
        ))?;
        let budget = Arc::new(CpuBudget::new(killed));
        let bounds = Arc::new(Bounds {
            budget: Arc::clone(&budget),
            memory_bytes: AtomicUsize::new(0),
            platform: platform.clone(),
            uuid_seed: Default::default(),
        });
        let context = pure::install(
            &lua,
            &globals,
            &function("wrap")?,
            &function("place")?,
            &bounds,
            pure_functions(),
        )?;
        function("finish")?.call::<()>(&internal)?;
        (extension.install)(&lua, &globals, internal)?;
        if platform.is_simulated() {
            let now = lua.create_function({
                let platform = platform.clone();
                move |_, ()| Ok(platform.now().as_secs())
            })?;
            run_prelude::<()>(&lua, include_str!("clock.luau"), (&globals, now))?;
        }
        lua.sandbox(true)?;

        let environment_metatable = lua.create_table_from([("__index", globals)])?;
        environment_metatable.raw_set("__metatable", "locked")?;
        environment_metatable.set_readonly(true);
        let heap = Arc::new(Heap::new());
        lua.set_interrupt({
            let budget = Arc::clone(&budget);
            let heap = Arc::clone(&heap);
            move |lua| match budget.is_exhausted() {
                false => {
                    heap.watch(lua);
                    Ok(VmState::Continue)
                }
                true => Err(mlua::Error::runtime("out of CPU time")),
            }
        });
        let seed = function("seed")?;
        if platform.is_simulated() {
            seed.call::<()>(platform.random() as i32)?;
        }
        lua.gc_collect()?;
        lua.gc_stop();
        Ok(VirtualMachine {
            names: Names::new(&lua)?,
            heap,
            gate,
            unavailable: function("unavailable")?,
            environment_metatable,
            seed,
            require_from,
            requires_nothing,
            seeded,
            budget,
            bounds,
            context,
            apply: function("apply")?,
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

    /// Gives the API's functions access to the running call, until
    /// [`close_gate`](Self::close_gate).
    pub fn open_gate(&self, enter: Function) -> mlua::Result<()> {
        self.gate.raw_set(&self.names.enter, enter)
    }

    /// Revokes the access that [`open_gate`](Self::open_gate) gave, so that the API's functions
    /// fail.
    pub fn close_gate(&self) -> mlua::Result<()> {
        self.gate.raw_set(&self.names.enter, &self.unavailable)
    }

    /// Returns how much of the heap is in use, including garbage, in bytes.
    pub(crate) fn used_bytes(&self) -> usize {
        self.lua.used_memory()
    }

    /// Returns how much memory the latest call has allocated on the heap, including garbage, in
    /// bytes.
    pub(crate) fn taken_bytes(&self) -> usize {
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
        collected
    }

    /// Applies the limits of a call to the code that runs from now on. If `patience` is set, the
    /// code is also stopped after this much elapsed time.
    pub fn begin(&self, limits: &Limits, patience: Option<Duration>) -> mlua::Result<()> {
        self.budget
            .start(Duration::from_millis(limits.call_cpu_ms), patience);
        self.bounds
            .memory_bytes
            .store(limits.call_memory_bytes, Relaxed);
        let used = self.heap.begin(&self.lua, limits.call_memory_bytes);
        self.lua.set_memory_limit(used + limits.call_memory_bytes)?;
        if self.seeded.swap(false, Relaxed) {
            *self.bounds.uuid_seed.lock() = None;
            self.seed.call::<()>(self.bounds.platform.random() as i32)?;
        }
        Ok(())
    }

    /// Makes the random numbers and UUIDs of the call that has begun depend only on this seed.
    pub(crate) fn seed_with(&self, seed: [u8; 32]) -> mlua::Result<()> {
        self.seeded.store(true, Relaxed);
        *self.bounds.uuid_seed.lock() = Some(seed);
        self.seed
            .call(i32::from_le_bytes([seed[0], seed[1], seed[2], seed[3]]))
    }

    /// Loads bytecode from [`compile`](crate::library::compile). The returned function belongs to
    /// this virtual machine.
    pub fn load(&self, library: &str, bytecode: &[u8]) -> mlua::Result<Function> {
        self.lua
            .load(bytecode)
            .set_mode(ChunkMode::Binary)
            .set_name(format!("={library}"))
            .set_environment(self.environment_without_itself()?)
            .into_function()
    }

    /// Creates a function `require` that finds these libraries. It records the first library that
    /// it does not find.
    pub(crate) fn require(
        &self,
        requires: &[Requirement],
        modules: &Modules,
    ) -> mlua::Result<Require> {
        let pinned = self.lua.create_table_with_capacity(0, requires.len())?;
        for pin in requires {
            if let Some(exports) = modules.get(&pin.name, pin.version) {
                pinned.raw_set(pin.written.as_str(), exports)?;
            }
        }
        let note = self.lua.create_table()?;
        Ok(Require {
            function: self.require_from.call((pinned, &note))?,
            note,
        })
    }

    /// Runs the main function of a library whose required libraries are already in `modules`, in a
    /// new environment.
    pub fn define_pinned(
        &self,
        library: &LibrarySource,
        main: &Function,
        modules: &Modules,
    ) -> Result<Defined, ScriptError> {
        match library.requires.is_empty() {
            true => self.define(&library.name, main, None),
            false => {
                let require = self.require(&library.requires, modules)?;
                self.define(&library.name, main, Some(&require))
            }
        }
    }

    /// Runs a library's main function in a new environment.
    pub fn define(
        &self,
        library: &str,
        main: &Function,
        require: Option<&Require>,
    ) -> Result<Defined, ScriptError> {
        let environment = unprotected(&self.lua, 0, || {
            let environment = self.environment()?;
            let require = require.map_or(&self.requires_nothing, |require| &require.function);
            environment.raw_set(&self.names.require, require)?;
            main.set_environment(environment.clone())?;
            Ok(environment)
        })?;
        match main.call::<Value>(())? {
            Value::Nil => Ok(Defined {
                exports: environment.clone(),
                environment,
            }),
            Value::Table(exports) => Ok(Defined {
                exports,
                environment,
            }),
            other => {
                let message = format!(
                    "{library} returns a {}; a library returns a table of functions, or nothing",
                    type_name(&other)
                );
                Err(library_invalid(library, message, None).into())
            }
        }
    }

    /// Calls a function with the keys and the arguments. Returns its result, either as a value with
    /// a type or as bytes. Also calls Tokyo Tyrant's hooks: `_begin` before the function and,
    /// unless it fails, `_end` after it.
    pub(crate) fn call(
        &self,
        function: &Function,
        environment: &Table,
        parameters: Parameters<'_>,
        access: &mut Access<'_, '_>,
        typed_result: bool,
        result_bytes_max: usize,
    ) -> Result<CallResult, ScriptError> {
        let (values, exact) = match parameters.arguments {
            Arguments::Strings(strings) => {
                let texts = std::iter::once(parameters.key)
                    .chain(parameters.more_keys)
                    .chain(strings);
                unprotected(&self.lua, texts.map(Bytes::len).sum(), || {
                    self.parameters(parameters)
                })?
            }
            Arguments::Values(_) => self.parameters(parameters)?,
        };
        let hook = |name: &LuaString| match environment.raw_get::<Value>(name)? {
            Value::Function(hook) => hook.call::<()>(()),
            _ => Ok(()),
        };
        access.environment = Some(environment.clone());
        let result = self.lua.scope(|scope| {
            unprotected(&self.lua, 0, || {
                let enter = scope.create_function_mut(|lua, arguments: MultiValue| {
                    access.enter(lua, arguments)
                })?;
                self.open_gate(enter)
            })?;
            hook(&self.names.begin)?;
            let result = match exact {
                None => function.call::<Value>(values)?,
                Some(table) => self.apply.call::<Value>((function, table, values.len()))?,
            };
            hook(&self.names.end)?;
            Ok(result)
        });
        self.close_gate()?;
        match typed_result {
            true => Ok(CallResult::Value(values::from_lua(
                &self.context,
                &result?,
                result_bytes_max,
            )?)),
            false => Ok(CallResult::Bytes(
                self.result_bytes(result?, result_bytes_max)?,
            )),
        }
    }

    /// Returns the function's arguments. If they include an integer that mlua would convert to a
    /// double, also returns all of them in a table.
    fn parameters(&self, parameters: Parameters<'_>) -> mlua::Result<(MultiValue, Option<Table>)> {
        let Parameters {
            key,
            more_keys,
            arguments,
        } = parameters;
        let (strings, typed): (&[Bytes], &[LuaValue]) = match arguments {
            Arguments::Strings(strings) => (strings, &[]),
            Arguments::Values(values) => (&[], values),
        };
        let mut values =
            MultiValue::with_capacity(1 + more_keys.len() + strings.len() + typed.len());
        for bytes in std::iter::once(key).chain(more_keys).chain(strings) {
            values.push_back(Value::String(self.lua.create_string(bytes)?));
        }
        let mut integers = Vec::new();
        for value in typed {
            match values::to_lua(&self.context, &self.lua, value)? {
                Returned::Value(value) => values.push_back(value),
                Returned::Integer(integer) => {
                    values.push_back(Value::Nil);
                    integers.push((values.len(), integer));
                }
            }
        }
        if integers.is_empty() {
            return Ok((values, None));
        }
        let table = self.lua.create_table_with_capacity(values.len(), 0)?;
        for (index, value) in values.iter().enumerate() {
            table.raw_set(index + 1, value)?;
        }
        for (place, integer) in integers {
            self.context
                .set(&table, place, Returned::Integer(integer))?;
        }
        Ok((values, Some(table)))
    }

    /// Converts a result to bytes as Tokyo Tyrant does: numbers and strings are unchanged, true
    /// becomes "true", and a table becomes its first element. Nil and false make the call fail.
    fn result_bytes(&self, mut value: Value, bytes_max: usize) -> Result<Bytes, ScriptError> {
        for depth in 0..RESULT_DEPTH_MAX {
            value = match value {
                Value::Table(table) => table.raw_get(1)?,
                Value::Nil | Value::Boolean(false) => {
                    return Err(returned_nothing(value.is_nil(), depth > 0).into());
                }
                Value::Boolean(true) => return Ok(Bytes::from_static(b"true")),
                Value::String(string) if string.as_bytes().len() > bytes_max => {
                    let actual = string.as_bytes().len();
                    return Err(Failure::too_large(
                        Reason::ResultTooLarge,
                        "result",
                        actual,
                        bytes_max,
                    )
                    .into());
                }
                other => {
                    return text(&self.lua, &other)?.ok_or_else(|| {
                        let message = format!("the procedure returned a {}", type_name(&other));
                        Failure::new(Reason::ProcedureFailed, message).into()
                    });
                }
            };
        }
        let message =
            format!("the procedure returned tables nested deeper than {RESULT_DEPTH_MAX}");
        Err(Failure::new(Reason::ProcedureFailed, message).into())
    }

    /// Returns the globals that all environments share.
    pub fn shared_globals(&self) -> mlua::Result<Table> {
        self.environment_metatable.raw_get("__index")
    }

    /// Creates the table of a call's global variables. It contains the call's own assignments, and
    /// forwards other reads to the shared, read-only globals.
    pub fn environment(&self) -> mlua::Result<Table> {
        let environment = self.environment_without_itself()?;
        environment.raw_set(&self.names.global, &environment)?;
        Ok(environment)
    }

    fn environment_without_itself(&self) -> mlua::Result<Table> {
        let environment = self.lua.create_table_with_capacity(0, 8)?;
        environment.set_metatable(Some(self.environment_metatable.clone()))?;
        // This lets Luau resolve names such as `string.format` once, when it loads the library.
        environment.set_safeenv(true);
        Ok(environment)
    }
}

/// The `require` of one library.
pub struct Require {
    function: Function,
    /// The table whose field `missing` names a required library that is not pinned.
    note: Table,
}

impl Require {
    pub(crate) fn missing(&self) -> mlua::Result<Option<String>> {
        self.note.raw_get("missing")
    }
}

/// Runs Lua code that is part of Cirrus. Error messages never contain its line numbers.
pub fn run_prelude<R: FromLuaMulti>(
    lua: &Lua,
    source: &str,
    given: impl IntoLuaMulti,
) -> mlua::Result<R> {
    let bytecode = Compiler::new()
        .set_optimization_level(2)
        .set_debug_level(0)
        .compile(source)?;
    lua.load(bytecode)
        .set_mode(ChunkMode::Binary)
        .set_name(format!("={PRELUDE}"))
        .call(given)
}

/// `search(subject, needle, init)`: finds the first occurrence of `needle` in `subject` at or after
/// the position `init`. Returns the positions of its first and last byte, or nothing. This is a
/// plain `string.find`, but in linear time.
fn search(
    _: &Lua,
    (subject, needle, init): (LuaString, LuaString, Option<f64>),
) -> mlua::Result<(Option<usize>, Option<usize>)> {
    let subject: BorrowedBytes = subject.as_bytes();
    let needle: BorrowedBytes = needle.as_bytes();
    let length = subject.len();
    // `init` counts from 1, or from the end if it is negative. The cast drops any fraction, and
    // turns a number that is too large into the largest integer.
    let from = match init.unwrap_or(1.0) as i64 {
        init if init > 0 => init as usize - 1,
        0 => 0,
        init => length.saturating_sub(init.unsigned_abs() as usize),
    };
    let found = subject
        .get(from..)
        .and_then(|rest| memchr::memmem::find(rest, &needle));
    Ok(match found {
        Some(offset) => (Some(from + offset + 1), Some(from + offset + needle.len())),
        None => (None, None),
    })
}
