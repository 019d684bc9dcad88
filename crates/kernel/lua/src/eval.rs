//! Turns code that is sent with a call into a library, so that it runs like any procedure.
//!
//! The code cannot use `require`, which would need a choice among releases, and would run private
//! code with other rights than it was written for.

use cirrus_proto::Failure;
use cirrus_proto::name::{EVAL_FUNCTION, EVAL_LIBRARY};

use crate::library::{LibrarySource, compile};

/// Replaces `require`, whose own error would advise an upload.
const NO_REQUIRE: &str = "local function require() error('evaluated code cannot use require; \
                          deploy the code as a procedure instead', 2) end";

/// Returns a library whose only function evaluates `code`: an expression, or else statements. All
/// such libraries have the same name and version, so run them with
/// [`Runtime::call_isolated`](crate::Runtime::call_isolated).
///
/// Fails with [`Reason::InvalidField`](cirrus_proto::Reason::InvalidField) for a syntax error.
pub fn eval_library(code: &str) -> Result<LibrarySource, Failure> {
    let body = cirrus_guarded_stack::run(|| function_body(code))?;

    // The code begins in the first line, so that errors name its own lines.
    let source =
        format!("{NO_REQUIRE} return {{{EVAL_FUNCTION} = function(key, ...) {body}\nend}}");
    Ok(LibrarySource {
        name: EVAL_LIBRARY.to_owned(),
        version: 1,
        source: source.into(),
        requires: Vec::new(),
        modules: Vec::new(),
    })
}

/// Returns the code as statements. They compile by themselves, so they cannot end the function
/// into which they are put.
fn function_body(code: &str) -> Result<String, Failure> {
    let as_expression = format!("return {code}");
    if compile(EVAL_LIBRARY, as_expression.as_bytes()).is_ok() {
        return Ok(as_expression);
    }

    match compile(EVAL_LIBRARY, code.as_bytes()) {
        Ok(_) => Ok(code.to_owned()),
        Err(failure) => Err(Failure::invalid_field("eval.source", failure.message)),
    }
}
