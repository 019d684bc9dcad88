//! The modern API: `kv.*` and `now`.
//!
//! | call | result |
//! | --- | --- |
//! | `kv.get(key)` | the value, a string; nil if there is none |
//! | `kv.put(key, value[, {ttl_ms=, flags=, if_version=, if_absent=}])` | whether the value was stored; false if a condition failed |
//! | `kv.cas(key, expected, value[, {ttl_ms=, flags=}])` | the same, but the condition is that the old value equals `expected` or, if `expected` is nil, that there is no old value |
//! | `kv.append(key, tail)` | the value's new size in bytes; keeps expiry and flags |
//! | `kv.version(key)` | the revision that wrote the value; 0 if there is no value |
//! | `kv.ttl(key)` | milliseconds until the value expires; -1 if it never does, nil if there is no value |
//! | `kv.delete(key)` | whether the key had a value |
//! | `kv.incr(key[, delta[, {ttl_ms=}]])` | the sum; `ttl_ms` applies if there was no value |
//! | `kv.scan(prefix[, {from=, limit=}])` | pairs `{key=, value=}` of the keys that begin with `prefix`, in byte order |
//! | `kv.scan(start, {stop=[, from=, limit=]})` | the same for `start <= key < stop` |
//! | `now()` | the shard's time, in milliseconds since 1970; it never goes backwards |
//!
//! Keys and values may be strings or numbers. A failure raises an error whose text begins with the
//! reason, as in `KEY_TOO_LARGE: …`. `pcall` can catch it.
//!
//! `kv.incr` adds signed 64-bit numbers, like `KeyValue.Increment` in the gRPC API. A Lua number is
//! a double, which is only exact up to 2^53, so a larger sum is returned as decimal text. A delta
//! may also be text. Versions are returned and accepted in the same two forms.
//!
//! A value that is stored without `ttl_ms` never expires, even if the previous value would have.
//! Only `kv.append` and `kv.incr` keep the previous expiry. The condition `if_version = 0` holds if
//! there is no value, since `kv.version` returns 0 for a missing value.
//!
//! `kv.scan` sees the keys of all shards. It returns at most `limit` pairs, and never more pairs or
//! bytes than fit in the node's scan page. If pairs remain, the second result is the key to pass as
//! `from` to continue; otherwise it is nil.

use bytes::Bytes;
use cirrus_proto::internal::v1::{Command, command, reply};
use cirrus_proto::v1::IncrementRequest;
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Table, Value};

use super::{Access, Answer, Operation, Raised, expect_text, one, prefix_end, pure, string};
use crate::text::{exact_integer, integer, type_name};

/// The version of a key that has no value.
const NO_VERSION: u64 = 0;

/// The expiry time, or the time to live, of a value that never expires.
const NO_EXPIRY: u64 = 0;

pub(crate) const OPERATIONS: &[Operation] = &[
    Operation {
        table: Some("kv"),
        name: "get",
        arguments: 1..=1,
        returns: 1,
        run: get,
    },
    Operation {
        table: Some("kv"),
        name: "put",
        arguments: 2..=3,
        returns: 1,
        run: put,
    },
    Operation {
        table: Some("kv"),
        name: "cas",
        arguments: 3..=4,
        returns: 1,
        run: compare_and_set,
    },
    Operation {
        table: Some("kv"),
        name: "append",
        arguments: 2..=2,
        returns: 1,
        run: append,
    },
    Operation {
        table: Some("kv"),
        name: "version",
        arguments: 1..=1,
        returns: 1,
        run: version,
    },
    Operation {
        table: Some("kv"),
        name: "ttl",
        arguments: 1..=1,
        returns: 1,
        run: ttl,
    },
    Operation {
        table: Some("kv"),
        name: "delete",
        arguments: 1..=1,
        returns: 1,
        run: delete,
    },
    Operation {
        table: Some("kv"),
        name: "incr",
        arguments: 1..=3,
        returns: 1,
        run: increment,
    },
    Operation {
        table: Some("kv"),
        name: "scan",
        arguments: 1..=2,
        returns: 2,
        run: scan,
    },
    Operation {
        table: None,
        name: "now",
        arguments: 0..=0,
        returns: 1,
        run: now,
    },
];

/// `kv.get(k)`: returns the value of a key, or nil.
pub fn get(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    match access.transaction.get(&key)? {
        Some(value) => one(string(lua, &value.value)?),
        None => one(None),
    }
}

/// `kv.put(key, value[, options])`: stores a value unless a condition in the options fails.
/// Returns whether it did.
fn put(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let value = expect_text(lua, "value", &arguments[1])?;

    let mut metadata = Metadata::default();
    let mut if_version = None;
    let mut if_absent = false;
    for (name, option) in options(arguments.get(2))? {
        match &*name {
            "if_version" => if_version = Some(whole_number(&name, &option, 0..=i64::MAX)? as u64),
            "if_absent" => if_absent = boolean(&name, &option)?,
            _ => metadata.apply_option(access, &name, &option)?,
        }
    }

    // Without a condition, the old value need not be read.
    if if_absent || if_version.is_some() {
        let version = stored_version(access, &key)?;
        let fails_if_absent = if_absent && version != NO_VERSION;
        let fails_if_version = if_version.is_some_and(|expected| expected != version);
        if fails_if_absent || fails_if_version {
            return one(Value::Boolean(false));
        }
    }

    access.put(key, value, metadata.expires_at_ms, metadata.flags)?;
    one(Value::Boolean(true))
}

/// Returns the version of a key's value or collection, or [`NO_VERSION`].
fn stored_version(access: &Access<'_, '_>, key: &[u8]) -> Result<u64, Failure> {
    let found = access.transaction.get_any(key)?;
    Ok(found.map_or(NO_VERSION, |found| found.version))
}

/// `kv.cas(key, expected, value[, options])`: stores a value if the old one equals `expected`,
/// where nil stands for no value. Returns whether it did.
fn compare_and_set(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let expected = match &arguments[1] {
        Value::Nil => None,
        value => Some(expect_text(lua, "expected", value)?),
    };
    let value = expect_text(lua, "value", &arguments[2])?;
    let mut metadata = Metadata::default();
    for (name, option) in options(arguments.get(3))? {
        metadata.apply_option(access, &name, &option)?;
    }

    let old_value = access.transaction.get(&key)?.map(|found| found.value);
    if old_value != expected {
        return one(Value::Boolean(false));
    }

    access.put(key, value, metadata.expires_at_ms, metadata.flags)?;
    one(Value::Boolean(true))
}

/// `kv.append(key, tail)`: returns the value's new size, in bytes.
fn append(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let tail = expect_text(lua, "tail", &arguments[1])?;
    let size = access.append(key, tail)?;
    one(Value::Integer(size as i64))
}

/// `kv.version(key)`: returns the revision that wrote the value, or 0 if there is no value.
fn version(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let version = i64::try_from(stored_version(access, &key)?).unwrap_or(i64::MAX);
    one(exact_integer(lua, version)?)
}

/// `kv.ttl(key)`: returns the milliseconds until the value expires; -1 if it never does, and nil if
/// there is no value.
fn ttl(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let Some(found) = access.transaction.get_any(&key)? else {
        return one(None);
    };
    if found.expires_at_ms == NO_EXPIRY {
        return one(Value::Integer(-1));
    }

    let now_ms = access.transaction.now_ms();
    let left_ms = i64::try_from(found.expires_at_ms.saturating_sub(now_ms)).unwrap_or(i64::MAX);
    one(exact_integer(lua, left_ms)?)
}

/// `kv.delete(key)`: returns whether the key had a value.
fn delete(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let deleted = access.delete(&key)?;
    one(Value::Boolean(deleted.is_some()))
}

/// `kv.incr(key[, delta[, options]])`: adds `delta`, by default 1, and returns the sum.
fn increment(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let delta = match arguments.get(1) {
        None | Some(Value::Nil) => 1,
        Some(value) => integer(value).ok_or_else(|| {
            Raised::Misuse(format!(
                "delta must be a whole number of 64 bits, got {}",
                type_name(value)
            ))
        })?,
    };
    let mut ttl_ms = NO_EXPIRY;
    for (name, option) in options(arguments.get(2))? {
        match &*name {
            "ttl_ms" => ttl_ms = whole_number(&name, &option, 1..=i64::MAX)? as u64,
            _ => return Err(unknown_option(&name)),
        }
    }

    // Evaluate the gRPC API's own command, so that both follow the same rules.
    access.begin_write(&key)?;
    let request = IncrementRequest {
        key,
        delta,
        ttl_ms,
        request_id: None,
    };
    let command = Command::own(command::Kind::Increment(request));
    match cirrus_kv::evaluate(&command, access.transaction)?.kind {
        Some(reply::Kind::Increment(response)) => one(exact_integer(lua, response.value)?),
        _ => Err(Failure::internal("an increment was not answered as one").into()),
    }
}

/// `kv.scan(start[, options])`: returns a page of pairs, and the key with which the next page
/// begins, or nil.
fn scan(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let limits = access.transaction.limits();
    let bytes_max = limits.scan_page_bytes;
    let Scan { start, end, limit } = Scan::parse(lua, arguments, limits.scan_page_pairs)?;

    let pairs = pure::list(lua)?;
    let is_empty_range = end.as_ref().is_some_and(|end| *end <= start);
    if is_empty_range {
        return one(Value::Table(pairs));
    }

    let mut count = 0;
    let mut bytes = 0;
    let mut next_key: Option<Bytes> = None;
    access.scan(&start, end.as_deref(), |key, value| {
        // The first pair is returned however large it is, so that every page makes progress.
        bytes += key.len() + value.len();
        let is_too_large = count > 0 && bytes > bytes_max;
        if count == limit || is_too_large {
            next_key = Some(Bytes::copy_from_slice(key));
            return Ok(false);
        }

        push_pair(lua, &pairs, key, &value)?;
        count += 1;
        Ok(true)
    })?;

    match next_key {
        Some(next_key) => Ok((Value::Table(pairs), string(lua, &next_key)?)),
        None => one(Value::Table(pairs)),
    }
}

/// What `kv.scan` is asked for: up to `limit` pairs with `start <= key < end`.
struct Scan {
    start: Bytes,
    end: Option<Bytes>,
    limit: usize,
}

impl Scan {
    /// Parses the arguments of `kv.scan`. `pairs_max` is the default and the maximum of the limit.
    fn parse(lua: &Lua, arguments: &[Value], pairs_max: usize) -> Result<Scan, Raised> {
        let mut start = expect_text(lua, "start", &arguments[0])?;
        let mut limit = pairs_max;
        let mut stop = None;
        let mut from = None;
        for (name, option) in options(arguments.get(1))? {
            match &*name {
                "stop" => stop = Some(expect_text(lua, &name, &option)?),
                "from" => from = Some(expect_text(lua, &name, &option)?),
                "limit" => limit = whole_number(&name, &option, 1..=pairs_max as i64)? as usize,
                _ => return Err(unknown_option(&name)),
            }
        }

        // Without `stop`, the first argument is a prefix.
        let end = stop.or_else(|| prefix_end(&start).map(Bytes::from));
        // `from` continues an earlier scan, and cannot widen the range.
        if let Some(from) = from {
            start = start.max(from);
        }
        Ok(Scan { start, end, limit })
    }
}

fn push_pair(lua: &Lua, pairs: &Table, key: &[u8], value: &[u8]) -> mlua::Result<()> {
    let pair = lua.create_table_with_capacity(0, 2)?;
    pair.raw_set("key", lua.create_string(key)?)?;
    pair.raw_set("value", lua.create_string(value)?)?;
    pairs.raw_push(pair)
}

/// `now()`: returns the request's time, in Unix milliseconds.
fn now(access: &mut Access<'_, '_>, _lua: &Lua, _arguments: &[Value]) -> Answer {
    access.transaction.note_time_read();
    one(Value::Number(access.transaction.request_time_ms() as f64))
}

/// A stored value's metadata, as set by a call's options.
#[derive(Default)]
struct Metadata {
    /// The time at which the value expires, in Unix milliseconds; 0 means never.
    expires_at_ms: u64,
    flags: u32,
}

impl Metadata {
    /// Applies the option `ttl_ms` or `flags`. Fails for any other.
    fn apply_option(
        &mut self,
        access: &Access<'_, '_>,
        name: &str,
        option: &Value,
    ) -> Result<(), Raised> {
        match name {
            "ttl_ms" => {
                let ttl_ms = whole_number(name, option, 1..=i64::MAX)?;
                self.expires_at_ms = access.transaction.now_ms().saturating_add(ttl_ms as u64);
            }
            "flags" => self.flags = whole_number(name, option, 0..=i64::from(u32::MAX))? as u32,
            _ => return Err(unknown_option(name)),
        }
        Ok(())
    }
}

/// Returns a call's options by name. The caller must refuse unknown names, since a misspelt
/// `ttl_ms` would otherwise keep a value forever.
pub(super) fn options(argument: Option<&Value>) -> Result<Vec<(String, Value)>, Raised> {
    /// Maximum number of options to read, which is more than any operation has.
    const OPTIONS_MAX: usize = 8;
    /// Names are cut to this many characters, since errors quote them.
    const NAME_CHARS_MAX: usize = 64;

    let table = match argument {
        None | Some(Value::Nil) => return Ok(Vec::new()),
        Some(Value::Table(table)) => table,
        Some(other) => {
            let problem = format!("options must be a table, got {}", type_name(other));
            return Err(Raised::Misuse(problem));
        }
    };

    let mut options = Vec::new();
    for pair in table.pairs::<Value, Value>().take(OPTIONS_MAX) {
        let (key, value) = pair?;
        let Value::String(name) = &key else {
            let problem = format!("an option's name is a {}", type_name(&key));
            return Err(Raised::Misuse(problem));
        };
        let name: String = name
            .to_string_lossy()
            .chars()
            .take(NAME_CHARS_MAX)
            .collect();
        options.push((name, value));
    }
    Ok(options)
}

/// Converts the argument or option `name`, which must be a whole number within `range`.
pub(super) fn whole_number(
    name: &str,
    value: &Value,
    range: std::ops::RangeInclusive<i64>,
) -> Result<i64, Raised> {
    let Some(number) = integer(value) else {
        let problem = format!("{name} must be a whole number, got {}", type_name(value));
        return Err(Raised::Misuse(problem));
    };
    if range.contains(&number) {
        return Ok(number);
    }

    let (least, most) = range.into_inner();
    let message = format!("{name} is {number}, outside {least} to {most}");
    let failure = Failure::new(Reason::InvalidField, message)
        .with("field", name)
        .with("actual", number)
        .with("limit", most);
    Err(failure.into())
}

/// Converts the option `name`, which must be a boolean.
fn boolean(name: &str, value: &Value) -> Result<bool, Raised> {
    let Value::Boolean(boolean) = value else {
        let problem = format!("{name} must be a boolean, got {}", type_name(value));
        return Err(Raised::Misuse(problem));
    };
    Ok(*boolean)
}

pub(super) fn unknown_option(name: &str) -> Raised {
    Raised::Misuse(format!("there is no option {name}"))
}
