//! What a call gets, and what it returns.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::Principal;
use cirrus_proto::v1::{LuaValue, ProcedureDeclaration};

use crate::handlers::Handlers;
use crate::library::LibrarySource;
use crate::trace::Trace;

/// A call to run: the function, its keys and arguments, and the settings for this call.
#[derive(Clone, Copy, Debug)]
pub struct Invocation<'a> {
    /// The library that exports the function.
    pub library: &'a LibrarySource,
    /// All libraries that `library` requires, directly or indirectly. Each comes after those that
    /// it requires itself.
    pub required: &'a [LibrarySource],
    /// The function's name.
    pub function: &'a str,
    /// The function's declaration.
    pub declaration: Option<&'a ProcedureDeclaration>,
    /// Whom `caller()` describes.
    pub principal: Principal<'a>,
    /// The function's first argument.
    pub key: &'a Bytes,
    /// Further keys, which are the function's next arguments.
    pub more_keys: &'a [Bytes],
    /// The remaining arguments.
    pub arguments: Arguments<'a>,
    /// Whether to return a [`CallResult::Value`], which may also be nil or false. Otherwise, a call
    /// that returns nil or false fails.
    pub typed_result: bool,
    /// Whether a call with a typed result fails if a return value after the first is not nil.
    pub strict_returns: bool,
    /// If set, the call can set timers and send messages.
    pub handlers: Option<&'a dyn Handlers>,
    /// If set, records the call's operations.
    pub trace: Option<&'a Trace>,
    /// Maximum CPU time, if it is less than the call's limit. After that, or after ten times as
    /// much elapsed time, the call fails with CALL_TIMEOUT. Set this if other tasks are waiting for
    /// the call's thread.
    pub patience: Option<Duration>,
}

/// A function's arguments after its keys.
#[derive(Clone, Copy, Debug)]
pub enum Arguments<'a> {
    /// Arguments as Lua strings.
    Strings(&'a [Bytes]),
    /// Arguments as values with types, nested up to
    /// [`VALUE_DEPTH_MAX`](cirrus_proto::value::VALUE_DEPTH_MAX) levels.
    Values(&'a [LuaValue]),
}

impl Arguments<'_> {
    pub(crate) fn count(self) -> usize {
        match self {
            Arguments::Strings(strings) => strings.len(),
            Arguments::Values(values) => values.len(),
        }
    }
}

/// A function's result.
#[derive(Clone, Debug, PartialEq)]
pub enum CallResult {
    /// The result as bytes, converted as in Tokyo Tyrant: numbers and strings are unchanged, true
    /// becomes "true", and a table becomes its first element.
    Bytes(Bytes),
    /// The exact value, with its type.
    Value(LuaValue),
}

/// The outcome of a successful call.
#[derive(Clone, Debug, PartialEq)]
pub struct CallOutcome {
    /// The function's result.
    pub result: CallResult,
    /// CPU time that the call used, without that for compiling, loading and analysing its library.
    /// It may be up to 0.2 ms too large, since reading the CPU clock would cost more than most
    /// calls do.
    pub cpu: Duration,
    /// Memory that the call and its libraries' top levels allocated on the heap, including garbage,
    /// in bytes.
    pub memory_bytes: usize,
    /// Whether those top levels had to run for this call.
    pub ran_top_level: bool,
}
