//! The stash: a map that all calls share. It is stored ([`cirrus_kv::stash`]), however many shards
//! the cluster has, so that a split does not change it.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::{Transaction, stash as stored};
use cirrus_lua::extension::{Access, Answer, Operation, expect_text, one, string};
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Value};

use super::pages::{PageRequest, Space};
use crate::state::State;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::global("_stashput", 2..=2, put),
    Operation::global("_stashputkeep", 2..=2, put_keep),
    Operation::global("_stashputcat", 2..=2, put_concatenated),
    Operation::global("_stashout", 1..=1, out),
    Operation::global("_stashget", 1..=1, get),
    Operation::global("_stashvanish", 0..=0, vanish),
    Operation::internal("stash_page", 0..=3, 2, page),
];

/// What a write does with a key's old value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PutMode {
    Replace,
    Append,
}

/// Returns the transaction through which the call may use the stash. Read-only calls cannot use it,
/// since a live query would not learn of its changes.
fn stash<'a, 'v>(access: &'a mut Access<'_, 'v>) -> Result<&'a mut Transaction<'v>, Failure> {
    if access.transaction.is_read_only() {
        return Err(Failure::new(
            Reason::ReadOnly,
            "a read-only procedure cannot use the stash (Tokyo Tyrant's _stash functions); use \
             keys instead, or remove @read_only",
        ));
    }
    access.scope.check_stash()?;

    Ok(access.transaction)
}

/// `_stashput(k, v)`: stores a value. Returns true.
fn put(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    store(access, lua, arguments, PutMode::Replace)
}

/// `_stashputcat(k, v)`: appends to a value. Returns true.
fn put_concatenated(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    store(access, lua, arguments, PutMode::Append)
}

/// Stores the key and the value in `arguments`. Returns true.
fn store(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value], mode: PutMode) -> Answer {
    let key = expect_text(lua, "key", &arguments[0])?;
    let value = expect_text(lua, "value", &arguments[1])?;

    note_write(access, &key)?;
    let transaction = stash(access)?;
    let head = match mode {
        PutMode::Append => stored::get(transaction, &key)?.unwrap_or_default(),
        PutMode::Replace => Bytes::new(),
    };
    let new_value = Bytes::from([head, value].concat());
    stored::set(transaction, &key, Some(new_value))?;
    one(Value::Boolean(true))
}

/// Tells the loops over the stash that a key changes, since they may have read it in advance.
fn note_write(access: &mut Access<'_, '_>, key: &[u8]) -> Result<(), Failure> {
    access.state::<State>()?.pages.note_write(Space::Stash, key);
    Ok(())
}

/// `_stashputkeep(k, v)`: stores a value if the key has none. Otherwise keeps the old value and
/// returns false. (Tokyo Tyrant always returns true.)
fn put_keep(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = expect_text(lua, "key", &arguments[0])?;
    if stored::get(stash(access)?, &key)?.is_some() {
        // A value of the wrong type is an error even if it would not be stored.
        expect_text(lua, "value", &arguments[1])?;
        return one(Value::Boolean(false));
    }
    store(access, lua, arguments, PutMode::Replace)
}

/// `_stashout(k)`: removes a key. Returns false if it did not exist.
fn out(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = expect_text(lua, "key", &arguments[0])?;
    note_write(access, &key)?;
    let existed = stored::set(stash(access)?, &key, None)?;
    one(Value::Boolean(existed))
}

/// `_stashget(k)`: returns the value, or nil.
fn get(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = expect_text(lua, "key", &arguments[0])?;
    match stored::get(stash(access)?, &key)? {
        Some(value) => one(string(lua, &value)?),
        None => one(None),
    }
}

/// `_stashvanish()`: removes all keys. Returns true. (Tokyo Tyrant returns nothing.)
fn vanish(access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    let mut keys = Vec::new();
    stored::scan(stash(access)?, None, &mut |key, _| {
        keys.push(Bytes::copy_from_slice(key));
        ControlFlow::Continue(())
    })?;

    for key in keys {
        note_write(access, &key)?;
        stored::set(stash(access)?, &key, None)?;
    }
    one(Value::Boolean(true))
}

/// `stash_page([after, pairs, previous])`: returns the stash's next page, as an array of
/// alternating keys and values, and the page's number. See [`PageRequest`] for the arguments.
fn page(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let request = PageRequest::new(lua, arguments)?;

    let mut found = Vec::new();
    let mut bytes = 0;
    stored::scan(
        stash(access)?,
        request.after.as_deref(),
        &mut |key, value| {
            found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            bytes += key.len() + value.len();
            if request.has_room(found.len(), bytes) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        },
    )?;

    request.answer(access, lua, Space::Stash, found)
}
