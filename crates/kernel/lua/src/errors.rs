//! Creates the failures of libraries and calls, with messages for people and metadata for programs.

use std::time::Duration;

use cirrus_proto::{Failure, Reason};
use mlua::Error;

/// Maximum length of a script's error message, in bytes. Longer ones are cut, since a script could
/// make them arbitrarily long.
const MESSAGE_BYTES: usize = 1024;

/// The name of this crate's own Lua code, such as `prelude.luau`, in Luau's messages.
pub const PRELUDE: &str = "prelude";

/// Luau's message for a failed allocation. It remains the same if a coroutine has turned the memory
/// error into an ordinary one.
pub(crate) const OUT_OF_MEMORY: &str = "not enough memory";

/// mlua puts this between an error's message and its stack.
pub(crate) const TRACEBACK: &str = "\nstack traceback:";

/// The reason why code failed in a virtual machine.
#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    /// An error raised in Lua or by mlua.
    #[error(transparent)]
    Lua(#[from] Error),
    /// A failure that this crate's Rust code detected.
    #[error(transparent)]
    Failure(#[from] Failure),
}

/// The meaning of an error raised in Lua.
#[derive(Debug, PartialEq, Eq)]
pub enum LuaErrorKind {
    /// An allocation exceeded the memory limit.
    OutOfMemory,
    /// The script's own error, or one that Luau raised in it.
    Raised {
        /// The message. It begins with `library:line: ` if the line is known.
        message: String,
        /// The line, counted from 1.
        line: Option<u32>,
    },
}

/// Interprets the error with which a script of `library` ended.
pub fn classify(error: &Error, library: &str) -> LuaErrorKind {
    match error {
        Error::CallbackError { cause, .. } | Error::WithContext { cause, .. } => {
            classify(cause, library)
        }
        Error::MemoryError(_) => LuaErrorKind::OutOfMemory,
        Error::RuntimeError(text) => classify_text(text, library),
        other => classify_text(&other.to_string(), library),
    }
}

/// Interprets the text of an error, and finds the line of `library` that caused it.
fn classify_text(text: &str, library: &str) -> LuaErrorKind {
    let (message, stack) = text.split_once(TRACEBACK).unwrap_or((text, ""));
    if message.ends_with(OUT_OF_MEMORY) {
        return LuaErrorKind::OutOfMemory;
    }

    let message = truncated(without_prelude_position(message));
    if let Some(line) = line_at(message, library) {
        return LuaErrorKind::Raised {
            message: message.to_owned(),
            line: Some(line),
        };
    }

    // The error was raised by this crate's own Lua code, or has no position, so use the innermost
    // stack frame that is in the library.
    let line = stack
        .lines()
        .find_map(|frame| line_at(frame.trim_start(), library));
    let message = match line {
        Some(line) => format!("{library}:{line}: {message}"),
        None => message.to_owned(),
    };
    LuaErrorKind::Raised { message, line }
}

/// Errors that Luau raises in this crate's own Lua code begin with `prelude:0: `. Removes this
/// prefix, since it means nothing to users.
fn without_prelude_position(message: &str) -> &str {
    message
        .strip_prefix(PRELUDE)
        .and_then(|after_name| after_name.strip_prefix(":0: "))
        .unwrap_or(message)
}

/// Returns the line number if the text begins with `library:line`.
fn line_at(text: &str, library: &str) -> Option<u32> {
    let after_colon = text.strip_prefix(library)?.strip_prefix(':')?;
    let digit_count = after_colon.bytes().take_while(u8::is_ascii_digit).count();
    after_colon[..digit_count].parse().ok()
}

fn truncated(message: &str) -> &str {
    &message[..message.floor_char_boundary(MESSAGE_BYTES)]
}

/// Returns the failure for a library whose source cannot be used.
pub fn library_invalid(library: &str, message: impl Into<String>, line: Option<u32>) -> Failure {
    let message = message.into();
    let failure = Failure::new(Reason::LibraryInvalid, message.clone())
        .with("library", library)
        .with("message", message);
    match line {
        Some(line) => failure.with("line", line),
        None => failure,
    }
}

/// Turns the message of a syntax error, which begins with the line number, into a failure.
pub(crate) fn syntax_error(library: &str, message: &str) -> Failure {
    if let Some((digits, problem)) = message.split_once(": ")
        && let Ok(line) = digits.parse::<u32>()
    {
        let message = format!("{library}:{line}: {}", truncated(problem));
        return library_invalid(library, message, Some(line));
    }
    library_invalid(library, format!("{library}: {}", truncated(message)), None)
}

/// Returns the failure for a call that used up its CPU time.
pub(crate) fn call_timeout(library: &str, function: &str, limit: Duration) -> Failure {
    let limit_ms = limit.as_millis();
    let message = format!(
        "{library}.{function} used more than {limit_ms} ms of CPU time and was killed; nothing was \
         written; do less work in each call, or raise limits.call_cpu_ms"
    );
    Failure::new(Reason::CallTimeout, message)
        .with("library", library)
        .with("function", function)
        .with("limit", limit_ms)
}

/// Returns the failure for a call that somebody killed.
pub(crate) fn call_killed(library: &str, function: &str) -> Failure {
    Failure::new(
        Reason::CallKilled,
        format!(
            "{library}.{function} was killed; nothing was written; ask the operator before you \
             retry"
        ),
    )
    .with("library", library)
    .with("function", function)
}

/// Returns the failure for a call that used up its memory.
pub fn call_memory(library: &str, function: &str, limit_bytes: usize) -> Failure {
    let message = format!(
        "{library}.{function} used more than {limit_bytes} bytes of memory and was killed; nothing \
         was written; process less data in each call, or raise limits.call_memory_bytes"
    );
    Failure::new(Reason::CallMemory, message)
        .with("library", library)
        .with("function", function)
        .with("limit", limit_bytes)
}

/// Returns the failure for a call that returned nil or false under Tokyo Tyrant's convention.
/// `returned` describes the result.
pub(crate) fn returned_nothing(returned: &str) -> Failure {
    let message = format!(
        "the procedure returned {returned}, which counts as a failure with --text-result or \
         tyrant_result; nothing was written; return a string, a number or true, or call without \
         that option"
    );
    Failure::new(Reason::ProcedureReturnedNothing, message).with("returned", returned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(text: &str) -> (String, Option<u32>) {
        match classify(&Error::RuntimeError(text.to_owned()), "lib") {
            LuaErrorKind::Raised { message, line } => (message, line),
            LuaErrorKind::OutOfMemory => ("out of memory".to_owned(), None),
        }
    }

    #[test]
    fn a_message_names_the_librarys_line() {
        assert_eq!(
            message("lib:3: bad\nstack traceback:\nlib:3"),
            ("lib:3: bad".to_owned(), Some(3))
        );
        assert_eq!(
            message("bad\nstack traceback:\n[C] in ?\n  lib:7 in f\nlib:9"),
            ("lib:7: bad".to_owned(), Some(7))
        );
        assert_eq!(
            message("library:3: bad"),
            ("library:3: bad".to_owned(), None)
        );
        assert_eq!(
            message("lib:3: not enough memory"),
            ("out of memory".to_owned(), None)
        );
    }

    #[test]
    fn a_message_is_cut_between_characters() {
        let (message, _) = message(&"é".repeat(MESSAGE_BYTES));
        assert_eq!(message.len(), MESSAGE_BYTES);
    }

    #[test]
    fn a_syntax_error_names_its_line() {
        let failure = syntax_error("lib", "12: Expected identifier: got 'end'");
        assert_eq!(failure.message, "lib:12: Expected identifier: got 'end'");
        assert_eq!(failure.metadata["line"], "12");
    }
}
