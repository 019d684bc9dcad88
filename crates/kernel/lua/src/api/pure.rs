//! Functions that do not access keys: those of [`json`](super::json) and [`crypto`](super::crypto),
//! and `sql.blob`. They are also available while a library loads.
//!
//! Each checks its number of arguments; those that process a lot of input also check the call's CPU
//! time and memory limit.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use mlua::{Function, Lua, MultiValue, Table, Value};

use super::registry::pure_functions;
use super::{Outcome, Raised, check_argument_count, check_budget, define, raise_text};
use crate::errors::OUT_OF_MEMORY;
use crate::vm::budget::CpuBudget;
use crate::vm::inputs::Inputs;

/// The name of [`Context::array`] in the virtual machine's registry.
const ARRAY: &str = "json.array";

/// The data that all these functions share within one virtual machine.
pub struct Context {
    /// The running call's CPU time.
    pub(super) budget: Arc<CpuBudget>,
    /// The limit on its memory outside the heap, in bytes. This equals the heap's limit.
    pub(crate) memory_bytes: AtomicUsize,
    /// Its random numbers and time.
    pub(crate) inputs: Inputs,
    /// The metatable that marks a table as a JSON array.
    pub(crate) array: Table,
    /// That table's address.
    pub(crate) array_address: usize,
}

impl Context {
    pub(crate) fn check_budget(&self) -> mlua::Result<()> {
        check_budget(&self.budget)
    }

    /// If `bytes` exceeds the call's memory limit, fails with the same error as an allocation in
    /// Luau.
    #[inline(always)]
    pub(super) fn check_memory(&self, bytes: usize) -> mlua::Result<()> {
        if bytes > self.memory_bytes.load(Relaxed) {
            return Err(mlua::Error::MemoryError(OUT_OF_MEMORY.to_owned()));
        }
        Ok(())
    }

    /// Runs a function for the script. Returns three values, of which at most one is not nil: the
    /// error to raise, the result, or the digits of a result that is a 64-bit integer.
    fn enter(&self, function: &PureFunction, lua: &Lua, mut arguments: MultiValue) -> Outcome {
        match self.run(function, lua, arguments.make_contiguous()) {
            Ok(returned) => returned.into_outcome(lua),
            Err(raised) => raise_text(lua, &function.error_text(raised)?),
        }
    }

    fn run(
        &self,
        function: &PureFunction,
        lua: &Lua,
        arguments: &[Value],
    ) -> Result<Returned, Raised> {
        check_argument_count(&function.arguments, arguments.len())?;
        (function.run)(self, lua, arguments)
    }
}

/// A function that does not access keys.
pub(crate) struct PureFunction {
    /// The global table that contains the function; `None` for a global function.
    pub(super) table: Option<&'static str>,
    pub(super) name: &'static str,
    pub(super) arguments: RangeInclusive<usize>,
    pub(super) run: fn(&Context, &Lua, &[Value]) -> Result<Returned, Raised>,
}

impl PureFunction {
    /// Returns the text to raise in the script for an error of this function. Luau's own errors are
    /// passed on as they are, except for a lack of memory.
    fn error_text(&self, raised: Raised) -> mlua::Result<String> {
        match raised {
            Raised::Lua(mlua::Error::MemoryError(_)) => Ok(OUT_OF_MEMORY.to_owned()),
            Raised::Lua(error) => Err(error),
            Raised::Misuse(problem) => Ok(format!("{}: {problem}", self.name)),
            Raised::Failure(failure) | Raised::Status { failure, .. } => Ok(failure.to_string()),
        }
    }
}

/// Creates a table that is marked as a JSON array, so that it remains a list if it is empty.
pub fn list(lua: &Lua) -> mlua::Result<Table> {
    let list = lua.create_table()?;
    list.set_metatable(Some(lua.named_registry_value(ARRAY)?))?;
    Ok(list)
}

/// A result for the script.
pub enum Returned {
    /// Any value that mlua can represent.
    Value(Value),
    /// An integer that a double cannot hold exactly. It becomes Luau's type `integer`.
    Integer(i64),
}

impl Returned {
    /// Returns the outcome without an error: the result, or else the digits of an integer.
    pub fn into_outcome(self, lua: &Lua) -> Outcome {
        match self {
            Returned::Value(value) => Ok((Value::Nil, value, Value::Nil)),
            Returned::Integer(integer) => {
                let digits = Value::String(lua.create_string(integer.to_string())?);
                Ok((Value::Nil, Value::Nil, digits))
            }
        }
    }
}

/// Defines these functions and `json.null`, and returns the context that the functions share.
/// [`Context::enter`] runs them, and returns errors as values. `wrap` creates the functions that
/// scripts call, which raise these errors.
pub(crate) fn install(
    lua: &Lua,
    globals: &Table,
    wrap: &Function,
    budget: Arc<CpuBudget>,
    inputs: Inputs,
) -> mlua::Result<Arc<Context>> {
    let array = lua.create_table()?;
    array.set_readonly(true);
    lua.set_named_registry_value(ARRAY, &array)?;
    let context = Arc::new(Context {
        budget,
        memory_bytes: AtomicUsize::new(0),
        inputs,
        array_address: array.to_pointer().addr(),
        array,
    });

    for function in pure_functions() {
        let context = Arc::clone(&context);
        let run = lua.create_function(move |lua, arguments: MultiValue| {
            context.enter(function, lua, arguments)
        })?;
        let wrapped: Function = wrap.call((run, function.table, function.name))?;
        define(lua, globals, function.table, function.name, wrapped)?;
    }

    let json: Table = globals.raw_get("json")?;
    json.raw_set("null", Value::NULL)?;
    Ok(context)
}
