//! The stash: a map that all calls share. If the cluster has several shards, it is stored
//! ([`cirrus_kv::stash`]). Otherwise it is in the memory of the shard's leader, and is lost when
//! the process ends. A node that becomes leader again still has its old stash.
//!
//! The number and total size of the entries are limited. If a call fails, its changes are undone.
//! To make this possible, the earlier value of each changed key is kept until the call ends.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use cirrus_kv::stash::{self as stored, cost};
use cirrus_kv::{Transaction, Visit};
use cirrus_lua::extension::{Access, Answer, Operation, expect_text, one, string};
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Value};

use super::pages::{PAGE_BYTES, PageRequest, Space};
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
    before: BTreeMap<Bytes, Option<Vec<u8>>>,
    before_bytes: usize,
}

impl Stash {
    /// Makes the changes permanent, because the call succeeded.
    pub(crate) fn keep(&mut self) {
        self.before.clear();
        self.before_bytes = 0;
    }

    /// Undoes the changes, because the call failed or was a dry run.
    pub(crate) fn undo(&mut self) {
        for (key, value) in std::mem::take(&mut self.before) {
            self.bytes -= self.entries.remove(&key).map_or(0, |old| cost(&key, &old));
            if let Some(value) = value {
                self.bytes += cost(&key, &value);
                self.entries.insert(key, value);
            }
        }
        self.before_bytes = 0;
    }

    /// Stores a value, or appends it to the old one if `append` is set. A failure changes nothing.
    fn put(&mut self, key: Bytes, value: &[u8], append: bool) -> Result<(), Failure> {
        let old = self.entries.get(&key);
        let (entries, bytes) = match old {
            None => (self.entries.len() + 1, self.bytes + cost(&key, value)),
            Some(_) if append => (self.entries.len(), self.bytes + value.len()),
            Some(old) => (self.entries.len(), self.bytes - old.len() + value.len()),
        };
        if entries > ENTRIES_MAX {
            return Err(too_large("entries", entries, ENTRIES_MAX));
        }
        if bytes > BYTES_MAX {
            return Err(too_large("bytes", bytes, BYTES_MAX));
        }
        self.remember(&key)?;
        self.bytes = bytes;
        let entry = self.entries.entry(key).or_default();
        if !append {
            entry.clear();
        }
        entry.extend_from_slice(value);
        Ok(())
    }

    fn remove(&mut self, key: &Bytes) -> Result<bool, Failure> {
        if !self.entries.contains_key(key) {
            return Ok(false);
        }
        self.remember(key)?;
        self.bytes -= self.entries.remove(key).map_or(0, |old| cost(key, &old));
        Ok(true)
    }

    /// Stores the value that the key had before the call, unless that is already stored.
    fn remember(&mut self, key: &Bytes) -> Result<(), Failure> {
        if self.before.contains_key(key) {
            return Ok(());
        }
        let old = self.entries.get(key);
        let bytes = self.before_bytes + cost(key, old.map_or(&[], Vec::as_slice));
        if bytes > BYTES_MAX {
            return Err(too_large("bytes changed by one call", bytes, BYTES_MAX));
        }
        self.before_bytes = bytes;
        self.before.insert(key.clone(), old.cloned());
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

    fn put(&mut self, key: Bytes, value: Bytes, append: bool) -> Result<(), Failure> {
        match self {
            Backend::Memory(stash) => stash.put(key, &value, append),
            Backend::Stored(transaction) => {
                let old = if append {
                    stored::get(transaction, &key)?
                } else {
                    None
                };
                stored::set(
                    transaction,
                    &key,
                    Some([old.unwrap_or_default(), value].concat().into()),
                )
                .map(drop)
            }
        }
    }

    fn remove(&mut self, key: &Bytes) -> Result<bool, Failure> {
        match self {
            Backend::Memory(stash) => stash.remove(key),
            Backend::Stored(transaction) => stored::set(transaction, key, None),
        }
    }

    fn scan(&self, after: Option<&[u8]>, visit: Visit<'_>) -> Result<(), Failure> {
        match self {
            Backend::Memory(stash) => {
                let mut later = stash.entries.range::<[u8], _>((
                    after.map_or(Bound::Unbounded, Bound::Excluded),
                    Bound::Unbounded,
                ));
                let _stopped = later.try_for_each(|(key, value)| visit(key, value));
                Ok(())
            }
            Backend::Stored(transaction) => stored::scan(transaction, after, visit),
        }
    }
}

/// Returns the stash. Read-only calls cannot use it, since they may run on any replica, whose
/// memory has another stash or none.
fn stash<'a, 'v>(access: &'a mut Access<'_, 'v>) -> Result<Backend<'a, 'v>, Failure> {
    if access.transaction.is_read_only() {
        return Err(Failure::new(
            Reason::ReadOnly,
            "a read-only procedure cannot use the stash",
        ));
    }
    access.scope.check_stash()?;
    if access.transaction.has_other_shards() {
        return Ok(Backend::Stored(access.transaction));
    }
    Ok(Backend::Memory(&mut access.state::<State>()?.stash))
}

fn too_large(what: &str, actual: usize, limit: usize) -> Failure {
    let message = format!("the stash would hold {actual} {what}, more than {limit}");
    Failure::new(Reason::WriteSetTooLarge, message)
        .with("field", "stash")
        .with("actual", actual)
        .with("limit", limit)
}

/// `_stashput(k, v)`: stores a value. Returns true.
fn put(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    store(access, lua, arguments, false)
}

/// `_stashputcat(k, v)`: appends to a value. Returns true.
fn put_concatenated(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    store(access, lua, arguments, true)
}

fn store(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value], append: bool) -> Answer {
    let key = expect_text(lua, "key", &arguments[0])?;
    let value = expect_text(lua, "value", &arguments[1])?;
    access.state::<State>()?.pages.write(Space::Stash, &key);
    stash(access)?.put(key, value, append)?;
    one(Value::Boolean(true))
}

/// `_stashputkeep(k, v)`: stores a value if the key has none. Otherwise keeps the old value and
/// returns false. (Tokyo Tyrant always returns true.)
fn put_keep(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = expect_text(lua, "key", &arguments[0])?;
    if stash(access)?.get(&key)?.is_some() {
        expect_text(lua, "value", &arguments[1])?;
        return one(Value::Boolean(false));
    }
    store(access, lua, arguments, false)
}

/// `_stashout(k)`: removes a key. Returns false if it did not exist.
fn out(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = expect_text(lua, "key", &arguments[0])?;
    access.state::<State>()?.pages.write(Space::Stash, &key);
    one(Value::Boolean(stash(access)?.remove(&key)?))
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
        access.state::<State>()?.pages.write(Space::Stash, &key);
        stash(access)?.remove(&key)?;
    }
    one(Value::Boolean(true))
}

/// `stash_page([after, pairs, before])`: like `page`, but for the stash.
fn page(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let wanted = PageRequest::new(lua, arguments)?;
    let mut found = Vec::new();
    let mut bytes = 0;
    stash(access)?.scan(wanted.after.as_deref(), &mut |key, value| {
        found.push([key, value].map(Bytes::copy_from_slice));
        bytes += key.len() + value.len();
        if found.len() < wanted.pairs && bytes < PAGE_BYTES {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    })?;
    let pairs = lua.create_table()?;
    for text in found.iter().flatten() {
        pairs.raw_push(lua.create_string(text)?)?;
    }
    let last = found.pop().map(|[key, _]| key).unwrap_or_default();
    let number =
        access
            .state::<State>()?
            .pages
            .enter(wanted.before, Space::Stash, wanted.after, last);
    Ok((Value::Table(pairs), Value::Number(number as f64)))
}
