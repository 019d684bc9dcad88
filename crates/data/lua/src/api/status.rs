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

pub(super) const OPERATIONS: &[Operation] = &[Operation::internal("error", 2..=3, 0, raise)];

fn raise(_: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let code = expect_text(lua, "code", &arguments[0])?;
    let Some(code) = PROCEDURE_CODES
        .iter()
        .map(|&code| code_name(code))
        .find(|name| name.as_bytes() == &*code)
    else {
        let code: String = String::from_utf8_lossy(&code).chars().take(64).collect();
        return Err(Raised::Misuse(format!(
            "{code:?} is no status code that a procedure may use"
        )));
    };
    let message = expect_text(lua, "message", &arguments[1])?;
    let message = String::from_utf8_lossy(&message);
    let message = &message[..message.floor_char_boundary(MESSAGE_BYTES)];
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

fn is_reason(reason: &[u8]) -> bool {
    reason.len() <= REASON_BYTES
        && reason.first().is_some_and(u8::is_ascii_uppercase)
        && reason
            .iter()
            .all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || *byte == b'_')
}
