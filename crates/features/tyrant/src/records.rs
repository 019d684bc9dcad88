//! Reads and writes single keys, and counts or removes all keys.

use bytes::Bytes;
use cirrus_kv::Value as Stored;
use cirrus_lua::extension::{
    Access, Answer, Operation, Passed, Raised, check_budget, expect_text, expect_text_at, get,
    integer, list, one, prefix_end, refused_integer,
};
use mlua::{Lua, Value};

use super::expect_number;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation::on_stack(None, "_get", 1..=1, get),
    Operation::on_stack(None, "_put", 2..=2, put),
    Operation::global("_putkeep", 2..=2, put_keep),
    Operation::global("_putcat", 2..=2, put_concatenated),
    Operation::global("_out", 1..=1, out),
    Operation::global("_vsiz", 1..=1, value_size),
    Operation::global("_addint", 2..=2, add_integer),
    Operation::global("_adddouble", 2..=2, add_double),
    Operation::global("_fwmkeys", 1..=2, forward_matching_keys),
    Operation::global("_vanish", 0..=0, vanish),
    Operation::global("_rnum", 0..=0, record_count),
    Operation::global("_size", 0..=0, size),
];

/// Number of keys that `_vanish` removes between two scans.
const VANISH_PAGE_KEYS: usize = 1024;

/// The expiry time of a value that never expires.
const NO_EXPIRY: u64 = 0;

const NO_FLAGS: u32 = 0;

/// `_put(k, v)`: stores a value, whether or not the key had one. Returns true.
fn put(access: &mut Access<'_, '_>, lua: &Lua, arguments: &Passed) -> Answer {
    let key = access.first_key(lua, arguments)?;
    store(access, key, expect_text_at(lua, "value", arguments, 1)?)
}

/// Like `_put`, for a key and a value from a list.
pub(super) fn put_pair(access: &mut Access<'_, '_>, lua: &Lua, pair: &[Value]) -> Answer {
    let key = access.key(lua, &pair[0])?;
    store(access, key, expect_text(lua, "value", &pair[1])?)
}

fn store(access: &mut Access<'_, '_>, key: Bytes, value: Bytes) -> Answer {
    access.put(key, value, NO_EXPIRY, NO_FLAGS)?;
    one(Value::Boolean(true))
}

/// `_putkeep(k, v)`: stores a value if the key has none. Otherwise keeps the old value and returns
/// false.
pub(super) fn put_keep(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let value = expect_text(lua, "value", &arguments[1])?;
    let absent = access.transaction.get(&key)?.is_none();
    if absent {
        access.put(key, value, NO_EXPIRY, NO_FLAGS)?;
    }
    one(Value::Boolean(absent))
}

/// `_putcat(k, v)`: appends to the value, and keeps its expiry and flags. Returns true.
pub(super) fn put_concatenated(
    access: &mut Access<'_, '_>,
    lua: &Lua,
    arguments: &[Value],
) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let tail = expect_text(lua, "value", &arguments[1])?;
    access.append(key, tail)?;
    one(Value::Boolean(true))
}

/// `_out(k)`: removes a key. Returns false if it did not exist.
pub(super) fn out(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let deleted = access.delete(&key)?;
    one(Value::Boolean(deleted.is_some()))
}

/// `_vsiz(k)`: returns the value's size in bytes, or -1 if there is no value.
fn value_size(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let size = access
        .transaction
        .get(&key)?
        .map_or(-1, |found| found.value.len() as i64);
    one(Value::Integer(size))
}

/// `_addint(k, n)`: adds to a value that is a little-endian 32-bit integer, and returns the sum. An
/// overflow wraps, as in Tokyo Cabinet. A missing value counts as 0. If the value has another size,
/// returns nil.
fn add_integer(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let addend = addend(&arguments[1])?;

    let found = access.transaction.get(&key)?;
    let old = match &found {
        None => 0,
        Some(found) => match <[u8; 4]>::try_from(&*found.value) {
            Ok(bytes) => i32::from_le_bytes(bytes),
            Err(_) => return one(None),
        },
    };

    let sum = old.wrapping_add(addend);
    replace_value(access, key, &sum.to_le_bytes(), found.as_ref())?;
    one(Value::Integer(i64::from(sum)))
}

/// Stores a value with the expiry and the flags of the key's old value, if there is one.
fn replace_value(
    access: &mut Access<'_, '_>,
    key: Bytes,
    value: &[u8],
    old: Option<&Stored>,
) -> Result<(), Raised> {
    let expires_at_ms = old.map_or(NO_EXPIRY, |old| old.expires_at_ms);
    let flags = old.map_or(NO_FLAGS, |old| old.flags);
    access.put(key, Bytes::copy_from_slice(value), expires_at_ms, flags)?;
    Ok(())
}

/// Converts the number to add. Like Tokyo Tyrant, drops any fraction. Refuses numbers that do not
/// fit in 32 bits, for which Tokyo Tyrant's result is undefined.
fn addend(value: &Value) -> Result<i32, Raised> {
    let number = expect_number(value)?.trunc();
    if !(f64::from(i32::MIN)..=f64::from(i32::MAX)).contains(&number) {
        return Err(Raised::Misuse(format!(
            "the number {number} does not fit in 32 bits"
        )));
    }
    Ok(number as i32)
}

/// `_adddouble(k, n)`: adds to a value that is a little-endian 64-bit double, and returns the sum.
/// A missing value counts as 0. If the value has another size or the sum is not a number, returns
/// nil and stores nothing.
fn add_double(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let addend = expect_number(&arguments[1])?;

    let found = access.transaction.get(&key)?;
    let old = match &found {
        None => 0.0,
        Some(found) => match <[u8; 8]>::try_from(&*found.value) {
            Ok(bytes) => f64::from_le_bytes(bytes),
            Err(_) => return one(None),
        },
    };

    let sum = old + addend;
    if sum.is_nan() {
        return one(None);
    }
    replace_value(access, key, &sum.to_le_bytes(), found.as_ref())?;
    one(Value::Number(sum))
}

/// `_fwmkeys(prefix[, max])`: returns the keys that begin with `prefix`, in byte order, at most
/// `max`. If `max` is negative, which is the default, there is no limit.
fn forward_matching_keys(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let prefix = expect_text(lua, "prefix", &arguments[0])?;
    let count_max = parse_max(arguments.get(1))?;

    let keys = list(lua)?;
    if count_max == 0 {
        return one(Value::Table(keys));
    }

    let mut count = 0;
    access.scan(&prefix, prefix_end(&prefix).as_deref(), |key, _value| {
        keys.raw_push(lua.create_string(key)?)?;
        count += 1;
        Ok(count < count_max)
    })?;
    one(Value::Table(keys))
}

/// Converts the argument `max` of `_fwmkeys`. If it is missing or negative, there is no limit.
fn parse_max(argument: Option<&Value>) -> Result<usize, Raised> {
    let value = match argument {
        None | Some(Value::Nil) => return Ok(usize::MAX),
        Some(value) => value,
    };
    let Some(max) = integer(value) else {
        let problem = format!("max must be a whole number, got {}", refused_integer(value));
        return Err(Raised::Misuse(problem));
    };
    Ok(usize::try_from(max).unwrap_or(usize::MAX))
}

/// `_vanish()`: removes all keys, and returns true. If there are more keys than one call may write,
/// raises `WRITE_SET_TOO_LARGE` and removes none.
pub(super) fn vanish(access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    let savepoint = access.transaction.savepoint();
    if let Err(raised) = remove_all(access) {
        // The script may catch the error and go on.
        access.transaction.rollback_to(savepoint);
        return Err(raised);
    }
    one(Value::Boolean(true))
}

/// Removes all keys, a page at a time, since nothing can be written during a scan.
fn remove_all(access: &mut Access<'_, '_>) -> Result<(), Raised> {
    let mut start = Vec::new();
    loop {
        let mut keys = Vec::new();
        access.scan(&start, None, |key, _value| {
            keys.push(key.to_vec());
            Ok(keys.len() < VANISH_PAGE_KEYS)
        })?;
        let Some(last) = keys.last() else {
            return Ok(());
        };

        // The next scan may start at this key, since it is deleted by then.
        start.clone_from(last);
        for key in &keys {
            check_budget(access.budget)?;
            access.delete(key)?;
        }
    }
}

/// `_rnum()`: returns the number of keys in all shards. It counts them, which takes time if there
/// are many.
fn record_count(access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    let totals = measure(access)?;
    one(Value::Number(totals.keys as f64))
}

/// `_size()`: returns the total size of the keys and values in bytes. Like `_rnum()`, it reads all
/// of them.
fn size(access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    let totals = measure(access)?;
    one(Value::Number(totals.bytes as f64))
}

/// The number of keys, and the total size of keys and values.
#[derive(Default)]
struct Totals {
    keys: usize,
    bytes: usize,
}

/// Scans all pairs, and adds them up.
fn measure(access: &Access<'_, '_>) -> Result<Totals, Raised> {
    let mut totals = Totals::default();
    access.scan(&[], None, |key, value| {
        totals.keys += 1;
        totals.bytes += key.len() + value.len();
        Ok(true)
    })?;
    Ok(totals)
}
