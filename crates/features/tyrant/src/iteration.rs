//! Iterates over all keys, in byte order.
//!
//! The cursor of `_iterinit` and `_iternext` belongs to the call and stores only the next position,
//! so the iteration also returns keys that the call writes in the meantime, if they come after the
//! current one. `_foreach` and `_mapreduce` (`tyrant.luau`) read several pairs at once, as a page,
//! and read it again if the call's own writes made it stale (`pages.rs`).

use bytes::Bytes;
use cirrus_lua::extension::{Access, Answer, Operation, Raised, one, string};
use mlua::{Lua, Value};

use super::pages::{PageRequest, Space};
use crate::state::State;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::global("_iterinit", 0..=0, iterator_init),
    Operation::global("_iternext", 0..=0, iterator_next),
    Operation::internal("page", 0..=3, 2, page),
    Operation::internal("text", 1..=1, 1, text),
];

/// `_iterinit()`: begins the iteration with the first key. Returns true.
fn iterator_init(access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    jump(access, Bytes::new())?;
    one(Value::Boolean(true))
}

/// `_iternext()`: returns the next key. Returns nil after the last one, or if `_iterinit` was not
/// called.
fn iterator_next(access: &mut Access<'_, '_>, lua: &Lua, _arguments: &[Value]) -> Answer {
    match advance(access)? {
        Some((key, _)) => one(string(lua, &key)?),
        None => one(None),
    }
}

/// Begins the iteration at a key.
pub(super) fn jump(access: &mut Access<'_, '_>, key: Bytes) -> Result<(), Raised> {
    access.state::<State>()?.iterator = Some(key);
    Ok(())
}

/// Returns the iteration's next key and value, and moves the cursor past them.
pub(super) fn advance(access: &mut Access<'_, '_>) -> Result<Option<(Bytes, Bytes)>, Raised> {
    let Some(start) = &access.state::<State>()?.iterator else {
        return Ok(None);
    };
    let start = start.clone();

    // Stop at the first pair.
    let mut found = None;
    access.scan(&start, None, |key, value| {
        found = Some((Bytes::copy_from_slice(key), value));
        Ok(false)
    })?;

    access.state::<State>()?.iterator = found.as_ref().map(|(key, _)| successor(key));
    Ok(found)
}

/// Returns the smallest key that is greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// `page([after, pairs, previous])`: returns up to `pairs` pairs, beginning with the first key
/// after `after`, as an array of alternating keys and values. The array is empty if there are no
/// more keys. The second result is the page's number, which the loop passes as `previous` when it
/// reads its next page.
fn page(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let request = PageRequest::new(lua, arguments)?;
    let start = match &request.after {
        Some(after) => successor(after),
        None => Bytes::new(),
    };

    let mut found: Vec<(Bytes, Bytes)> = Vec::with_capacity(request.pairs);
    let mut bytes = 0;
    access.scan(&start, None, |key, value| {
        bytes += key.len() + value.len();
        found.push((Bytes::copy_from_slice(key), value));
        Ok(request.has_room(found.len(), bytes))
    })?;

    request.answer(access, lua, Space::Keys, found)
}

/// `text(value)`: converts a string or number to the string that would be stored. Returns nil for
/// any other value.
fn text(_access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    match cirrus_lua::extension::text(lua, &arguments[0])? {
        Some(text) => one(string(lua, &text)?),
        None => one(None),
    }
}
