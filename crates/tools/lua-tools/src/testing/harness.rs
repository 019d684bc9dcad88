//! Creates a virtual machine in which a test file runs once, either to list its tests or to run one
//! of them.

mod natives;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_lua::Frame;
use cirrus_lua::extension::{Passed, run_prelude, type_name};
use cirrus_lua::sandbox::{
    Layout, LoadedLibraries, LuaErrorKind, Platform, Requirable, VirtualMachine, classify,
    current_stack, describe,
};
use cirrus_lua_extensions::EXTENSIONS;
use cirrus_proto::limits::Limits;
use mlua::{Function, LuaString, Scope, Table, Value};
use natives::{Typing, difference_for_lua};

use super::report::{TestCall, TestFailure, TestReport};
use super::shards::{CLOCK_BEGINS_MS, Shards};
use super::{TestFile, TestSettings};
use crate::sources::Linker;

pub(super) struct Harness<'a> {
    file: TestFile<'a>,
    bytecode: &'a [u8],
    linker: &'a Linker<'a>,
    settings: &'a TestSettings,
    machine: VirtualMachine,
    /// The file's global variables.
    environment: Table,
    /// The metatables of two kinds of errors: `failure` for failed calls, and `expectation` for
    /// failed expectations.
    failure: Table,
    expectation: Table,
    shards: RefCell<Shards<'a>>,
    last_call: RefCell<Option<TestCall>>,
    /// What the file has required, directly or indirectly.
    libraries: RefCell<LoadedLibraries>,
    modules: Requirable,
    /// The last error that ended a function, recorded before its stack unwound.
    last_error: RefCell<Option<RecordedError>>,
}

/// A value that was raised as an error, and where that happened.
struct RecordedError {
    problem: Value,
    stack: Vec<Frame>,
}

impl<'a> Harness<'a> {
    pub(super) fn new(
        file: TestFile<'a>,
        bytecode: &'a [u8],
        linker: &'a Linker<'a>,
        settings: &'a TestSettings,
    ) -> Result<Self, Box<TestFailure>> {
        let platform = Platform::simulated(CLOCK_BEGINS_MS, settings.seed);

        let machine = VirtualMachine::new(Arc::default(), platform.clone(), EXTENSIONS)?;
        let environment = machine.environment()?;
        let lua = machine.lua();
        let failure = lua.create_table()?;
        let expectation = lua.create_table()?;
        let modules = Requirable::with_capacity(lua, 0)?;
        Ok(Harness {
            file,
            bytecode,
            linker,
            settings,
            environment,
            failure,
            expectation,
            shards: RefCell::new(Shards::new(linker, settings, platform)),
            last_call: RefCell::default(),
            libraries: RefCell::default(),
            modules,
            last_error: RefCell::default(),
            machine,
        })
    }

    /// Returns the names of the file's tests, in the order of the source.
    pub(super) fn list(&self) -> Result<Vec<String>, Box<TestFailure>> {
        self.with_tests(|tests, _| {
            let names = tests.iter().map(|test| test.name.clone());
            Ok(names.collect())
        })
    }

    /// Runs the test with this name.
    pub(super) fn run(&self, name: &str) -> Result<(), Box<TestFailure>> {
        self.with_tests(|tests, record_error| {
            let Some(test) = tests.iter().find(|test| test.name == name) else {
                let message = format!(
                    "the test {name} was missing when the file was loaded again; define the same \
                     tests on every load"
                );
                return Err(Box::new(TestFailure::with_message(message)));
            };
            self.call_protected(&test.function, record_error)?;
            Ok(())
        })
    }

    pub(super) fn report(
        self,
        name: &str,
        took: Duration,
        failure: Option<Box<TestFailure>>,
    ) -> TestReport {
        let output = self.shards.into_inner().output;
        let last_call = self.last_call.into_inner();
        TestReport {
            name: name.to_owned(),
            took,
            failure,
            output,
            last_call,
        }
    }

    /// Runs the file, and passes its tests to `work`, together with the error handler that
    /// [`Harness::call_protected`] needs.
    fn with_tests<R>(
        &self,
        work: impl FnOnce(&[Test], &Function) -> Result<R, Box<TestFailure>>,
    ) -> Result<R, Box<TestFailure>> {
        let limits = Limits {
            call_cpu_ms: self.settings.test_cpu_ms,
            call_memory_bytes: self.settings.test_memory_bytes,
            ..self.settings.limits
        };
        self.machine.begin(&limits, None)?;

        // The Lua functions that borrow the harness only exist within this scope.
        self.machine.lua().scope(|scope| {
            self.define_test_functions(scope)?;
            self.open_api(scope)?;
            let record_error = self.error_recorder(scope)?;
            let main = self.machine.load(self.file.name, self.bytecode)?;
            main.set_environment(self.environment.clone())?;

            let outcome = self
                .call_protected(&main, &record_error)
                .and_then(|returned| work(&self.tests(&returned)?, &record_error));
            self.machine.close_gate()?;
            Ok(outcome)
        })?
    }

    /// Runs expect.luau, which adds the functions for tests to the file's environment.
    fn define_test_functions<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
    ) -> mlua::Result<()> {
        let lua = self.machine.lua();
        let native = lua.create_table()?;
        for (name, typing) in [("call", Typing::Typed), ("call_text", Typing::Text)] {
            let call = scope.create_function(move |lua, given| self.call(lua, given, typing))?;
            native.raw_set(name, call)?;
        }
        native.raw_set(
            "require",
            scope.create_function(move |lua, name| self.require(lua, name))?,
        )?;
        native.raw_set(
            "advance",
            scope.create_function(move |lua, by| self.advance(lua, by))?,
        )?;
        native.raw_set(
            "set_caller",
            scope.create_function(move |_, fields| self.set_caller(&fields))?,
        )?;
        native.raw_set(
            "line",
            scope.create_function(move |lua, ()| Ok(self.line(&current_stack(lua))))?,
        )?;
        native.raw_set(
            "describe",
            lua.create_function(|lua, value: Value| describe(lua, &value, &Layout::REPORT))?,
        )?;
        native.raw_set("difference", lua.create_function(difference_for_lua)?)?;

        let arguments = (&self.environment, &self.failure, &self.expectation, native);
        run_prelude::<()>(lua, include_str!("expect.luau"), arguments)
    }

    /// Lets the file use the procedures' API, such as `kv.get`, outside calls.
    fn open_api<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>) -> mlua::Result<()> {
        let enter = scope.create_function(move |lua, arguments: Passed| {
            let file = self.file.name;
            self.shards()?
                .operate(lua, arguments, &self.machine, file, &self.environment)
        })?;
        self.machine.open_gate(enter)
    }

    /// Returns an error handler for `xpcall`, which records the error before its stack unwinds.
    fn error_recorder<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
    ) -> mlua::Result<Function> {
        scope.create_function(move |lua, problem: Value| {
            let stack = current_stack(lua);
            *self.last_error.borrow_mut() = Some(RecordedError { problem, stack });
            Ok(())
        })
    }

    /// Calls a function without arguments under `xpcall`, with `record_error` as the handler.
    fn call_protected(
        &self,
        function: &Function,
        record_error: &Function,
    ) -> Result<Value, Box<TestFailure>> {
        self.last_error.replace(None);
        let xpcall = self.machine.lua().globals().get::<Function>("xpcall");
        let outcome =
            xpcall.and_then(|xpcall| xpcall.call::<(bool, Value)>((function, record_error)));
        let (recorded_problem, stack) = match self.last_error.take() {
            Some(RecordedError { problem, stack }) => (Some(problem), stack),
            None => (None, Vec::new()),
        };

        let failure = if self.machine.budget().is_exhausted() {
            let limit_ms = self.settings.test_cpu_ms;
            let message =
                format!("the test used more than {limit_ms} ms of CPU time and was killed");
            TestFailure::with_message(message)
        } else {
            match outcome {
                Ok((true, returned)) => return Ok(returned),
                // `xpcall` only returns the error itself if the handler has not run.
                Ok((false, problem)) => self.failure_of_value(recorded_problem.unwrap_or(problem)),
                Err(error) => self.failure_of_error(&error),
            }
        };
        Err(Box::new(self.with_position(failure, stack)))
    }

    /// Converts a raised value to a failure, whose message does not include the position in the
    /// file.
    fn failure_of_value(&self, problem: Value) -> TestFailure {
        match &problem {
            Value::Table(table) if has_metatable(table, &self.expectation) => {
                unmet_expectation(table)
            }
            Value::Table(table) if has_metatable(table, &self.failure) => failed_call(table),
            Value::String(text) => {
                self.failure_of_error(&mlua::Error::RuntimeError(text.to_string_lossy()))
            }
            Value::Error(error) => self.failure_of_error(error),
            other => {
                let described = describe(self.machine.lua(), other, &Layout::REPORT)
                    .unwrap_or_else(|error| error.to_string());
                TestFailure::with_message(format!("the error {described} was raised"))
            }
        }
    }

    /// Like [`Harness::failure_of_value`], for an error that mlua reports.
    fn failure_of_error(&self, error: &mlua::Error) -> TestFailure {
        match classify(error, self.file.name) {
            LuaErrorKind::OutOfMemory => {
                let limit = self.settings.test_memory_bytes;
                TestFailure::with_message(format!(
                    "the test used more than {limit} bytes of memory"
                ))
            }
            LuaErrorKind::Raised { message, line } => {
                TestFailure::at_line(self.file.name, line, &message)
            }
        }
    }

    /// Adds the stack to a failure, and the line in the test file unless it has one.
    fn with_position(&self, failure: TestFailure, stack: Vec<Frame>) -> TestFailure {
        TestFailure {
            line: failure.line.or_else(|| self.line(&stack)),
            stack,
            ..failure
        }
    }

    /// Returns the line of the innermost stack frame that is in the test file.
    fn line(&self, stack: &[Frame]) -> Option<u32> {
        stack
            .iter()
            .find(|frame| frame.source == self.file.name)
            .map(|frame| frame.line)
    }

    fn shards(&self) -> mlua::Result<std::cell::RefMut<'_, Shards<'a>>> {
        self.shards
            .try_borrow_mut()
            .map_err(|_| mlua::Error::runtime("test operations cannot be nested"))
    }

    /// Returns the file's tests in the order of the source: the global ones, and those in the table
    /// that it returned. Of two tests with the same name, the one in that table counts.
    fn tests(&self, returned: &Value) -> Result<Vec<Test>, Box<TestFailure>> {
        let exported = match returned {
            Value::Nil => None,
            Value::Table(table) => Some(table),
            other => {
                let kind = type_name(other);
                let message = format!(
                    "the file returns a {kind}; a test file must return a table of functions, or \
                     nothing"
                );
                return Err(Box::new(TestFailure::with_message(message)));
            }
        };

        let mut by_name = BTreeMap::new();
        collect_tests(&self.environment, &mut by_name)?;
        if let Some(exported) = exported {
            collect_tests(exported, &mut by_name)?;
        }

        let mut tests: Vec<Test> = by_name.into_values().collect();
        tests.sort_by_key(|test| test.line);
        Ok(tests)
    }
}

/// A test in the file.
struct Test {
    name: String,
    line: usize,
    function: Function,
}

/// Adds the table's functions whose names begin with `test`.
fn collect_tests(table: &Table, by_name: &mut BTreeMap<String, Test>) -> mlua::Result<()> {
    for pair in table.pairs::<Value, Value>() {
        let (Value::String(name), Value::Function(function)) = pair? else {
            continue;
        };
        let name = name.to_string_lossy();
        if !name.starts_with("test") {
            continue;
        }

        // A function without a line runs last.
        let line = function.info().line_defined.unwrap_or(usize::MAX);
        let test = Test {
            name,
            line,
            function,
        };
        by_name.insert(test.name.clone(), test);
    }
    Ok(())
}

fn has_metatable(table: &Table, metatable: &Table) -> bool {
    table.metatable().as_ref() == Some(metatable)
}

/// Converts the error that a function of `expect` has raised.
fn unmet_expectation(error: &Table) -> TestFailure {
    TestFailure {
        message: text_field(error, "message").unwrap_or_default(),
        expected: text_field(error, "expected"),
        actual: text_field(error, "actual"),
        // Use the line at which the expectation failed, since the error may have been raised again
        // elsewhere.
        line: error.raw_get("line").ok(),
        ..TestFailure::default()
    }
}

/// Converts the error that a failed call has raised.
fn failed_call(error: &Table) -> TestFailure {
    let parts: Vec<String> = ["reason", "procedure_reason", "message"]
        .into_iter()
        .filter_map(|name| text_field(error, name))
        .collect();
    TestFailure {
        message: parts.join(": "),
        reason: text_field(error, "reason"),
        ..TestFailure::default()
    }
}

/// Returns a table's field; `None` if it is missing, or is no text.
fn text_field(table: &Table, name: &str) -> Option<String> {
    match table.raw_get::<Option<LuaString>>(name) {
        Ok(Some(text)) => Some(text.to_string_lossy()),
        Ok(None) | Err(_) => None,
    }
}
