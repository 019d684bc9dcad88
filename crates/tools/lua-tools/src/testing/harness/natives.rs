//! The Rust functions with which expect.luau implements the functions for tests: calls, libraries,
//! the clock.

use bytes::Bytes;
use cirrus_lua::extension::{integer, text, type_name};
use cirrus_lua::modules::Required;
use cirrus_lua::sandbox::{
    Layout, Outcome, Returned, ScriptError, compile, describe, from_lua, raise_text, to_lua,
};
use cirrus_lua::{CallResult, LibrarySource};
use cirrus_proto::internal::v1::{Caller, CallerKind};
use cirrus_proto::v1::{CallRequest, LuaValue};
use cirrus_proto::{Failure, code_name};
use mlua::{Lua, LuaString, MultiValue, Table, Value};

use super::Harness;
use crate::testing::difference::difference;
use crate::testing::report::TestCall;
use crate::testing::shards::CallReport;

/// How a call passes its arguments and its result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Typing {
    /// With their types, as `call` does.
    Typed,
    /// As strings, as `call_text` does.
    Text,
}

/// Why the arguments of `call` or `call_text` make no request.
enum RequestError {
    /// The test has passed wrong arguments, as this message explains.
    Misuse(String),
    Lua(mlua::Error),
}

impl From<mlua::Error> for RequestError {
    fn from(error: mlua::Error) -> Self {
        RequestError::Lua(error)
    }
}

impl Harness<'_> {
    /// Runs a call, and records it as the test's last one. `given` has the procedure's name, its
    /// key or keys, and its arguments.
    pub(super) fn call(&self, lua: &Lua, given: MultiValue, typing: Typing) -> Outcome {
        let after_procedure = given.iter().skip(1);
        let arguments = after_procedure
            .map(|value| describe(lua, value, &Layout::REPORT))
            .collect::<mlua::Result<_>>()?;
        let request = match self.request(lua, given, typing) {
            Ok(request) => request,
            Err(RequestError::Misuse(message)) => return raise_text(lua, &message),
            Err(RequestError::Lua(error)) => return Err(error),
        };

        let CallReport {
            outcome,
            steps,
            writes,
        } = self.shards()?.call(&request, None);
        let record_call = |outcome| {
            *self.last_call.borrow_mut() = Some(TestCall {
                procedure: request.procedure.clone(),
                arguments,
                outcome,
                steps,
                writes,
            });
        };

        let result = match outcome {
            Ok(CallResult::Value(value)) => to_lua(self.machine.context(), lua, &value)?,
            Ok(CallResult::Bytes(bytes)) => {
                Returned::Value(Value::String(lua.create_string(bytes)?))
            }
            Err(failure) => {
                let answer = self.raise_failure(lua, &failure)?;
                record_call(Err(failure));
                return Ok(answer);
            }
        };
        let described = match &result {
            Returned::Value(value) => describe(lua, value, &Layout::REPORT)?,
            Returned::Integer(integer) => integer.to_string(),
        };
        record_call(Ok(described));
        result.into_outcome(lua)
    }

    /// Parses what a test has passed to `call` or `call_text`.
    fn request(
        &self,
        lua: &Lua,
        given: MultiValue,
        typing: Typing,
    ) -> Result<CallRequest, RequestError> {
        let mut given = given.into_iter();
        let procedure = parse_procedure(given.next())?;
        let mut keys = parse_keys(lua, given.next())?.into_iter();
        let Some(key) = keys.next() else {
            let message =
                "call: the key must be a string, a number or a table of them, got nothing";
            return Err(RequestError::Misuse(message.to_owned()));
        };

        let mut request = CallRequest {
            procedure,
            key,
            more_keys: keys.collect(),
            typed_result: typing == Typing::Typed,
            ..CallRequest::default()
        };
        for (number, argument) in (1..).zip(given) {
            match typing {
                Typing::Typed => request.values.push(self.typed_argument(number, &argument)?),
                Typing::Text => request.args.push(text_argument(lua, number, &argument)?),
            }
        }
        Ok(request)
    }

    /// Converts an argument of `call`. `number` is its position for messages.
    fn typed_argument(&self, number: usize, argument: &Value) -> Result<LuaValue, RequestError> {
        let bytes_max = self.settings.limits.write_set_bytes;
        let failure = match from_lua(
            self.machine.context(),
            self.machine.lua(),
            argument,
            bytes_max,
        ) {
            Ok(value) => return Ok(value),
            Err(ScriptError::Lua(error)) => return Err(error.into()),
            Err(ScriptError::Failure(failure)) => failure,
        };

        // The conversion is made for results, and its messages say so.
        let problem = failure
            .message
            .strip_prefix("the procedure's result ")
            .unwrap_or(&failure.message);
        let message = format!("call: argument {number} {problem}");
        Err(RequestError::Misuse(message))
    }

    /// Implements `require` for the test file.
    pub(super) fn require(&self, lua: &Lua, name: Value) -> Outcome {
        let Value::String(name) = name else {
            return misuse(lua, "require takes the name of a library, got", &name);
        };
        match self.load_required(&name.to_string_lossy()) {
            Ok(exports) => return_value(exports.map_or(Value::Nil, Value::Table)),
            Err(ScriptError::Failure(failure)) => self.raise_failure(lua, &failure),
            Err(ScriptError::Lua(error)) => Err(error),
        }
    }

    /// Returns the exports of a library or a module. Runs it, after all that it requires, unless
    /// they have run before.
    fn load_required(&self, written: &str) -> Result<Option<Table>, ScriptError> {
        match self.linker.required_by_test(written)? {
            Required::Module(module) => self.load_module(&module.path),
            Required::Library { name, version, .. } => {
                let linked = self.linker.find(&name, version)?;
                self.load_libraries(linked.in_load_order())?;
                let loaded = self.libraries.borrow();
                Ok(loaded.get(&name, linked.source.version).cloned())
            }
        }
    }

    fn load_module(&self, path: &str) -> Result<Option<Table>, ScriptError> {
        if let Some(exports) = self.modules.module(path)? {
            return Ok(Some(exports));
        }

        let linked = self.linker.link_module(path)?;
        self.load_libraries(linked.required.iter())?;
        self.modules
            .add_pins(&linked.source.requires, &self.libraries.borrow())?;
        for module in &linked.source.modules {
            if self.modules.module(&module.path)?.is_none() {
                let bytecode = compile(&module.path, &module.source)?;
                let main = self.machine.load(&module.path, &bytecode)?;
                self.machine.define_module(module, &main, &self.modules)?;
            }
        }
        Ok(self.modules.module(path)?)
    }

    fn load_libraries<'l>(
        &self,
        libraries: impl Iterator<Item = &'l LibrarySource>,
    ) -> Result<(), ScriptError> {
        let mut loaded = self.libraries.borrow_mut();
        for library in libraries {
            if loaded.get(&library.name, library.version).is_none() {
                self.machine.add_library(library, &mut loaded)?;
            }
        }
        Ok(())
    }

    /// Implements `set_caller`. expect.luau has checked the fields, and encoded the claims.
    pub(super) fn set_caller(&self, fields: &Table) -> mlua::Result<()> {
        let field = |name: &str| -> mlua::Result<Bytes> {
            let text: Option<LuaString> = fields.raw_get(name)?;
            Ok(text
                .map(|text| Bytes::copy_from_slice(&text.as_bytes()))
                .unwrap_or_default())
        };
        let account = field("account")?;
        let user = field("user")?;

        let mut caller = Caller::default();
        if !account.is_empty() {
            caller.set_kind(CallerKind::Account);
            caller.name = account;
            caller.only_user = user;
        } else if !user.is_empty() {
            caller.set_kind(CallerKind::Jwt);
            caller.name = user;
            caller.claims = field("claims")?;
            caller.roles = fields.raw_get("roles")?;
        }
        if !caller.roles.is_empty() && self.settings.roles.is_none() {
            let problem = "set_caller: roles need a project; run the test in a project that \
                           defines the roles";
            return Err(mlua::Error::runtime(problem));
        }
        self.shards()?.caller = caller;
        Ok(())
    }

    /// Implements `advance`, which moves the clock by some milliseconds and returns the new time.
    pub(super) fn advance(&self, lua: &Lua, by: Value) -> Outcome {
        let Some(by_ms) = integer(&by).and_then(|by_ms| u64::try_from(by_ms).ok()) else {
            let problem = "advance takes a non-negative whole number of milliseconds, got";
            return misuse(lua, problem, &by);
        };
        match self.shards()?.advance(by_ms, self.machine.budget()) {
            Ok(now_ms) => return_value(Value::Number(now_ms as f64)),
            Err(failure) => self.raise_failure(lua, &failure),
        }
    }

    /// Returns the answer that raises a failure, as the table that tests receive as an error.
    fn raise_failure(&self, lua: &Lua, failure: &Failure) -> Outcome {
        let metadata = &failure.metadata;
        let line: Option<u32> = metadata.get("line").and_then(|line| line.parse().ok());

        let table = lua.create_table()?;
        table.raw_set("reason", failure.reason.as_str())?;
        table.raw_set("message", failure.message.as_str())?;
        table.raw_set("code", code_name(failure.code()))?;
        table.raw_set("line", line)?;
        for name in ["library", "function", "procedure_reason"] {
            table.raw_set(name, metadata.get(name).map(String::as_str))?;
        }

        let pairs = metadata
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()));
        table.raw_set("metadata", lua.create_table_from(pairs)?)?;
        table.set_metatable(Some(self.failure.clone()))?;
        Ok((Value::Table(table), Value::Nil, Value::Nil))
    }
}

fn parse_procedure(given: Option<Value>) -> Result<String, RequestError> {
    if let Some(Value::String(procedure)) = &given {
        return Ok(procedure.to_string_lossy());
    }
    let got = given.as_ref().map_or("nothing", type_name);
    let message = format!("call: the procedure must be a string, got {got}");
    Err(RequestError::Misuse(message))
}

/// Parses one key, or a table of keys.
fn parse_keys(lua: &Lua, given: Option<Value>) -> Result<Vec<Bytes>, RequestError> {
    let values = match given {
        Some(Value::Table(table)) => table
            .sequence_values::<Value>()
            .collect::<mlua::Result<Vec<_>>>()?,
        Some(single) => vec![single],
        None => Vec::new(),
    };

    let mut keys = Vec::with_capacity(values.len());
    for value in &values {
        let Some(key) = text(lua, value)? else {
            let got = type_name(value);
            let message = format!("call: a key must be a string or a number, got {got}");
            return Err(RequestError::Misuse(message));
        };
        keys.push(key);
    }
    Ok(keys)
}

/// Converts an argument of `call_text`. `number` is its position for messages.
fn text_argument(lua: &Lua, number: usize, argument: &Value) -> Result<Bytes, RequestError> {
    text(lua, argument)?.ok_or_else(|| {
        let got = type_name(argument);
        RequestError::Misuse(format!(
            "call_text: argument {number} must be a string or a number, got {got}"
        ))
    })
}

fn return_value(value: Value) -> Outcome {
    Ok((Value::Nil, value, Value::Nil))
}

/// Raises `problem`, followed by the type of the wrong argument.
fn misuse(lua: &Lua, problem: &str, argument: &Value) -> Outcome {
    raise_text(lua, &format!("{problem} {}", type_name(argument)))
}

/// Compares two values. Returns an error message if that is not possible, and the path of the first
/// difference if there is one.
pub(super) fn difference_for_lua(
    lua: &Lua,
    (left, right): (Value, Value),
) -> mlua::Result<(Option<String>, Option<String>)> {
    Ok(match difference(lua, &left, &right) {
        Ok(path) => (None, path),
        Err(mlua::Error::RuntimeError(problem)) => (Some(problem), None),
        Err(other) => return Err(other),
    })
}
