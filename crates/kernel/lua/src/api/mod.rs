//! The functions that procedures can call: the modern ones ([`kv`], [`sql`], [`log`]), those of an
//! [`extension`], and functions that do not access keys ([`pure`]).
//!
//! The first two groups are lists of [`Operation`]s. Each virtual machine binds every operation to
//! a Lua function once. While a call runs, the operations use its [`Access`] to the shard. Every
//! operation checks its number of arguments, and that the call may use each key.

pub(crate) mod caller;
mod crypto;
pub(crate) mod extension;
mod json;
pub(crate) mod kv;
pub(crate) mod log;
pub(crate) mod pure;
pub(crate) mod registry;
pub(crate) mod sql;
mod status;

use std::any::Any;
use std::ops::{ControlFlow, RangeInclusive};
use std::time::Instant;

use bytes::Bytes;
use cirrus_kv::tables::database_keys::past;
use cirrus_kv::{Transaction, Value as Stored};
use cirrus_proto::merge::Direction;
use cirrus_proto::{Failure, Reason, counted};
use mlua::{Function, Lua, Table, Value};

use crate::KeyScope;
use crate::api::extension::{ActiveExtensions, ExtensionState};
use crate::api::sql::Sql;
use crate::call_log::CallLog;
use crate::handlers::HandlerAccess;
use crate::platform::Platform;
use crate::text::{text, type_name};
use crate::trace::{self, StepDescription, Trace};
use crate::vm::budget::CpuBudget;
use crate::vm::value_stack::{self, Passed};

/// The running call's access to its shard.
pub struct Access<'a, 'v> {
    /// The call's reads and writes.
    pub transaction: &'a mut Transaction<'v>,
    /// The keys that the call may use.
    pub scope: &'a dyn KeyScope,
    /// The call's CPU time.
    pub budget: &'a CpuBudget,
    /// The call's log lines.
    pub log: CallLog<'a>,
    /// The shard's databases; `None` if the call cannot use SQL.
    pub sql: Option<Sql<'a>>,
    /// `None` if the call cannot name handlers.
    pub handlers: Option<HandlerAccess<'a>>,
    /// `None` if no procedure is running.
    pub(crate) identity: Option<caller::Identity<'a>>,
    /// Maximum size of a buffer outside Lua's heap, in bytes. This equals the call's memory limit.
    pub memory_bytes: usize,
    /// An operation that writes to the transaction directly must tell these.
    pub extensions: &'a mut ActiveExtensions,
    /// The call's global variables, once its library has been loaded.
    environment: Option<Table>,
    /// Whether an operation has taken them.
    pub(crate) has_exposed_environment: bool,
    /// The node's clock, or a simulated one in a test.
    pub platform: Platform,
    /// The last failure that an operation raised. If the call's final error message ends with its
    /// text, the call fails with this failure's reason.
    pub(crate) raised: Option<RaisedFailure>,
    /// A failure of the node. The call fails with it, even if the script caught the error.
    pub fault: Option<Failure>,
    trace: Option<&'a Trace>,
    /// The line that the running operation has logged.
    logged: String,
    /// For the trace: what the running operation is about, unless that is its first argument.
    described: Option<StepDescription>,
}

/// A failure that was raised in a script.
pub(crate) struct RaisedFailure {
    /// The error as the script saw it.
    pub(crate) text: String,
    pub(crate) failure: Failure,
}

impl<'a, 'v> Access<'a, 'v> {
    /// Creates the access for a call without SQL.
    pub fn new(
        transaction: &'a mut Transaction<'v>,
        scope: &'a dyn KeyScope,
        budget: &'a CpuBudget,
        log: CallLog<'a>,
        trace: Option<&'a Trace>,
        extensions: &'a mut ActiveExtensions,
    ) -> Self {
        Access {
            memory_bytes: transaction.limits().call_memory_bytes,
            transaction,
            scope,
            budget,
            log,
            sql: None,
            handlers: None,
            identity: None,
            extensions,
            environment: None,
            has_exposed_environment: false,
            platform: Platform::default(),
            raised: None,
            fault: None,
            trace,
            logged: String::new(),
            described: None,
        }
    }

    /// Whether the call's steps are recorded.
    #[inline]
    pub fn is_traced(&self) -> bool {
        self.trace.is_some()
    }

    /// Gives the running operation's step its key and its text. Call this only if the call
    /// [is traced](Self::is_traced). Neither may have values, which the caller might not be allowed
    /// to read.
    pub fn describe_step(&mut self, key: Bytes, text: String) {
        self.described = Some(StepDescription { key, text });
    }

    /// Sets the call's global variables.
    pub fn set_environment(&mut self, environment: Table) {
        self.environment = Some(environment);
    }

    /// Returns the call's global variables, for code that may do anything with them. No later call
    /// will see them, nor anything that they lead to.
    pub fn expose_environment(&mut self) -> Option<Table> {
        self.has_exposed_environment = true;
        self.environment.clone()
    }

    /// Checks that the call may change a key, and notes the change for the scans that are under
    /// way. Every write to a key begins here.
    fn begin_write(&mut self, key: &[u8]) -> Result<(), Failure> {
        self.scope.check_write(key)?;
        self.extensions.note_write(key);
        Ok(())
    }

    /// Stores a value: see [`Transaction::put`].
    pub fn put(
        &mut self,
        key: Bytes,
        value: Bytes,
        expires_at_ms: u64,
        flags: u32,
    ) -> Result<u64, Failure> {
        self.begin_write(&key)?;
        self.transaction.put(key, value, expires_at_ms, flags)
    }

    /// Appends to the stored value, keeping its expiry and flags. Returns the new size, in bytes.
    pub fn append(&mut self, key: Bytes, tail: Bytes) -> Result<usize, Failure> {
        let appended = match self.transaction.get(&key)? {
            Some(found) => Stored {
                value: Bytes::from([found.value, tail].concat()),
                ..found
            },
            None => Stored {
                value: tail,
                ..Stored::default()
            },
        };

        let size = appended.value.len();
        self.put(key, appended.value, appended.expires_at_ms, appended.flags)?;
        Ok(size)
    }

    /// Removes a key: see [`Transaction::delete`].
    pub fn delete(&mut self, key: &[u8]) -> Result<Option<Stored>, Failure> {
        self.begin_write(key)?;
        self.transaction.delete(key)
    }

    /// Visits the live pairs with `start <= key < end` in byte order, as long as `visit` returns
    /// true and the call has CPU time left.
    pub fn scan(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        visit: impl FnMut(&[u8], Bytes) -> mlua::Result<bool>,
    ) -> Result<(), Raised> {
        self.scan_in(Direction::Ascending, start, end, visit)
    }

    /// Like [`Self::scan`], in either direction.
    fn scan_in(
        &self,
        direction: Direction,
        start: &[u8],
        end: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], Bytes) -> mlua::Result<bool>,
    ) -> Result<(), Raised> {
        self.scope.check_scan(start, end)?;

        // Expired and hidden keys are skipped. There may be millions of them in a row, so the time
        // is checked for them, too.
        let mut visit_if_shown = |key: &[u8], stored: Option<Stored>| -> mlua::Result<bool> {
            let shown = stored.filter(|_| self.scope.shows(key));
            check_budget(self.budget)?;
            match shown {
                Some(shown) => visit(key, shown.value),
                None => Ok(true),
            }
        };

        // The transaction's scan cannot pass an error on, so the last outcome is checked after it.
        let mut last_outcome = Ok(true);
        let reach = self.scope.reach();
        self.transaction
            .scan_within(direction, reach, start, end, &mut |key, stored| {
                last_outcome = visit_if_shown(key, stored);
                match last_outcome {
                    Ok(true) => ControlFlow::Continue(()),
                    Ok(false) | Err(_) => ControlFlow::Break(()),
                }
            })?;
        last_outcome?;
        Ok(())
    }

    /// Returns an extension's state.
    ///
    /// Fails with INTERNAL if none has this type.
    pub fn state<S: ExtensionState>(&mut self) -> Result<&mut S, Failure> {
        for state in &mut self.extensions.states {
            let state: &mut dyn Any = &mut **state;
            if let Some(state) = state.downcast_mut() {
                return Ok(state);
            }
        }
        Err(Failure::bug("the runtime lacks an extension's state"))
    }

    /// Returns the call's key, whose user owns what the call stores besides keys. `None` if it
    /// cannot store such things.
    #[inline]
    pub fn call_key(&self) -> Option<&'a Bytes> {
        self.handlers.map(|handlers| handlers.key)
    }

    /// Converts a key argument. Checks that the key is neither empty nor too long, and that the
    /// call may read it.
    pub fn key(&self, lua: &Lua, value: &Value) -> Result<Bytes, Raised> {
        self.check_key(expect_text(lua, "key", value)?)
    }

    /// Like [`Self::key`], for an operation's first argument.
    #[inline]
    pub fn first_key(&self, lua: &Lua, arguments: &Passed) -> Result<Bytes, Raised> {
        self.check_key(expect_text_at(lua, "key", arguments, 0)?)
    }

    #[inline]
    fn check_key(&self, key: Bytes) -> Result<Bytes, Raised> {
        let limit = self.transaction.limits().key_bytes;
        if key.is_empty() {
            return Err(Failure::new(Reason::KeyEmpty, "key is empty")
                .with("field", "key")
                .into());
        }
        if key.len() > limit {
            return Err(Failure::too_large(Reason::KeyTooLarge, "key", key.len(), limit).into());
        }
        self.scope.check(&key)?;
        Ok(key)
    }

    /// Runs one operation for the script. The first argument is the operation's index, which the
    /// prelude adds. Returns three values: the error to raise, or nil, and the operation's two
    /// results.
    pub fn enter(&mut self, lua: &Lua, mut arguments: Passed) -> Outcome {
        let index = arguments.take_index(lua);
        let Some(&operation) = index.and_then(|index| self.extensions.operations.get(index)) else {
            return Err(mlua::Error::runtime(
                "no such operation in the Lua runtime; this is a bug in Cirrus, please report it",
            ));
        };

        // If the trace is full, do not spend time on further steps.
        self.trace = self.trace.filter(|trace| !trace.is_full());
        let began = self.trace.map(|_| Instant::now());
        let outcome = self.run(operation, lua, &arguments);
        if let (Some(trace), Some(began)) = (self.trace, began) {
            let description = self.take_step_description(lua, &arguments, &outcome);
            trace.record(operation.full_name(), began, description);
        }

        match outcome {
            Ok((first, second)) => Ok((Value::Nil, first, second)),
            Err(raised) => raise_text(lua, &self.note_error(operation, raised)?),
        }
    }

    /// Describes the operation that has just run, for the trace.
    fn take_step_description(
        &mut self,
        lua: &Lua,
        arguments: &Passed,
        outcome: &Answer,
    ) -> StepDescription {
        // Some operations, such as those of SQL, describe themselves.
        if let Some(mut description) = self.described.take() {
            if let Err(raised) = outcome {
                description.text = format!("{raised}: {}", description.text);
            }
            return description;
        }

        let text = match outcome {
            Ok(_) => std::mem::take(&mut self.logged),
            Err(raised) => raised.to_string(),
        };
        let key = trace::key(lua, arguments);
        StepDescription { key, text }
    }

    /// Remembers an operation's failure for the end of the call, and returns the text to raise in
    /// the script. Luau's own errors are passed on as they are.
    fn note_error(&mut self, operation: &Operation, raised: Raised) -> mlua::Result<String> {
        let (text, failure) = match raised {
            Raised::Lua(error) => return Err(error),
            // Wrong arguments are an ordinary error of the script, with no failure to remember.
            Raised::Misuse(problem) => return Ok(format!("{}: {problem}", operation.name)),
            Raised::Status { text, failure } => (text, failure),
            Raised::Failure(failure) => {
                // These are failures of the node, not errors in the statement or key, so no script
                // should continue after them.
                if failure.is_node_fault() {
                    self.fault = Some(failure.clone());
                }
                // A script that retried with `pcall` would only hold up its shard.
                if failure.is_deferred() || self.transaction.scheduling().needs_prefetch() {
                    self.budget.exhaust();
                }
                (failure.to_string(), failure)
            }
        };

        self.raised = Some(RaisedFailure {
            text: text.clone(),
            failure,
        });
        Ok(text)
    }

    fn run(&mut self, operation: &Operation, lua: &Lua, arguments: &Passed) -> Answer {
        check_argument_count(&operation.arguments, arguments.count())?;
        match operation.body {
            Body::OnValues(run) => run(self, lua, &arguments.values(lua)?),
            Body::OnStack(run) => run(self, lua, arguments),
        }
    }
}

/// The "table" of operations that scripts cannot use. Only `prelude.luau` and an extension's own
/// Lua code use them.
pub(crate) const INTERNAL: &str = "(internal)";

/// The end of a range of argument counts that has no maximum.
pub const MANY: usize = usize::MAX;

/// In place of a number of results: the second result is left out if it is nil. `prelude.luau` has
/// the same constant.
pub(crate) const ONE_OR_TWO: u8 = 3;

/// A function that procedures can call.
pub struct Operation {
    /// The global table that contains the function; `None` for a global function.
    pub(crate) table: Option<&'static str>,
    pub(crate) name: &'static str,
    pub(crate) arguments: RangeInclusive<usize>,
    /// Number of values that it returns: 1, 2 or [`ONE_OR_TWO`]. 0 marks an operation for
    /// `prelude.luau`, which returns the error to raise, or nil.
    pub(crate) returns: u8,
    body: Body,
}

#[derive(Clone, Copy)]
enum Body {
    OnValues(Run),
    OnStack(RunOnStack),
}

/// Runs an operation with its arguments, whose number has been checked.
pub type Run = fn(&mut Access<'_, '_>, &Lua, &[Value]) -> Answer;

/// Like [`Run`], for the most frequent operations. It saves a handle for each key and value.
pub type RunOnStack = fn(&mut Access<'_, '_>, &Lua, &Passed) -> Answer;

impl Operation {
    /// Describes a global function with one result.
    pub const fn global(
        name: &'static str,
        arguments: RangeInclusive<usize>,
        run: Run,
    ) -> Operation {
        Operation {
            table: None,
            name,
            arguments,
            returns: 1,
            body: Body::OnValues(run),
        }
    }

    /// Describes a function with one result, which reads its arguments from the stack. It is global
    /// without a `table`.
    pub const fn on_stack(
        table: Option<&'static str>,
        name: &'static str,
        arguments: RangeInclusive<usize>,
        run: RunOnStack,
    ) -> Operation {
        Operation {
            table,
            name,
            arguments,
            returns: 1,
            body: Body::OnStack(run),
        }
    }

    /// Returns the same function with another number of [results](Self::returns).
    const fn returning(self, returns: u8) -> Operation {
        Operation { returns, ..self }
    }

    /// Describes a function in a global table, with one result.
    pub const fn in_table(
        table: &'static str,
        name: &'static str,
        arguments: RangeInclusive<usize>,
        run: Run,
    ) -> Operation {
        Operation {
            table: Some(table),
            ..Operation::global(name, arguments, run)
        }
    }

    /// Describes an operation that only the Lua code of this crate or of an extension can use.
    pub const fn internal(
        name: &'static str,
        arguments: RangeInclusive<usize>,
        returns: u8,
        run: Run,
    ) -> Operation {
        Operation {
            table: Some(INTERNAL),
            name,
            arguments,
            returns,
            body: Body::OnValues(run),
        }
    }

    /// Returns the name that scripts use.
    fn full_name(&self) -> String {
        match self.table {
            None | Some(INTERNAL) => self.name.to_owned(),
            Some(table) => format!("{table}.{}", self.name),
        }
    }
}

/// The results of an operation. For most operations, the second is nil.
pub type Answer = Result<(Value, Value), Raised>;

/// Returns a single result.
#[inline]
pub fn one(value: impl Into<Option<Value>>) -> Answer {
    Ok((value.into().unwrap_or(Value::Nil), Value::Nil))
}

/// What a Rust function returns to the Lua code that wraps it: the error to raise, or nil, and then
/// two results.
pub type Outcome = mlua::Result<(Value, Value, Value)>;

/// Returns the outcome that raises this text as an error.
pub fn raise_text(lua: &Lua, text: &str) -> Outcome {
    let error = Value::String(lua.create_string(text)?);
    Ok((error, Value::Nil, Value::Nil))
}

/// The reason why an operation did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum Raised {
    /// The engine or the shard's scope refused the operation. The script can catch this error.
    #[error(transparent)]
    Failure(#[from] Failure),
    /// The script itself raised this failure. If it catches the error, it gets `text`.
    #[error("{text}")]
    Status {
        /// The error as the script sees it.
        text: String,
        /// The error as the client sees it.
        failure: Failure,
    },
    /// The script passed wrong arguments.
    #[error("{0}")]
    Misuse(String),
    /// An error from Luau: out of memory or time.
    #[error(transparent)]
    Lua(#[from] mlua::Error),
}

fn check_argument_count(expected: &RangeInclusive<usize>, count: usize) -> Result<(), Raised> {
    if expected.contains(&count) {
        return Ok(());
    }
    Err(Raised::Misuse(format!(
        "expected {}, got {count}",
        argument_count(expected)
    )))
}

/// Returns the expected number of arguments in words, for error messages.
pub fn argument_count(expected: &RangeInclusive<usize>) -> String {
    match (*expected.start(), *expected.end()) {
        (least, MANY) => format!("at least {}", counted(least, "argument")),
        (least, most) if least == most => counted(least, "argument"),
        (least, most) => format!("{least} to {most} arguments"),
    }
}

/// Returns the bytes of a string or number argument.
pub fn expect_text(lua: &Lua, name: &str, value: &Value) -> Result<Bytes, Raised> {
    text(lua, value)?.ok_or_else(|| not_text(name, value))
}

/// Like [`expect_text`], for the argument at a position, counted from 0.
#[inline]
pub fn expect_text_at(
    lua: &Lua,
    name: &str,
    arguments: &Passed,
    position: usize,
) -> Result<Bytes, Raised> {
    match arguments.text(lua, position)? {
        Some(bytes) => Ok(bytes),
        None => Err(not_text(name, &arguments.value(lua, position)?)),
    }
}

fn not_text(name: &str, value: &Value) -> Raised {
    let got = type_name(value);
    Raised::Misuse(format!("{name} must be a string or a number, got {got}"))
}

/// Creates a Lua string.
pub fn string(lua: &Lua, bytes: &[u8]) -> Result<Value, Raised> {
    Ok(Value::String(value_stack::create_string(lua, bytes)?))
}

/// Creates a list in which each key is followed by its value.
pub fn flat_pairs(lua: &Lua, pairs: &[(Bytes, Bytes)]) -> mlua::Result<Table> {
    value_stack::build(lua, |builder| {
        let list = builder.push_list(2 * pairs.len());
        let strings = pairs.iter().flat_map(|(key, value)| [key, value]);
        for (bytes, position) in strings.zip(1..) {
            builder.push_string(bytes);
            builder.set_element(list, position);
        }
        builder.pop()
    })
}

/// Returns the first key after all keys that begin with `prefix`; `None` if there is none.
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    Some(past(prefix)).filter(|end| !end.is_empty())
}

/// Fails if the CPU time is used up. Rust functions that may run for a long time must call this
/// regularly, since Luau only interrupts Lua code.
#[inline]
pub fn check_budget(budget: &CpuBudget) -> mlua::Result<()> {
    if budget.is_exhausted() {
        return Err(mlua::Error::runtime(
            "out of CPU time; do less work in each call",
        ));
    }
    Ok(())
}

/// Number of bytes that are processed between two checks of the clock. MD5 takes about a tenth of a
/// millisecond for them.
pub const PIECE_BYTES: usize = 64 * 1024;

/// Passes bytes to `take` piece by piece, as long as the call has CPU time left.
pub fn in_pieces(
    budget: &CpuBudget,
    bytes: &[u8],
    mut take: impl FnMut(&[u8]),
) -> mlua::Result<()> {
    for piece in bytes.chunks(PIECE_BYTES) {
        check_budget(budget)?;
        take(piece);
    }
    Ok(())
}

/// Returns the value of a hexadecimal digit in upper or lower case.
pub fn hex_value(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).map(|value| value as u8)
}

/// Returns a byte's two hexadecimal digits, in lower case.
#[inline]
fn hex_digits(byte: u8) -> [u8; 2] {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let high = DIGITS[usize::from(byte >> 4)];
    let low = DIGITS[usize::from(byte & 0x0f)];
    [high, low]
}

/// Defines a function, globally or in a global table, which is created if necessary.
pub(crate) fn define(
    lua: &Lua,
    globals: &Table,
    table: Option<&str>,
    name: &str,
    function: Function,
) -> mlua::Result<()> {
    let Some(table) = table else {
        return globals.raw_set(name, function);
    };
    match globals.raw_get::<Option<Table>>(table)? {
        Some(table) => table.raw_set(name, function),
        None => globals.raw_set(table, lua.create_table_from([(name, function)])?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_before_the_next_one() {
        assert_eq!(prefix_end(b"ab"), Some(b"ac".to_vec()));
        assert_eq!(prefix_end(b"a\xff\xff"), Some(b"b".to_vec()));
        assert_eq!(prefix_end(b"\xff"), None);
        assert_eq!(prefix_end(b""), None);
    }
}
