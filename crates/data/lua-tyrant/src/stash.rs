//! The stash: a map that all calls share. It is stored ([`cirrus_kv::stash`]), however many shards
//! the cluster has, so that a split does not change it.
//!
//! Nodes of version 0.2 cannot store it. Until the upgrade from that version is complete, each
//! shard's leader therefore has a [`Stash`] in its memory, which is lost when the process ends.
//! The number and total size of its entries are limited. If a call fails, its changes are undone.
//! To make this possible, the earlier value of each changed key is kept until the call ends.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use cirrus_kv::stash::{self as stored, cost};
use cirrus_kv::{Transaction, Visit};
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

/// Maximum number of entries in a stash.
const ENTRIES_MAX: usize = 65_536;

/// Maximum size of a stash in bytes, which includes keys, values, and the overhead in each
/// [`cost`]. The same limit applies to the values kept to undo a call's changes.
const BYTES_MAX: usize = 16 * 1024 * 1024;

/// The map, and the old values with which the running call's changes can be undone.
#[derive(Default)]
pub(crate) struct Stash {
    entries: BTreeMap<Bytes, Vec<u8>>,
    bytes: usize,
    /// What each changed key held before the call; `None` if it did not exist.
    originals: BTreeMap<Bytes, Option<Vec<u8>>>,
    original_bytes: usize,
}

/// What a write does with a key's old value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PutMode {
    Replace,
    Append,
}

impl Stash {
    /// Makes the changes permanent, because the call succeeded.
    pub(crate) fn keep(&mut self) {
        self.originals.clear();
        self.original_bytes = 0;
    }

    /// Undoes the changes, because the call failed or was a dry run.
    pub(crate) fn undo(&mut self) {
        for (key, original) in std::mem::take(&mut self.originals) {
            self.remove_entry(&key);
            if let Some(value) = original {
                self.bytes += cost(&key, &value);
                self.entries.insert(key, value);
            }
        }
        self.original_bytes = 0;
    }

    /// Stores a value, or appends it to the old one. A failure changes nothing.
    fn put(&mut self, key: Bytes, value: &[u8], mode: PutMode) -> Result<(), Failure> {
        let old = self.entries.get(&key);
        let new_count = self.entries.len() + usize::from(old.is_none());
        let new_bytes = match (old, mode) {
            (None, _) => self.bytes + cost(&key, value),
            (Some(_), PutMode::Append) => self.bytes + value.len(),
            (Some(old), PutMode::Replace) => self.bytes - old.len() + value.len(),
        };
        if new_count > ENTRIES_MAX {
            return Err(too_large("entries", new_count, ENTRIES_MAX));
        }
        if new_bytes > BYTES_MAX {
            return Err(too_large("bytes", new_bytes, BYTES_MAX));
        }
        self.save_original(&key)?;

        self.bytes = new_bytes;
        let entry = self.entries.entry(key).or_default();
        if mode == PutMode::Replace {
            entry.clear();
        }
        entry.extend_from_slice(value);
        Ok(())
    }

    /// Removes a key. Returns whether it existed.
    fn remove(&mut self, key: &Bytes) -> Result<bool, Failure> {
        if !self.entries.contains_key(key) {
            return Ok(false);
        }
        self.save_original(key)?;
        self.remove_entry(key);
        Ok(true)
    }

    /// Removes a key, if it exists, without saving its value for an undo.
    fn remove_entry(&mut self, key: &[u8]) {
        if let Some(value) = self.entries.remove(key) {
            self.bytes -= cost(key, &value);
        }
    }

    /// Saves the value that the key had before the call, so that the call can be undone. Does
    /// nothing if it is saved already.
    fn save_original(&mut self, key: &Bytes) -> Result<(), Failure> {
        if self.originals.contains_key(key) {
            return Ok(());
        }

        let old = self.entries.get(key);
        let old_value = old.map(Vec::as_slice).unwrap_or_default();
        let bytes = self.original_bytes + cost(key, old_value);
        if bytes > BYTES_MAX {
            return Err(too_large("bytes changed by one call", bytes, BYTES_MAX));
        }

        self.original_bytes = bytes;
        self.originals.insert(key.clone(), old.cloned());
        Ok(())
    }
}

/// Where a call finds the stash.
enum Backend<'a, 'v> {
    Memory(&'a mut Stash),
    Stored(&'a mut Transaction<'v>),
}

impl Backend<'_, '_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Failure> {
        match self {
            Backend::Memory(stash) => Ok(stash
                .entries
                .get(key)
                .map(|value| Bytes::copy_from_slice(value))),
            Backend::Stored(transaction) => stored::get(transaction, key),
        }
    }

    fn put(&mut self, key: Bytes, value: Bytes, mode: PutMode) -> Result<(), Failure> {
        match self {
            Backend::Memory(stash) => stash.put(key, &value, mode),
            Backend::Stored(transaction) => {
                let head = match mode {
                    PutMode::Append => stored::get(transaction, &key)?.unwrap_or_default(),
                    PutMode::Replace => Bytes::new(),
                };
                let new_value = Bytes::from([head, value].concat());
                stored::set(transaction, &key, Some(new_value))?;
                Ok(())
            }
        }
    }

    /// Removes a key. Returns whether it existed.
    fn remove(&mut self, key: &Bytes) -> Result<bool, Failure> {
        match self {
            Backend::Memory(stash) => stash.remove(key),
            Backend::Stored(transaction) => stored::set(transaction, key, None),
        }
    }

    /// Visits the pairs after a key, or all of them, in byte order, until `visit` breaks.
    fn scan(&self, after: Option<&[u8]>, visit: Visit<'_>) -> Result<(), Failure> {
        match self {
            Backend::Memory(stash) => {
                let start = after.map_or(Bound::Unbounded, Bound::Excluded);
                for (key, value) in stash.entries.range::<[u8], _>((start, Bound::Unbounded)) {
                    if visit(key, value).is_break() {
                        break;
                    }
                }
                Ok(())
            }
            Backend::Stored(transaction) => stored::scan(transaction, after, visit),
        }
    }
}

/// Returns the stash. Read-only calls cannot use it: a live query would not learn of its changes,
/// and during an upgrade, only the leader has it.
fn stash<'a, 'v>(access: &'a mut Access<'_, 'v>) -> Result<Backend<'a, 'v>, Failure> {
    if access.transaction.is_read_only() {
        return Err(Failure::new(
            Reason::ReadOnly,
            "a read-only procedure cannot use the stash",
        ));
    }
    access.scope.check_stash()?;

    if access.transaction.is_confined_to_shard() {
        return Ok(Backend::Memory(&mut access.state::<State>()?.stash));
    }
    Ok(Backend::Stored(access.transaction))
}

fn too_large(unit: &str, actual: usize, limit: usize) -> Failure {
    let message = format!("the stash would hold {actual} {unit}, more than {limit}");
    Failure::new(Reason::WriteSetTooLarge, message)
        .with("field", "stash")
        .with("actual", actual)
        .with("limit", limit)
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
    stash(access)?.put(key, value, mode)?;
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
    if stash(access)?.get(&key)?.is_some() {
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
    let existed = stash(access)?.remove(&key)?;
    one(Value::Boolean(existed))
}

/// `_stashget(k)`: returns the value, or nil.
fn get(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = expect_text(lua, "key", &arguments[0])?;
    match stash(access)?.get(&key)? {
        Some(value) => one(string(lua, &value)?),
        None => one(None),
    }
}

/// `_stashvanish()`: removes all keys. Returns true. (Tokyo Tyrant returns nothing.)
fn vanish(access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    let mut keys = Vec::new();
    stash(access)?.scan(None, &mut |key, _| {
        keys.push(Bytes::copy_from_slice(key));
        ControlFlow::Continue(())
    })?;

    for key in keys {
        note_write(access, &key)?;
        stash(access)?.remove(&key)?;
    }
    one(Value::Boolean(true))
}

/// `stash_page([after, pairs, previous])`: returns the stash's next page, as an array of
/// alternating keys and values, and the page's number. See [`PageRequest`] for the arguments.
fn page(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let request = PageRequest::new(lua, arguments)?;

    let mut found = Vec::new();
    let mut bytes = 0;
    stash(access)?.scan(request.after.as_deref(), &mut |key, value| {
        found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        bytes += key.len() + value.len();
        if request.has_room(found.len(), bytes) {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;

    let pairs = lua.create_table()?;
    for (key, value) in &found {
        pairs.raw_push(lua.create_string(key)?)?;
        pairs.raw_push(lua.create_string(value)?)?;
    }

    let last_key = found.pop().map(|(key, _)| key).unwrap_or_default();
    let pages = &mut access.state::<State>()?.pages;
    let number = pages.enter(request.previous, Space::Stash, request.after, last_key);
    Ok((Value::Table(pairs), Value::Number(number as f64)))
}
