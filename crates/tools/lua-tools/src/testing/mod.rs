//! Tests libraries without a server: a test file runs against shards in memory, with the same Lua
//! runtime as on a server.
//!
//! The tests are the functions in a test file whose names begin with `test`, whether they are
//! global or in the table that the file returns. They run one after another, in the order of the
//! source. Each starts afresh: with a new virtual machine, in which the file runs from its
//! beginning; with empty shards; with the clock at the beginning of 2026, until the test moves it;
//! and with random numbers that depend only on the seed.
//!
//! A test can use everything that a procedure can. It also has these functions:
//!
//! | call | result |
//! | --- | --- |
//! | `call("library.function", key, …)` | the result of a call, which runs as on a server: in a separate environment, on the key's shard, and subject to the usual limits and the function's declaration. If it succeeds, its writes are kept. Arguments and result have types. Instead of one key, a table of several is allowed. A failure raises a table with `reason`, `message`, `line`, `code`, `procedure_reason`, `metadata` |
//! | `call_text("library.function", key, …)` | the same, but untyped: the arguments and the result are strings |
//! | `expect.equal(actual, expected[, message])` | nothing; fails the test if they differ. Tables are compared by their contents |
//! | `expect.error(reason, function, …)` | the error that the function raised; fails the test if it raised none, or if the error has another reason. `reason` may also be the procedure's own reason or the status code |
//! | `expect.match(text, pattern[, message])` | nothing; fails the test if the text does not match the Lua pattern |
//! | `set_caller({account=, user=, claims=, roles=})` | nothing; sets what `caller()` returns in the next calls. With `roles`, these must allow the calls |
//! | `advance(ms)` | the new time; moves the clock, and runs the timers and messages that fall due on the way. Then raises the first failure of a handler, as `call` would |
//!
//! A test can also use `kv.*`, Tokyo Tyrant's functions, and `sql.*` with an explicit `user`
//! outside calls. There, these functions work on all shards, and each use is committed immediately.
//! `require` finds the same libraries as `call`, and the project's modules. A test's output appears
//! in its report.
//!
//! A test that uses up its CPU time, 10 s by default, is killed and reported as failed.

mod difference;
mod handlers;
mod harness;
mod remote_reads;
mod report;
mod shards;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Instant;

use cirrus_proto::limits::Limits;

pub use cirrus_lua::Frame;
pub use report::{TestCall, TestFailure, TestReport, TestWrite};

use crate::sources::Linker;
use cirrus_lua::{SqlStore, TestRoles};
use harness::Harness;

/// The type definitions of the functions that only tests have, for luau-lsp. Append them to
/// [`TYPES`](crate::TYPES) to get a complete `.d.luau` file.
pub const TYPES: &str = include_str!("types.d.luau");

/// A test file.
#[derive(Clone, Copy, Debug)]
pub struct TestFile<'a> {
    /// The file's name for messages, such as `stock_test.lua`.
    pub name: &'a str,
    /// The source text in Luau or Lua 5.1, encoded in UTF-8.
    pub source: &'a [u8],
}

/// Creates the databases of one test.
pub type MakeDatabases = Arc<dyn Fn() -> Box<dyn SqlStore>>;

/// Settings for tests.
#[derive(Clone)]
pub struct TestSettings {
    /// The limits on calls, as on a node.
    pub limits: Limits,
    /// Number of data shards. Keys are distributed as in a cluster with this many shards.
    pub shard_count: u32,
    /// Seed for all random numbers in tests and calls. With the same seed, a test always behaves
    /// the same, whichever other tests run.
    pub seed: u64,
    /// Maximum CPU time of one test, in milliseconds.
    pub test_cpu_ms: u64,
    /// Maximum memory of one test in bytes, not counting that of its calls.
    pub test_memory_bytes: usize,
    /// Creates the databases for a test's SQL. If this is `None`, SQL is not available.
    pub databases: Option<MakeDatabases>,
    /// The roles under which calls run. If this is `None`, they may do everything.
    pub roles: Option<Arc<dyn TestRoles>>,
}

impl Default for TestSettings {
    fn default() -> Self {
        TestSettings {
            limits: Limits::DEFAULT,
            shard_count: 8,
            seed: 1,
            test_cpu_ms: 10_000,
            test_memory_bytes: 256 * 1024 * 1024,
            databases: None,
            roles: None,
        }
    }
}

/// Runs the file's tests whose names `wanted` accepts, and passes each report to `finished`.
/// Returns the number of tests.
///
/// Fails if the file itself does: if it does not compile, or raises an error at its top level.
pub fn run_tests(
    file: TestFile<'_>,
    linker: &Linker<'_>,
    settings: &TestSettings,
    wanted: &dyn Fn(&str) -> bool,
    finished: &mut dyn FnMut(TestReport),
) -> Result<usize, Box<TestFailure>> {
    let compiled = cirrus_lua::sandbox::compile(file.name, file.source);
    let bytecode = compiled.map_err(|failure| TestFailure::of_file(file.name, &failure))?;
    let new_harness = || Harness::new(file, &bytecode, linker, settings);

    let mut tests = cirrus_guarded_stack::run(|| new_harness()?.list())?;
    tests.retain(|name| wanted(name));

    for name in &tests {
        // Each test starts afresh, so that it does not depend on the others.
        let harness = new_harness()?;
        let began = Instant::now();
        let failure = cirrus_guarded_stack::run(|| harness.run(name)).err();
        finished(harness.report(name, began.elapsed(), failure));
    }
    Ok(tests.len())
}
