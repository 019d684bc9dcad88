//! `_misc`: calls functions of Tokyo Cabinet's hash and tree databases by name.
//!
//! | name | arguments | result |
//! | --- | --- | --- |
//! | `put`, `putkeep`, `putcat` | key, value | an empty array |
//! | `out` | key | an empty array |
//! | `get` | key | the value |
//! | `putlist` | alternating keys and values | an empty array |
//! | `outlist` | keys | an empty array |
//! | `getlist` | keys | alternating keys and values, for the keys that exist |
//! | `getpart` | key, offset, length | a part of the value |
//! | `iterinit` | optionally a key | an empty array; the iteration begins at the key |
//! | `iternext` | | the next key and its value |
//! | `regex` | pattern, optionally a maximum | alternating keys and values, for the keys that match |
//! | `range` | first key, maximum, end key; all are optional | alternating keys and values, for the keys before the end key |
//! | `vanish` | | an empty array |
//! | `sync`, `optimize`, `defrag`, `cacheclear` | | an empty array; these do nothing |
//! | `error` | | Tokyo Cabinet's message for "no error" |
//!
//! Arguments may be given in arrays. The result is nil if a record does not exist (for `putkeep`,
//! if it exists), if an argument is missing, or if the name is not in this table. The functions of
//! table databases are not supported.

use bytes::Bytes;
use cirrus_kv::parse_integer;
use cirrus_lua::extension::{
    Access, Answer, MANY, Operation, Raised, check_budget, expect_text, list, one, text,
};
use mlua::{Lua, Table, Value};

use super::arguments::flatten;
use super::iteration::{advance, jump};
use super::{records, regex};

pub(super) const OPERATIONS: &[Operation] = &[Operation::global("_misc", 1..=MANY, misc)];

/// `_misc(name, …)`: returns an array or nil. A `$` before the name, which kept the call out of
/// Tokyo Tyrant's update log, is ignored, since changes are always replicated.
fn misc(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let full_name = expect_text(lua, "name", &arguments[0])?;
    let name = full_name.strip_prefix(b"$").unwrap_or(&full_name);
    let strings = flatten(access, &arguments[1..], |value| as_string(lua, value))?;

    let results = list(lua)?;
    let succeeded = dispatch(access, lua, &results, name, &strings)?;
    if succeeded {
        one(Value::Table(results))
    } else {
        one(None)
    }
}

/// Runs the function with this name, and appends its results to `list`. Returns whether it has
/// succeeded, which it has not if it is unknown or lacks an argument.
fn dispatch(
    access: &mut Access<'_, '_>,
    lua: &Lua,
    list: &Table,
    name: &[u8],
    arguments: &[Value],
) -> Result<bool, Raised> {
    match (name, arguments) {
        // These may return false, for which the script gets nil.
        (b"putkeep", [_key, _value, ..]) => {
            return records::put_keep(access, lua, arguments).map(is_true);
        }
        (b"out", [_key, ..]) => return records::out(access, lua, arguments).map(is_true),
        (b"get", [key, ..]) => return push_value(access, lua, list, key),
        (b"getpart", [key, ..]) => {
            return push_part(access, lua, list, key, arguments.get(1), arguments.get(2));
        }
        (b"iternext", _) => return push_next_pair(access, lua, list),

        // These succeed unless they raise an error.
        (b"put", [_key, _value, ..]) => {
            records::put_pair(access, lua, arguments)?;
        }
        (b"putcat", [_key, _value, ..]) => {
            records::put_concatenated(access, lua, arguments)?;
        }
        (b"vanish", _) => {
            records::vanish(access, lua, &[])?;
        }
        (b"putlist", _) => put_all(access, lua, arguments)?,
        (b"outlist", _) => remove_all(access, lua, arguments)?,
        (b"getlist", _) => push_existing(access, lua, list, arguments)?,
        (b"iterinit", []) => jump(access, Bytes::new())?,
        (b"iterinit", [key, ..]) => jump(access, expect_text(lua, "key", key)?)?,
        (b"regex", [pattern, ..]) => push_matching(access, lua, list, pattern, arguments.get(1))?,
        (b"range", _) => push_range(access, lua, list, arguments)?,
        (b"sync" | b"optimize" | b"defrag" | b"cacheclear", _) => {}
        (b"error", _) => push(lua, list, b"0: success")?,

        _ => return Ok(false),
    }
    Ok(true)
}

/// `putlist`: stores alternating keys and values. A last key without a value is ignored.
fn put_all(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Result<(), Raised> {
    for pair in arguments.as_chunks::<2>().0 {
        check_budget(access.budget)?;
        records::put_pair(access, lua, pair)?;
    }
    Ok(())
}

/// `outlist`: removes those of the keys that exist.
fn remove_all(access: &mut Access<'_, '_>, lua: &Lua, keys: &[Value]) -> Result<(), Raised> {
    for key in keys {
        check_budget(access.budget)?;
        records::out(access, lua, std::slice::from_ref(key))?;
    }
    Ok(())
}

/// `getlist`: appends each of the keys that exists to the list, followed by its value.
fn push_existing(
    access: &Access<'_, '_>,
    lua: &Lua,
    list: &Table,
    keys: &[Value],
) -> Result<(), Raised> {
    for key in keys {
        check_budget(access.budget)?;

        // The key must precede its value in the list, so it is pushed first, and removed again if
        // it has no value.
        let key_position = list.raw_len() + 1;
        list.raw_push(key)?;
        let has_value = push_value(access, lua, list, key)?;
        if !has_value {
            list.raw_set(key_position, Value::Nil)?;
        }
    }
    Ok(())
}

/// `iternext`: appends the iteration's next key and value to the list. Returns false at the end.
fn push_next_pair(access: &mut Access<'_, '_>, lua: &Lua, list: &Table) -> Result<bool, Raised> {
    let Some((key, value)) = advance(access)? else {
        return Ok(false);
    };
    push(lua, list, &key)?;
    push(lua, list, &value)?;
    Ok(true)
}

/// Returns a string as it is, and a number as a string; `None` for any other value.
fn as_string(lua: &Lua, value: &Value) -> mlua::Result<Option<Value>> {
    if value.is_string() {
        return Ok(Some(value.clone()));
    }
    let Some(digits) = text(lua, value)? else {
        return Ok(None);
    };
    Ok(Some(Value::String(lua.create_string(digits)?)))
}

/// Whether the first of an operation's two results is true.
fn is_true((value, _): (Value, Value)) -> bool {
    matches!(value, Value::Boolean(true))
}

fn push(lua: &Lua, list: &Table, bytes: &[u8]) -> mlua::Result<()> {
    list.raw_push(lua.create_string(bytes)?)
}

/// Appends the key's value to the list. Returns false if there is no value.
fn push_value(
    access: &Access<'_, '_>,
    lua: &Lua,
    list: &Table,
    key: &Value,
) -> Result<bool, Raised> {
    let key = access.key(lua, key)?;
    let Some(found) = access.transaction.get(&key)? else {
        return Ok(false);
    };
    push(lua, list, &found.value)?;
    Ok(true)
}

/// Appends a part of the key's value to the list, by default all of it. Returns false if there is
/// no value, or if it ends before the offset.
fn push_part(
    access: &Access<'_, '_>,
    lua: &Lua,
    list: &Table,
    key: &Value,
    offset: Option<&Value>,
    length: Option<&Value>,
) -> Result<bool, Raised> {
    let key = access.key(lua, key)?;
    let Some(found) = access.transaction.get(&key)? else {
        return Ok(false);
    };

    // A negative offset counts as 0.
    let start = offset.map_or(0, integer_or_zero).max(0) as usize;
    if start >= found.value.len() {
        return Ok(false);
    }

    // A negative length, like a missing one, takes all that follows.
    let mut part = &found.value[start..];
    if let Some(length) = length.map(integer_or_zero)
        && length >= 0
    {
        part = &part[..part.len().min(length as usize)];
    }
    push(lua, list, part)?;
    Ok(true)
}

/// Parses a whole number. Returns 0 for any other text.
fn integer_or_zero(value: &Value) -> i64 {
    match value {
        Value::String(text) => parse_integer(&text.as_bytes()).unwrap_or(0),
        _ => 0,
    }
}

/// Parses a maximum. If it is 0 or less, there is no limit.
fn maximum(value: Option<&Value>) -> usize {
    match value.map(integer_or_zero) {
        Some(maximum) if maximum > 0 => maximum as usize,
        _ => usize::MAX,
    }
}

/// `regex`: appends the keys that match a pattern to the list, each followed by its value.
fn push_matching(
    access: &mut Access<'_, '_>,
    lua: &Lua,
    list: &Table,
    pattern: &Value,
    max_argument: Option<&Value>,
) -> Result<(), Raised> {
    let pattern = expect_text(lua, "pattern", pattern)?;
    let longest_key = access.transaction.limits().key_bytes;
    let regex = regex::compiled(access, &pattern, longest_key)?;

    let selection = Selection {
        start: &[],
        end: None,
        count_max: maximum(max_argument),
        is_wanted: &|key| regex.is_match(key),
    };
    push_pairs(access, lua, list, selection)
}

/// `range`: appends a range's keys to the list, each followed by its value. The optional arguments
/// are the first key, a maximum number of pairs, and the key before which the range ends.
fn push_range(
    access: &Access<'_, '_>,
    lua: &Lua,
    list: &Table,
    arguments: &[Value],
) -> Result<(), Raised> {
    let start = match arguments.first() {
        Some(key) => expect_text(lua, "key", key)?,
        None => Bytes::new(),
    };
    let end = match arguments.get(2) {
        Some(key) => Some(expect_text(lua, "key", key)?),
        None => None,
    };
    let is_empty_range = end.as_ref().is_some_and(|end| *end <= start);
    if is_empty_range {
        return Ok(());
    }

    let selection = Selection {
        start: &start,
        end: end.as_deref(),
        count_max: maximum(arguments.get(1)),
        is_wanted: &|_| true,
    };
    push_pairs(access, lua, list, selection)
}

/// The first `count_max` wanted keys with `start <= key < end`.
struct Selection<'a> {
    start: &'a [u8],
    end: Option<&'a [u8]>,
    count_max: usize,
    is_wanted: &'a dyn Fn(&[u8]) -> bool,
}

/// Appends the selected keys to the list, each followed by its value.
fn push_pairs(
    access: &Access<'_, '_>,
    lua: &Lua,
    list: &Table,
    selection: Selection<'_>,
) -> Result<(), Raised> {
    let mut count = 0;
    access.scan(selection.start, selection.end, |key, value| {
        if (selection.is_wanted)(key) {
            count += 1;
            push(lua, list, key)?;
            push(lua, list, &value)?;
        }
        Ok(count < selection.count_max)
    })
}
