//! Finds probable mistakes in a library's source, without running it.
//!
//! [`constants()`] finds the SQL and the names in a source, which a deploy checks. A node runs
//! [`lint`] for each upload, which has these warnings:
//!
//! | code | meaning |
//! | --- | --- |
//! | `syntax-error` | the source does not compile; there are no other warnings |
//! | `unknown-global` | reads a global variable that the sandbox does not have, and that the source never assigns |
//! | `unknown-field` | reads a field that a table of the sandbox does not have, for example `kv.gett` |
//! | `method-call` | calls a function of a sandbox table with a colon, for example `kv:get(key)`, which also passes the table |
//! | `argument-count` | calls a function of Cirrus with too few or too many arguments |
//! | `unused-result` | ignores the result of a function that does nothing else, for example `kv.get(key)` |
//! | `unused-local` | declares a local variable or function that nothing reads, unless its name begins with `_` |
//! | `not-linted` | Luau compiles the source, but lint cannot read the result |
//! | `more` | there are more than [`WARNINGS_MAX`] warnings |
//!
//! Lint reads the bytecode from Luau's own compiler ([`cirrus_lua::bytecode`]). It therefore
//! agrees with Luau about every source, and deeply nested hostile sources use up neither its stack
//! nor its time. The known names are read from a real sandbox, and the numbers of arguments come
//! from the functions' own checks.
//!
//! The parser `full_moon` would not do: its syntax lags behind Luau's, and it overflows its stack
//! on sources that Luau compiles. `selene` builds on it, and has checks that take quadratic time.

mod constants;
mod locals;
mod sandbox;
mod scan;
mod wording;

use std::panic::catch_unwind;

use cirrus_lua::bytecode::{Chunk, Unreadable};
use cirrus_lua::sandbox::compile;
use cirrus_proto::Failure;
use cirrus_proto::v1::LintWarning;
use mlua::chunk::Compiler;

use sandbox::Sandbox;

pub use constants::{ConstantSql, Constants, Mention, constants};

/// Maximum number of warnings about one source.
pub const WARNINGS_MAX: usize = 50;

/// A probable mistake in a source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// The line, counted from 1.
    pub line: u32,
    /// The column in characters, counted from 1; `None` if it is unknown.
    pub column: Option<u32>,
    /// The kind of mistake, such as `unknown-global`.
    pub code: &'static str,
    /// The message for people.
    pub message: String,
}

/// Gives a warning the form in which a node reports it after an upload.
impl From<Warning> for LintWarning {
    fn from(warning: Warning) -> Self {
        LintWarning {
            line: warning.line,
            column: warning.column.unwrap_or(0),
            code: warning.code.to_owned(),
            message: warning.message,
        }
    }
}

/// Returns warnings about probable mistakes in a source, sorted by line. If there are more than
/// [`WARNINGS_MAX`], returns that many, and a last one with the code `more`. Takes about as long as
/// compiling the source a few times, and cannot fail.
pub fn lint(source: &[u8]) -> Vec<Warning> {
    lint_in(source, Sandbox::get)
}

/// Like [`lint`], but for a test file, which can use more functions than a library.
pub fn lint_test(source: &[u8]) -> Vec<Warning> {
    lint_in(source, Sandbox::of_tests)
}

fn lint_in(source: &[u8], sandbox: fn() -> mlua::Result<&'static Sandbox>) -> Vec<Warning> {
    // A panic while reading bytecode must not make an upload fail.
    catch_unwind(|| cirrus_guarded_stack::run(|| warnings(source, sandbox)))
        .unwrap_or_else(|_| vec![not_linted("the linter had an internal error")])
}

fn warnings(source: &[u8], sandbox: fn() -> mlua::Result<&'static Sandbox>) -> Vec<Warning> {
    if let Err(failure) = compile("", source) {
        return vec![syntax_error(&failure)];
    }
    let Ok(bytecode) = compile_unoptimized(source) else {
        return vec![not_linted(
            "a function needs too many Luau registers when compiled without optimisation; use \
             fewer local variables",
        )];
    };
    let sandbox = match sandbox() {
        Ok(sandbox) => sandbox,
        Err(error) => return vec![not_linted(&error.to_string())],
    };

    let findings = Chunk::read(&bytecode).and_then(|chunk| scan::scan(&chunk, sandbox));
    match findings {
        Ok(findings) => wording::warnings(findings, source, sandbox),
        Err(Unreadable) => vec![not_linted(
            "the linter does not support this version of Luau",
        )],
    }
}

/// Returns the warning for a source that does not compile.
fn syntax_error(failure: &Failure) -> Warning {
    let line = failure.metadata.get("line");
    let line = line.and_then(|line| line.parse().ok()).unwrap_or(1);

    // The message begins with the library's name, which is empty here, and the line.
    let message = failure
        .message
        .trim_start_matches(|character: char| character == ':' || character.is_ascii_digit())
        .trim_start();
    Warning {
        line,
        column: None,
        code: "syntax-error",
        message: message.to_owned(),
    }
}

/// Compiles without optimisation, so that the code keeps the source's order and all local
/// variables.
fn compile_unoptimized(source: &[u8]) -> mlua::Result<Vec<u8>> {
    let compiler = Compiler::new()
        .set_optimization_level(0)
        .set_debug_level(2)
        .set_type_info_level(0);
    // Comments such as `--!optimize 2` could change the level, but Luau obeys them only before the
    // first statement, which is now this empty block.
    compiler.compile([b"do end ", source].concat())
}

fn not_linted(why: &str) -> Warning {
    Warning {
        line: 1,
        column: None,
        code: "not-linted",
        message: format!("not linted: {why}"),
    }
}

#[cfg(test)]
mod tests;
