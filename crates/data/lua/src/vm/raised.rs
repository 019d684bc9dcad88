//! Puts the contents of a raised table into the error's message.
//!
//! `pcall` must get the table itself, so `error` cannot raise a text instead. If nothing catches
//! the table, mlua keeps only its type and address. So `error` notes a description beforehand, and
//! the address is later replaced with that.

use mlua::{Error, Lua, Value};

use crate::describe::{Layout, describe};
use crate::errors::TRACEBACK;

/// The latest value with an address that the running code has raised.
struct RaisedValue {
    address: usize,
    description: String,
}

/// Remembers a value that is about to be raised.
pub(super) fn note(lua: &Lua, value: Value) -> mlua::Result<()> {
    lua.set_app_data(RaisedValue {
        address: value.to_pointer().addr(),
        description: describe(lua, &value, &Layout::LINE)?,
    });
    Ok(())
}

/// Forgets what earlier code has raised, since it may be another user's data.
#[inline]
pub(super) fn forget(lua: &Lua) {
    lua.remove_app_data::<RaisedValue>();
}

/// If an error's message is the address of the noted value, replaces it with the description. The
/// text of a `__tostring` stays as it is.
#[cold]
pub(super) fn with_contents(lua: &Lua, error: Error) -> Error {
    if let Error::RuntimeError(text) = &error
        && let Some(raised) = lua.remove_app_data::<RaisedValue>()
        && let Some((message, stack)) = text.split_once(TRACEBACK)
        && message.ends_with(&format!(": {:#x}", raised.address))
    {
        return Error::RuntimeError(format!("{}{TRACEBACK}{stack}", raised.description));
    }
    error
}
