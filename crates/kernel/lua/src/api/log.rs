//! `log.*` and `print`: write lines to the node's log, and to clients that follow it.
//!
//! `log.debug(…)`, `log.info(…)`, `log.warn(…)` and `log.error(…)` write one line each. `log(…)`
//! and `print(…)` write one line at the level `info`. A line consists of the arguments, separated
//! by spaces, up to 1 KiB. A call can write up to 100 lines.

use mlua::{Lua, Value};

use super::{Access, Answer, Operation, check_budget, one};
use crate::call_log::LogLevel;
use crate::describe::{Layout, describe};
use crate::text::{text, type_name};
use crate::vm::budget::CpuBudget;

/// Maximum length of a line, in bytes.
const LINE_BYTES: usize = 1024;

const ARGUMENTS_MAX: usize = 64;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::in_table("log", "debug", 0..=ARGUMENTS_MAX, debug),
    Operation::in_table("log", "info", 0..=ARGUMENTS_MAX, info),
    Operation::in_table("log", "warn", 0..=ARGUMENTS_MAX, warn),
    Operation::in_table("log", "error", 0..=ARGUMENTS_MAX, error),
    Operation::global("print", 0..=ARGUMENTS_MAX, info),
    // `prelude.luau` implements `log(…)` with this.
    Operation::internal("log", 0..=ARGUMENTS_MAX, 0, info),
];

fn debug(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    write(access, lua, LogLevel::Debug, arguments)
}

fn info(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    write(access, lua, LogLevel::Info, arguments)
}

fn warn(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    write(access, lua, LogLevel::Warn, arguments)
}

fn error(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    write(access, lua, LogLevel::Error, arguments)
}

/// Writes the arguments as one line.
pub fn write(
    access: &mut Access<'_, '_>,
    lua: &Lua,
    level: LogLevel,
    arguments: &[Value],
) -> Answer {
    if !access.log.admit_line() {
        return one(None);
    }

    let bytes = line(lua, access.budget, arguments)?;
    let line = String::from_utf8_lossy(&bytes);
    if access.trace.is_some() {
        access.logged = line.to_string();
    }
    access.log.write(level, &line);
    one(None)
}

/// Formats the arguments as one line: strings, numbers, booleans, nil and tables by their value,
/// and anything else by its type. Does not call `__tostring`, since logging should not run scripts.
fn line(lua: &Lua, budget: &CpuBudget, arguments: &[Value]) -> mlua::Result<Vec<u8>> {
    let mut line = Vec::new();
    for (index, argument) in arguments.iter().enumerate() {
        if index > 0 {
            line.push(b' ');
        }
        match argument {
            Value::Nil => line.extend(b"nil"),
            Value::Boolean(value) => line.extend(value.to_string().bytes()),
            // Shorten the string before copying it.
            Value::String(value) => line.extend(value.as_bytes().iter().take(LINE_BYTES)),
            Value::Table(_) => {
                check_budget(budget)?;
                line.extend(describe(lua, argument, &Layout::LINE)?.bytes());
            }
            value => match text(lua, value)? {
                Some(text) => line.extend(text),
                None => line.extend(type_name(value).bytes()),
            },
        }
        if line.len() > LINE_BYTES {
            line.truncate(LINE_BYTES);
            break;
        }
    }
    Ok(line)
}
