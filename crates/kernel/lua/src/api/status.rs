//! `error(code, message[, reason])`: fails the call with a gRPC status code that the procedure
//! chooses.
//!
//! The caller gets `PROCEDURE_FAILED` with that code and the unchanged message. The metadata
//! contains `code`, `line` and, if given, `procedure_reason`. `pcall` returns the text
//! `library:line: CODE: message`. If the script raises that text again, the call fails in the same
//! way.
//!
//! Only [codes](cirrus_proto::PROCEDURE_CODES) that describe the request are allowed. Others, such
//! as `UNAVAILABLE`, describe the service. They could make a client retry the call, or alert an
//! operator.

use cirrus_proto::{Failure, PROCEDURE_CODES, Reason, code_name};
use mlua::{Lua, Value};

use super::{Access, Answer, Operation, Raised, expect_text};

/// Maximum length of a message, in bytes. It is below the limit for the text of any script's error,
/// to leave room for the code and the position.
const MESSAGE_BYTES: usize = 768;

/// Maximum length of a reason, in bytes.
const REASON_BYTES: usize = 64;

/// An error quotes at most this many characters of an unknown code.
const QUOTED_CODE_CHARS_MAX: usize = 64;

pub(super) const OPERATIONS: &[Operation] = &[Operation::internal("error", 2..=3, 0, raise)];

/// `error(code, message[, reason])`: always fails, with the status that the script has chosen.
fn raise(_: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let code = parse_code(lua, &arguments[0])?;
    let message_bytes = expect_text(lua, "message", &arguments[1])?;
    let full_message = String::from_utf8_lossy(&message_bytes);
    let message = &full_message[..full_message.floor_char_boundary(MESSAGE_BYTES)];

    let mut failure = Failure::new(Reason::ProcedureFailed, message).with("code", code);
    match arguments.get(2) {
        None | Some(Value::Nil) => {}
        Some(Value::String(reason)) if is_reason(&reason.as_bytes()) => {
            failure = failure.with("procedure_reason", reason.to_string_lossy());
        }
        Some(_) => {
            let problem = format!("reason must be UPPER_SNAKE_CASE of up to {REASON_BYTES} bytes");
            return Err(Raised::Misuse(problem));
        }
    }

    Err(Raised::Status {
        text: format!("{code}: {message}"),
        failure,
    })
}

/// Converts an argument that must name a status code which procedures may use.
fn parse_code(lua: &Lua, argument: &Value) -> Result<&'static str, Raised> {
    let text = expect_text(lua, "code", argument)?;
    let mut allowed_names = PROCEDURE_CODES.iter().map(|&code| code_name(code));
    if let Some(name) = allowed_names.find(|name| name.as_bytes() == &*text) {
        return Ok(name);
    }

    let shown: String = String::from_utf8_lossy(&text)
        .chars()
        .take(QUOTED_CODE_CHARS_MAX)
        .collect();
    let allowed_names: Vec<&str> = PROCEDURE_CODES
        .iter()
        .map(|&code| code_name(code))
        .collect();
    let problem = format!(
        "{shown:?} is not an allowed status code; use one of {}, and pass your own reason as the \
         third argument: error(code, message, reason)",
        allowed_names.join(", ")
    );
    Err(Raised::Misuse(problem))
}

/// Whether a reason is in UPPER_SNAKE_CASE, and short enough.
fn is_reason(reason: &[u8]) -> bool {
    if reason.len() > REASON_BYTES {
        return false;
    }

    let begins_with_letter = reason.first().is_some_and(u8::is_ascii_uppercase);
    let is_allowed = |byte: &u8| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_');
    begins_with_letter && reason.iter().all(is_allowed)
}
