//! Puts the contents of a raised table into the error's message.
//!
//! `pcall` must get the table itself, so `error` cannot raise a text instead. If nothing catches
//! the table, mlua keeps only its type and address. So `error` notes a description beforehand, and
//! the address is later replaced with that.

use mlua::{Error, Lua, Table, Value};

use crate::describe::{Layout, describe};
use crate::errors::TRACEBACK;
use crate::stack::{Frame, current_stack, traceback};

/// All that Luau reports if mlua's handler of errors has failed.
pub(super) const HANDLER_FAILED: &str = "error in error handling";

/// The latest value with an address that the running code has raised.
struct RaisedValue {
    address: usize,
    description: String,
    /// Where the value was raised, if it has a `__tostring`. Should that fail, the error has
    /// neither a message nor a traceback.
    stack: Option<Vec<Frame>>,
}

/// Remembers a value that is about to be raised.
pub(super) fn note(lua: &Lua, value: Value) -> mlua::Result<()> {
    lua.set_app_data(RaisedValue {
        address: value.to_pointer().addr(),
        description: describe(lua, &value, &Layout::LINE)?,
        stack: has_tostring(&value)?.then(|| current_stack(lua)),
    });
    Ok(())
}

fn has_tostring(value: &Value) -> mlua::Result<bool> {
    let Some(metatable) = value.as_table().and_then(Table::metatable) else {
        return Ok(false);
    };
    let method: Value = metatable.raw_get("__tostring")?;
    Ok(!method.is_nil())
}

/// Forgets what earlier code has raised, since it may be another user's data.
#[inline]
pub(super) fn forget(lua: &Lua) {
    lua.remove_app_data::<RaisedValue>();
}

/// If an error's message is the address of the noted value, replaces it with the description. The
/// text of a `__tostring` stays as it is, but the description stands in for one that has failed.
#[cold]
pub(super) fn with_contents(lua: &Lua, error: Error) -> Error {
    let Error::RuntimeError(text) = &error else {
        return error;
    };
    let Some(raised) = lua.remove_app_data::<RaisedValue>() else {
        return error;
    };
    let description = &raised.description;

    if text == HANDLER_FAILED
        && let Some(frames) = &raised.stack
    {
        let stack = traceback(frames);
        return Error::RuntimeError(format!("{description} (its __tostring has failed){stack}"));
    }
    if let Some((message, stack)) = text.split_once(TRACEBACK)
        && message.ends_with(&format!(": {:#x}", raised.address))
    {
        return Error::RuntimeError(format!("{description}{TRACEBACK}{stack}"));
    }
    error
}
