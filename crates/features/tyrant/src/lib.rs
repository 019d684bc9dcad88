//! Tokyo Tyrant's functions, so that scripts for it and for LightCloud run unchanged. They are an
//! extension of `cirrus-lua`.
//!
//! Source: the manual of Tokyo Tyrant 1.1.41, "Lua Extension", and, for details that it does not
//! mention, the behaviour of its server. All functions differ from Tokyo Tyrant's in two ways. A
//! key or value that exceeds a limit raises an error, since returning false would hide the reason.
//! Strings may contain any bytes, while Tokyo Tyrant sometimes stops at a NUL.
//!
//! `tyrant.luau` implements the functions that call back into Lua (`_foreach`, `_mapreduce`,
//! `_stashforeach`, `_eval`) and those that only work on tables (`_isect`, `_union`). It uses
//! internal operations that scripts cannot reach.

mod arguments;
mod codec;
mod hash;
mod iteration;
mod misc;
mod output;
mod pack;
mod pages;
mod records;
mod regex;
mod server;
mod stash;
mod state;
mod tcbs;
#[cfg(test)]
mod tests;
mod text;

use std::ops::RangeInclusive;

use cirrus_lua::Extension;
use cirrus_lua::extension::{
    CpuBudget, Operation, Raised, check_budget, integer, run_prelude, type_name,
};
use mlua::{Lua, Table, Value};

use crate::state::State;

/// Tokyo Tyrant's functions and variables, for a runtime.
pub static EXTENSION: Extension = Extension {
    operations: &GROUPS,
    scripted: SCRIPTED,
    install,
    new_state: Some(|| Box::<State>::default()),
};

/// The source of the library `lightcloud`, which implements LightCloud's operations.
pub const LIGHTCLOUD: &str = include_str!("lightcloud.luau");

const GROUPS: [&[Operation]; 11] = [
    records::OPERATIONS,
    iteration::OPERATIONS,
    pages::OPERATIONS,
    misc::OPERATIONS,
    stash::OPERATIONS,
    server::OPERATIONS,
    pack::OPERATIONS,
    codec::OPERATIONS,
    hash::OPERATIONS,
    text::OPERATIONS,
    regex::OPERATIONS,
];

/// The functions in `tyrant.luau` that check how many arguments they get, with the numbers that
/// they accept.
const SCRIPTED: &[(&str, RangeInclusive<usize>)] = &[
    ("_foreach", 1..=1),
    ("_stashforeach", 1..=1),
    ("_mapreduce", 2..=3),
    ("_eval", 1..=1),
];

/// The version of Tokyo Tyrant that these functions imitate.
const VERSION: &str = "1.1.41";

/// Defines Tokyo Tyrant's global variables, and the functions that are written in Lua. The
/// variables describe a server with one thread, since calls on a shard run one at a time.
fn install(lua: &Lua, globals: &Table, internal: Table) -> mlua::Result<()> {
    globals.raw_set("_version", lua.create_string(VERSION)?)?;
    globals.raw_set("_pid", std::process::id())?;
    for name in ["_sid", "_thnum", "_thid"] {
        globals.raw_set(name, 1)?;
    }
    run_prelude(lua, include_str!("tyrant.luau"), (globals, internal))
}

/// Converts a Lua value to a number, like `tonumber`.
fn number(value: &Value) -> Option<f64> {
    match value {
        Value::Number(number) => Some(*number),
        Value::String(string) => {
            let bytes = string.as_bytes();
            let text = std::str::from_utf8(&bytes).ok()?;
            text.trim().parse().ok()
        }
        value => integer(value).map(|number| number as f64),
    }
}

/// Converts an element of a list to a number, or else to 0. Each may be a string of megabytes.
fn element_number(budget: &CpuBudget, element: &Value) -> mlua::Result<f64> {
    if element.is_string() {
        check_budget(budget)?;
    }
    Ok(number(element).unwrap_or(0.0))
}

fn expect_number(value: &Value) -> Result<f64, Raised> {
    number(value)
        .ok_or_else(|| Raised::Misuse(format!("expected a number, got {}", type_name(value))))
}
