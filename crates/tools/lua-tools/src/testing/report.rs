//! The outcome of a test.

use std::time::Duration;

use bytes::Bytes;
use cirrus_lua::{Frame, Step};
use cirrus_proto::Failure;

/// The report on one test.
#[derive(Clone, Debug)]
pub struct TestReport {
    /// The name of the test's function.
    pub name: String,
    /// How long it took.
    pub took: Duration,
    /// Why it failed; `None` if it passed.
    pub failure: Option<Box<TestFailure>>,
    /// The lines that the test and its calls logged and printed, up to 1,000.
    pub output: Vec<String>,
    /// The last call that the test made.
    pub last_call: Option<TestCall>,
}

/// Why a test or a whole test file failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestFailure {
    /// The message, without the position.
    pub message: String,
    /// The line in the test file, if it is known.
    pub line: Option<u32>,
    /// If two values were compared, the expected one, formatted as Lua source.
    pub expected: Option<String>,
    /// The actual value.
    pub actual: Option<String>,
    /// The reason, if a call failed.
    pub reason: Option<String>,
    /// The stack, the innermost call first. It contains positions in the test file and in the
    /// libraries that the file requires.
    pub stack: Vec<Frame>,
}

/// A call that a test made.
#[derive(Clone, Debug)]
pub struct TestCall {
    /// The function that was called, as "library.function".
    pub procedure: String,
    /// The key and the arguments, formatted as Lua source.
    pub arguments: Vec<String>,
    /// The result, formatted as Lua source, or the failure.
    pub outcome: Result<String, Failure>,
    /// The steps of the call, up to 1,000.
    pub steps: Vec<Step>,
    /// The writes of the call, one for each key. Empty if it failed.
    pub writes: Vec<TestWrite>,
}

/// A key that a call has written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TestWrite {
    /// The key.
    pub key: Bytes,
    /// Its new value; `None` if it was removed.
    pub value: Option<Bytes>,
    /// The time at which the value expires, in Unix milliseconds; 0 means never.
    pub expires_at_ms: u64,
}

impl TestFailure {
    /// Creates the failure of a file that cannot be compiled.
    pub(super) fn of_file(file: &str, failure: &Failure) -> Box<Self> {
        let line = failure.metadata.get("line");
        let line = line.and_then(|line| line.parse().ok());
        Box::new(TestFailure::at_line(file, line, &failure.message))
    }

    /// Creates a failure that has only a message.
    pub(super) fn with_message(message: String) -> Self {
        TestFailure {
            message,
            ..TestFailure::default()
        }
    }

    /// Creates a failure from one of Lua's messages, without the `file:line: ` at its beginning.
    pub(super) fn at_line(file: &str, line: Option<u32>, message: &str) -> Self {
        let position = match line {
            Some(line) => format!("{file}:{line}: "),
            None => String::new(),
        };
        let message = message.strip_prefix(&position).unwrap_or(message);
        TestFailure {
            message: message.to_owned(),
            line,
            ..TestFailure::default()
        }
    }
}

/// An error of mlua is an internal error, which is not the test's fault.
impl From<mlua::Error> for Box<TestFailure> {
    fn from(error: mlua::Error) -> Self {
        Box::new(TestFailure::with_message(error.to_string()))
    }
}
