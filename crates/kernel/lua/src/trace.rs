//! Records the steps of one call, on request.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mlua::Lua;

use crate::vm::value_stack::Passed;

/// Maximum number of steps to keep for each call.
const STEPS_MAX: usize = 1000;

/// Maximum length of a key that a step shows, in bytes.
const KEY_BYTES_MAX: usize = 1024;

/// One use of an API function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The function's name, such as `kv.put`, `_get` or `log`.
    pub operation: String,
    /// The first argument if it is a string or a number, cut to 1 KiB. For most operations, this is
    /// a key. For SQL, it is the database, as "user/dbname". For `redis.call`, it is the
    /// command's first key.
    pub key: Bytes,
    /// When the step began, counted from the start of the call.
    pub at: Duration,
    /// How long it took.
    pub took: Duration,
    /// The line that was logged, the SQL statement with the sizes of its parameters, the name of
    /// Redis's command, or the error that was raised; otherwise empty.
    pub text: String,
}

/// What a step was about: its [`Step::key`] and its [`Step::text`].
pub(crate) struct StepDescription {
    pub(crate) key: Bytes,
    pub(crate) text: String,
}

/// Records a call's steps.
#[derive(Debug)]
pub struct Trace {
    began: Instant,
    steps: RefCell<Vec<Step>>,
}

impl Trace {
    /// Creates an empty record at the beginning of a call. Its steps are timed from this moment.
    pub fn begin() -> Self {
        Trace {
            began: Instant::now(),
            steps: RefCell::new(Vec::new()),
        }
    }

    /// Returns the steps, at most the first 1,000.
    pub fn into_steps(self) -> Vec<Step> {
        self.steps.into_inner()
    }

    /// Whether further steps would be dropped.
    pub(crate) fn is_full(&self) -> bool {
        self.steps.borrow().len() >= STEPS_MAX
    }

    /// Records a step that has just ended, unless the trace is full.
    pub(crate) fn record(&self, operation: String, began: Instant, description: StepDescription) {
        if self.is_full() {
            return;
        }

        let StepDescription { key, text } = description;
        let key = key.slice(..key.len().min(KEY_BYTES_MAX));
        let at = began.duration_since(self.began);
        self.steps.borrow_mut().push(Step {
            operation,
            key,
            at,
            took: began.elapsed(),
            text,
        });
    }
}

/// Returns an operation's first argument if it is a string or a number, and otherwise no bytes.
pub(crate) fn key(lua: &Lua, arguments: &Passed) -> Bytes {
    match arguments.text(lua, 0) {
        Ok(Some(key)) => key,
        // Tracing must not make a call fail.
        Ok(None) | Err(_) => Bytes::new(),
    }
}
