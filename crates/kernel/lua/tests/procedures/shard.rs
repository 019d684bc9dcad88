//! A shard in memory, with a runtime for its calls.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{MemoryShard, MemoryView, Value, View, ViewError, Visit};
use cirrus_lua::{
    Arguments, CallResult, Invocation, LibrarySource, LogSink, Runtime, SqlDatabases, Trace,
    inspect,
};
use cirrus_proto::internal::v1::{OwnSlots, Table};
use cirrus_proto::limits::Limits;
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::{LuaValue, ProcedureDeclaration};
use cirrus_proto::{Failure, Reason};

use super::EXTENSIONS;

pub(crate) struct Shard {
    memory: MemoryShard,
    pub(crate) runtime: Runtime,
    versions: Vec<Bytes>,
    /// Number of effects of the last successful call.
    pub(crate) effects: usize,
    /// CPU time of the last successful call.
    pub(crate) cpu: Duration,
    /// Whether the top level of its library has run for the last successful call.
    pub(crate) ran_top_level: bool,
    /// Number of stored pairs that the last call's scans read.
    pub(crate) pairs_scanned: usize,
    /// Whether the next calls are dry runs, whose writes are dropped.
    pub(crate) dry_run: bool,
    /// The key of the next calls.
    pub(crate) key: Bytes,
    /// Further keys for the next calls.
    pub(crate) more_keys: Vec<Bytes>,
    /// The [`Invocation::patience`] of the next calls.
    pub(crate) patience: Option<Duration>,
    /// The databases for the next calls.
    pub(crate) databases: Option<Box<dyn SqlDatabases>>,
    /// The prefix of keys outside of the calls' scope.
    pub(crate) keys_elsewhere: Vec<u8>,
    /// Records the steps of the next calls.
    pub(crate) trace: Option<Trace>,
}

/// Keys with this prefix are outside of the calls' scope.
pub(crate) const ELSEWHERE: &[u8] = b"elsewhere";

/// Limits with enough time for any correct call, even on a slow and busy machine.
pub(crate) const AMPLE_CPU: Limits = Limits {
    call_cpu_ms: 30_000,
    ..Limits::DEFAULT
};

impl Shard {
    /// Creates a shard whose calls have plenty of time.
    pub(crate) fn new() -> Self {
        Self::with_limits(AMPLE_CPU)
    }

    /// Creates a shard with the default limits, for calls that may run out of time.
    pub(crate) fn hurried() -> Self {
        Self::with_limits(Limits::DEFAULT)
    }

    pub(crate) fn with_limits(limits: Limits) -> Self {
        Shard {
            memory: MemoryShard::starting_at(1_000_000, limits),
            runtime: Runtime::new(limits, EXTENSIONS, 0),
            versions: Vec::new(),
            effects: 0,
            cpu: Duration::ZERO,
            ran_top_level: false,
            pairs_scanned: 0,
            dry_run: false,
            key: Bytes::from_static(b"k"),
            more_keys: Vec::new(),
            patience: None,
            databases: None,
            keys_elsewhere: ELSEWHERE.to_vec(),
            trace: None,
        }
    }

    /// Sends the log lines of all calls to `log`.
    pub(crate) fn with_log(self, log: std::sync::Arc<dyn LogSink>) -> Self {
        Shard {
            runtime: self.runtime.with_log(log),
            ..self
        }
    }

    /// Calls the function `main` of the source, and returns the result as text.
    pub(crate) fn main(&mut self, source: &str, args: &[&[u8]]) -> Result<String, Failure> {
        self.call(source, "main", args)
            .map(|result| String::from_utf8_lossy(&result).into_owned())
    }

    /// Runs `body` as a function with the parameter `key` and further arguments.
    pub(crate) fn run(&mut self, body: &str) -> Result<String, Failure> {
        self.main(&format!("function main(key, ...)\n{body}\nend"), &[])
    }

    /// Calls a function of the source, which becomes a new version of the library `lib`. Applies
    /// the call's writes if it succeeds.
    pub(crate) fn call(
        &mut self,
        source: &str,
        function: &str,
        args: &[&[u8]],
    ) -> Result<Bytes, Failure> {
        let library = self.library(source);
        self.invoke_strings(&library, &[], function, args)
    }

    /// Calls a function of a library that requires others. Passes no arguments except the key.
    pub(crate) fn call_required(
        &mut self,
        library: &LibrarySource,
        required: &[LibrarySource],
        function: &str,
    ) -> Result<Bytes, Failure> {
        self.invoke_strings(library, required, function, &[])
    }

    /// Like [`call`](Self::call), but with typed arguments and result, which are checked against
    /// the source's declarations.
    pub(crate) fn call_typed(
        &mut self,
        source: &str,
        function: &str,
        arguments: Arguments<'_>,
    ) -> Result<LuaValue, Failure> {
        let library = self.library(source);
        let resolve = |_: &str, _| Err(Failure::internal("nothing is required here"));
        let limits = &self.memory.limits;
        let declarations =
            inspect("lib", &library.source, limits, EXTENSIONS, &resolve)?.declarations;
        let declaration = declarations
            .iter()
            .find(|declaration| declaration.name == function);
        match self.invoke(&library, &[], function, declaration, arguments, true)? {
            CallResult::Value(value) => Ok(value),
            CallResult::Bytes(bytes) => panic!("{bytes:?} where a value was asked for"),
        }
    }

    fn library(&mut self, source: &str) -> LibrarySource {
        let source = Bytes::copy_from_slice(source.as_bytes());
        let version = self
            .versions
            .iter()
            .position(|known| *known == source)
            .unwrap_or_else(|| {
                self.versions.push(source.clone());
                self.versions.len() - 1
            });
        LibrarySource {
            name: "lib".to_owned(),
            version: version as u64 + 1,
            source,
            requires: Vec::new(),
            modules: Vec::new(),
        }
    }

    fn invoke_strings(
        &mut self,
        library: &LibrarySource,
        required: &[LibrarySource],
        function: &str,
        args: &[&[u8]],
    ) -> Result<Bytes, Failure> {
        let args: Vec<Bytes> = args
            .iter()
            .map(|&arg| Bytes::copy_from_slice(arg))
            .collect();
        match self.invoke(
            library,
            required,
            function,
            None,
            Arguments::Strings(&args),
            false,
        )? {
            CallResult::Bytes(bytes) => Ok(bytes),
            CallResult::Value(value) => panic!("{value:?} was not asked for"),
        }
    }

    fn invoke(
        &mut self,
        library: &LibrarySource,
        required: &[LibrarySource],
        function: &str,
        declaration: Option<&ProcedureDeclaration>,
        arguments: Arguments<'_>,
        typed_result: bool,
    ) -> Result<CallResult, Failure> {
        let elsewhere = &self.keys_elsewhere[..];
        let scope = |key: &[u8]| match key.starts_with(elsewhere) {
            true => Err(Failure::new(
                Reason::PermissionDenied,
                "the key is outside of the call's scope",
            )),
            false => Ok(()),
        };
        let view = Counting {
            view: &self.memory.view,
            pairs_scanned: Cell::new(0),
        };
        let mut transaction = self.memory.begin_over(&view);
        let invocation = Invocation {
            library,
            required,
            function,
            declaration,
            principal: cirrus_proto::Principal::Cluster,
            key: &self.key,
            more_keys: &self.more_keys,
            arguments,
            typed_result,
            strict_returns: true,
            trace: self.trace.as_ref(),
            handlers: None,
            patience: self.patience,
        };
        let databases = self
            .databases
            .as_mut()
            .map(|databases| &mut **databases as &mut dyn SqlDatabases);
        let outcome = self
            .runtime
            .call(invocation, &mut transaction, &scope, databases);
        self.pairs_scanned = view.pairs_scanned.get();
        let outcome = outcome?;
        let (effects, head) = transaction.finish();
        self.effects = effects.len();
        self.cpu = outcome.cpu;
        self.ran_top_level = outcome.ran_top_level;
        if !self.dry_run {
            self.memory.apply(effects, head);
        }
        Ok(outcome.result)
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Value> {
        self.memory.begin().get(key).unwrap()
    }

    pub(crate) fn text(&self, key: &[u8]) -> Option<String> {
        self.value(key)
            .map(|value| String::from_utf8_lossy(&value.value).into_owned())
    }

    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) {
        let key = Bytes::copy_from_slice(key);
        let value = Bytes::copy_from_slice(value);
        self.memory
            .try_run(|transaction| transaction.put(key, value, 0, 0))
            .unwrap();
    }

    /// Gives the upper half of the slots to another shard. Their keys stay as leftovers.
    pub(crate) fn split(&mut self) {
        self.memory.head.own_slots = Some(OwnSlots {
            first: 0,
            last: 8191,
            shard_count: 2,
            has_leftovers: true,
            kept_slots: None,
        });
    }

    pub(crate) fn advance_clock(&mut self, by_ms: u64) {
        let now_ms = self.memory.head.clock_ms + by_ms;
        self.memory.advance_to(now_ms);
    }
}

/// A view that counts the scanned pairs, and cannot read the key "unreadable".
struct Counting<'a> {
    view: &'a MemoryView,
    pairs_scanned: Cell<usize>,
}

impl View for Counting<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        if key == b"unreadable" {
            return Err(ViewError("not in memory".to_owned()));
        }
        self.view.get(table, key)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.view.scan_in(
            direction,
            table,
            start,
            end,
            &mut |key, value| -> ControlFlow<()> {
                self.pairs_scanned.set(self.pairs_scanned.get() + 1);
                visit(key, value)
            },
        )
    }
}

/// Returns the reason and the message of a call that must fail.
pub(crate) fn failed(outcome: Result<String, Failure>) -> (Reason, String) {
    let failure = outcome.unwrap_err();
    (failure.reason, failure.message)
}

/// Runs the bodies one after another in one shard, and compares what they return.
pub(crate) fn answers(cases: &[(&str, &str)]) {
    let mut shard = Shard::new();
    for (body, expected) in cases {
        assert_eq!(shard.run(body).as_deref(), Ok(*expected), "{body}");
    }
}

/// Runs bodies that each use a function wrongly, and compares the errors.
#[allow(dead_code, reason = "the tests of `cirrus-lua-tyrant` share this file")]
pub(crate) fn misuses(cases: &[(&str, &str)]) {
    let mut shard = Shard::new();
    for (body, expected) in cases {
        assert_eq!(
            failed(shard.run(body)),
            (Reason::ProcedureFailed, format!("lib:2: {expected}")),
            "{body}"
        );
    }
}
