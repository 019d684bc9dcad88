//! The modern API: `kv.*` and `now`.
//!
//! docs/reference/lua.md lists the functions and their options.
//!
//! Keys and values may be strings or numbers. A failure raises an error whose text begins with the
//! reason, as in `KEY_TOO_LARGE: …`. `pcall` can catch it.
//!
//! `kv.incr` adds signed 64-bit numbers, like `KeyValue.Increment` in the gRPC API. A Lua number is
//! a double, which is only exact up to 2^53, so a larger sum is returned as decimal text. A delta
//! may also be text. Versions are returned and accepted in the same two forms.
//!
//! A value that is stored without `ttl_ms` never expires, even if the previous value would have.
//! Only `kv.append`, `kv.incr` and the option `keep_ttl` keep the previous expiry. The condition
//! `if_version = 0` holds if there is no value, since `kv.version` returns 0 for a missing value.
//!
//! `kv.scan` sees the keys of all shards. It returns at most `limit` pairs, and never more pairs or
//! bytes than fit in the node's scan page. If pairs remain, the second result is the key to pass as
//! `cursor` to continue; otherwise it is nil.

use bytes::Bytes;
use cirrus_kv::KeyRange;
use cirrus_kv::transactions::{Footprint, Reach};
use cirrus_proto::internal::v1::{Command, command, reply};
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::expire_request::Expiry;
use cirrus_proto::v1::{ExpireRequest, IncrementRequest, WriteCondition, write_condition};
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Table, Value};

use super::{
    Access, Answer, ONE_OR_TWO, Operation, Raised, check_budget, expect_text, expect_text_at, one,
    prefix_end, pure, string,
};
use crate::text::{exact_integer, integer, refused_integer, type_name};
use crate::vm::value_stack::{self, Passed};

/// The version of a key that has no value.
const NO_VERSION: u64 = 0;

/// The expiry time, or the time to live, of a value that never expires.
const NO_EXPIRY: u64 = 0;

/// More keys than any call can visit.
const NO_LIMIT: usize = i32::MAX as usize;

pub(crate) const OPERATIONS: &[Operation] = &[
    Operation::on_stack(Some("kv"), "get", 1..=1, get),
    Operation::on_stack(Some("kv"), "put", 2..=3, put).returning(ONE_OR_TWO),
    Operation::in_table("kv", "cas", 3..=4, compare_and_set),
    Operation::in_table("kv", "append", 2..=2, append),
    Operation::in_table("kv", "version", 1..=1, version),
    Operation::in_table("kv", "ttl", 1..=1, ttl),
    Operation::on_stack(Some("kv"), "delete", 1..=2, delete).returning(ONE_OR_TWO),
    Operation::on_stack(Some("kv"), "incr", 1..=3, increment),
    Operation::in_table("kv", "scan", 1..=2, scan).returning(2),
    Operation::in_table("kv", "count", 1..=2, count),
    Operation::in_table("kv", "delete_range", 1..=2, delete_range).returning(ONE_OR_TWO),
    Operation::in_table("kv", "get_many", 1..=1, get_many),
    Operation::in_table("kv", "expire", 2..=3, expire),
    Operation::in_table("kv", "persist", 1..=2, persist),
    Operation::global("now", 0..=0, now),
];

/// `kv.get(k)`: returns the value of a key, or nil.
pub fn get(access: &mut Access<'_, '_>, lua: &Lua, arguments: &Passed) -> Answer {
    let key = access.first_key(lua, arguments)?;
    one(read_string(access, lua, &key)?)
}

/// Returns a key's value as a Lua string, or nil.
#[inline]
fn read_string(access: &Access<'_, '_>, lua: &Lua, key: &[u8]) -> Result<Value, Raised> {
    match access.transaction.get(key)? {
        Some(found) => string(lua, &found.value),
        None => Ok(Value::Nil),
    }
}

/// `kv.get_many(keys)`: returns a table from each key that has a value to that value.
fn get_many(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let Value::Table(keys) = &arguments[0] else {
        let problem = format!("keys must be a list, got {}", type_name(&arguments[0]));
        return Err(Raised::Misuse(problem));
    };

    let values = lua.create_table()?;
    for entry in keys.pairs::<Value, Value>() {
        check_budget(access.budget)?;
        let (_, name) = entry?;
        let key = access.key(lua, &name)?;
        if let Some(found) = access.transaction.get(&key)? {
            values.raw_set(name, string(lua, &found.value)?)?;
        }
    }
    one(Value::Table(values))
}

/// `kv.put(key, value[, options])`: stores a value unless a condition in the options fails.
/// Returns whether it did and, on request, the previous value.
fn put(access: &mut Access<'_, '_>, lua: &Lua, arguments: &Passed) -> Answer {
    let key = access.first_key(lua, arguments)?;
    let value = expect_text_at(lua, "value", arguments, 1)?;

    let mut metadata = Metadata::default();
    let mut if_version = None;
    let mut if_absent = false;
    let mut keep_ttl = false;
    let mut return_previous = false;
    for (name, option) in options(Some(&arguments.value(lua, 2)?))? {
        match &*name {
            "if_version" => if_version = Some(whole_number(&name, &option, 0..=i64::MAX)? as u64),
            "if_absent" => if_absent = boolean(&name, &option)?,
            "keep_ttl" => keep_ttl = boolean(&name, &option)?,
            "return_previous" => return_previous = boolean(&name, &option)?,
            _ => metadata.apply_option(access, &name, &option)?,
        }
    }

    let previous = if return_previous {
        read_string(access, lua, &key)?
    } else {
        Value::Nil
    };

    // Without a condition, the old value need not be read.
    if if_absent || if_version.is_some() {
        let version = stored_version(access, &key)?;
        let fails_if_absent = if_absent && version != NO_VERSION;
        let fails_if_version = if_version.is_some_and(|expected| expected != version);
        if fails_if_absent || fails_if_version {
            return Ok((Value::Boolean(false), previous));
        }
    }

    if keep_ttl && let Some(current) = access.transaction.get_any(&key)? {
        metadata.expires_at_ms = current.expires_at_ms;
    }
    access.put(key, value, metadata.expires_at_ms, metadata.flags)?;
    Ok((Value::Boolean(true), previous))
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

    access.transaction.note_time_dependence();
    let now_ms = access.transaction.now_ms();
    let left_ms = i64::try_from(found.expires_at_ms.saturating_sub(now_ms)).unwrap_or(i64::MAX);
    one(exact_integer(lua, left_ms)?)
}

/// `kv.expire(key, ttl_ms[, options])`: sets a value's TTL. Returns whether it did.
fn expire(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    let ttl_ms = whole_number("ttl_ms", &arguments[1], 1..=i64::MAX)? as u64;
    change_expiry(access, key, Expiry::TtlMs(ttl_ms), arguments.get(2))
}

/// `kv.persist(key[, options])`: lets a value live forever. Returns whether it did.
fn persist(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let key = access.key(lua, &arguments[0])?;
    change_expiry(access, key, Expiry::Persist(true), arguments.get(1))
}

fn change_expiry(
    access: &mut Access<'_, '_>,
    key: Bytes,
    expiry: Expiry,
    given_options: Option<&Value>,
) -> Answer {
    let mut condition = None;
    for (name, option) in options(given_options)? {
        if name != "if_version" {
            return Err(unknown_option(&name));
        }
        let version = whole_number(&name, &option, 0..=i64::MAX)? as u64;
        let kind = Some(write_condition::Kind::IfVersion(version));
        condition = Some(WriteCondition { kind });
    }

    access.begin_write(&key)?;
    let request = ExpireRequest {
        key,
        expiry: Some(expiry),
        condition,
        request_id: None,
    };
    let command = Command::own(command::Kind::Expire(request));
    match cirrus_kv::evaluate(&command, access.transaction)?.kind {
        Some(reply::Kind::Expire(response)) => one(Value::Boolean(response.applied)),
        _ => Err(Failure::bug("a TTL change returned the wrong type of result").into()),
    }
}

/// `kv.delete(key[, options])`: returns whether the key had a value and, on request, that value.
fn delete(access: &mut Access<'_, '_>, lua: &Lua, arguments: &Passed) -> Answer {
    let key = access.first_key(lua, arguments)?;
    let mut return_previous = false;
    for (name, option) in options(Some(&arguments.value(lua, 1)?))? {
        match &*name {
            "return_previous" => return_previous = boolean(&name, &option)?,
            _ => return Err(unknown_option(&name)),
        }
    }

    let previous = if return_previous {
        read_string(access, lua, &key)?
    } else {
        Value::Nil
    };
    let deleted = access.delete(&key)?;
    Ok((Value::Boolean(deleted.is_some()), previous))
}

/// `kv.incr(key[, delta[, options]])`: adds `delta`, by default 1, and returns the sum.
fn increment(access: &mut Access<'_, '_>, lua: &Lua, arguments: &Passed) -> Answer {
    let key = access.first_key(lua, arguments)?;
    let delta = match &arguments.value(lua, 1)? {
        Value::Nil => 1,
        value => integer(value).ok_or_else(|| {
            Raised::Misuse(format!(
                "delta must be a whole number of 64 bits, got {}",
                refused_integer(value)
            ))
        })?,
    };
    let mut ttl_ms = NO_EXPIRY;
    for (name, option) in options(Some(&arguments.value(lua, 2)?))? {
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
        _ => Err(Failure::bug("an increment returned the wrong type of result").into()),
    }
}

/// `kv.scan(start[, options])`: returns a page of pairs, and the key with which the next page
/// begins, or nil.
fn scan(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let limits = access.transaction.limits();
    let bytes_max = limits.scan_page_bytes;
    let accepted = ["stop", "cursor", "from", "limit", "reverse"];
    let selection = Selection::parse(lua, arguments, &accepted, limits.scan_page_pairs)?;

    let pairs = pure::list(lua)?;
    let mut count = 0;
    let mut bytes = 0;
    let mut next_key: Option<Bytes> = None;
    selection.visit(access, |key, value| {
        // The first pair is returned however large it is, so that every page makes progress.
        bytes += key.len() + value.len();
        let is_too_large = count > 0 && bytes > bytes_max;
        if count == selection.limit || is_too_large {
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

/// `kv.count(start[, options])`: returns the number of keys in a whole range.
fn count(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let selection = Selection::parse(lua, arguments, &["stop"], NO_LIMIT)?;

    let mut count = 0;
    selection.visit(access, |_, _| {
        count += 1;
        Ok(true)
    })?;
    one(Value::Integer(count))
}

/// `kv.delete_range(start[, options])`: returns the number of deleted keys and, if `limit` has left
/// keys behind, the next one.
fn delete_range(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let accepted = ["stop", "cursor", "limit", "all"];
    let selection = Selection::parse(lua, arguments, &accepted, NO_LIMIT)?;
    if selection.start.is_empty() && !selection.all {
        let problem = "is empty; confirm the unbounded range with {all = true}";
        return Err(Failure::invalid_field("prefix", problem).into());
    }

    check_reaches_range(access, &selection)?;

    let limit_bytes = access.transaction.limits().write_set_bytes;
    let mut keys = Vec::new();
    let mut key_bytes = 0;
    let mut cursor = Value::Nil;
    selection.visit(access, |key, _| {
        if keys.len() == selection.limit {
            cursor = Value::String(lua.create_string(key)?);
            return Ok(false);
        }
        keys.push(Bytes::copy_from_slice(key));
        key_bytes += key.len();
        Ok(key_bytes <= limit_bytes)
    })?;
    if key_bytes > limit_bytes {
        return Err(Failure::too_large(
            Reason::WriteSetTooLarge,
            "write set",
            key_bytes,
            limit_bytes,
        )
        .into());
    }

    // The script may catch a failure, and must not commit half of the deletion then.
    let before = access.transaction.savepoint();
    if let Err(raised) = delete_all(access, &keys) {
        access.transaction.rollback_to(before);
        return Err(raised);
    }
    Ok((Value::Integer(keys.len() as i64), cursor))
}

/// Refuses a range of several users if the call sees only its own users' keys. The deletion would
/// look complete.
fn check_reaches_range(access: &Access<'_, '_>, selection: &Selection) -> Result<(), Failure> {
    let has_several_users = selection
        .range()
        .is_some_and(|range| Footprint::of_scan(&range.start, range.end()).has_range);
    if has_several_users && matches!(access.scope.reach(), Reach::Users(_)) {
        let message = "kv.delete_range needs a prefix with a hash tag, or `---@reach cluster`";
        return Err(Failure::new(Reason::PermissionDenied, message));
    }
    Ok(())
}

fn delete_all(access: &mut Access<'_, '_>, keys: &[Bytes]) -> Result<(), Raised> {
    for key in keys {
        check_budget(access.budget)?;
        access.delete(key)?;
    }
    Ok(())
}

/// The arguments of a function that works on a range.
struct Selection {
    /// A prefix, unless there is a `stop`.
    start: Bytes,
    stop: Option<Bytes>,
    /// The key with which to continue; empty at first.
    cursor: Bytes,
    direction: Direction,
    limit: usize,
    /// Confirms that a deletion has an empty `start` on purpose.
    all: bool,
}

impl Selection {
    /// `accepted` names the function's options. `limit_max` is also the default of the limit.
    fn parse(
        lua: &Lua,
        arguments: &[Value],
        accepted: &[&str],
        limit_max: usize,
    ) -> Result<Selection, Raised> {
        let mut selection = Selection {
            start: expect_text(lua, "start", &arguments[0])?,
            stop: None,
            cursor: Bytes::new(),
            direction: Direction::Ascending,
            limit: limit_max,
            all: false,
        };
        for (name, option) in options(arguments.get(1))? {
            if !accepted.contains(&&*name) {
                return Err(unknown_option(&name));
            }
            match &*name {
                "stop" => selection.stop = Some(expect_text(lua, &name, &option)?),
                // `from` is the name in version 0.3.
                "cursor" | "from" => selection.cursor = expect_text(lua, &name, &option)?,
                "limit" => {
                    selection.limit = whole_number(&name, &option, 1..=limit_max as i64)? as usize
                }
                "reverse" => {
                    selection.direction = Direction::from_reverse(boolean(&name, &option)?)
                }
                "all" => selection.all = boolean(&name, &option)?,
                _ => return Err(unknown_option(&name)),
            }
        }
        Ok(selection)
    }

    /// Visits the live pairs as long as `visit` returns true. The caller applies the limit.
    fn visit(
        &self,
        access: &Access<'_, '_>,
        visit: impl FnMut(&[u8], Bytes) -> mlua::Result<bool>,
    ) -> Result<(), Raised> {
        match self.range() {
            Some(range) => access.scan_in(self.direction, &range.start, range.end(), visit),
            None => Ok(()),
        }
    }

    /// Returns the keys from the cursor on; `None` if there cannot be any.
    fn range(&self) -> Option<KeyRange> {
        let end = match &self.stop {
            // No key is below the empty string.
            Some(stop) if stop.is_empty() => return None,
            Some(stop) => stop.clone(),
            None => prefix_end(&self.start).unwrap_or_default().into(),
        };

        let mut range = KeyRange {
            start: self.start.clone(),
            end,
        };
        if !self.cursor.is_empty() {
            range = range.rest(self.direction, self.direction.boundary_before(&self.cursor));
        }
        (!range.is_empty()).then_some(range)
    }
}

fn push_pair(lua: &Lua, pairs: &Table, key: &[u8], value: &[u8]) -> mlua::Result<()> {
    let position = pairs.raw_len() + 1;
    value_stack::build(lua, |builder| {
        let list = builder.push_handle(pairs)?;
        builder.push_string(b"key");
        builder.push_string(key);
        builder.push_string(b"value");
        builder.push_string(value);
        builder.collect_map(2);
        builder.set_element(list, position);
        Ok(())
    })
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
            let problem = format!("an option's name must be a string, got {}", type_name(&key));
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
pub fn whole_number(
    name: &str,
    value: &Value,
    range: std::ops::RangeInclusive<i64>,
) -> Result<i64, Raised> {
    let Some(number) = integer(value) else {
        let problem = format!(
            "{name} must be a whole number, got {}",
            refused_integer(value)
        );
        return Err(Raised::Misuse(problem));
    };
    if range.contains(&number) {
        return Ok(number);
    }

    let (least, most) = range.into_inner();
    let message = format!("{name} is {number}, but must be {least} to {most}");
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
    Raised::Misuse(format!(
        "there is no option {name}; see docs/reference/lua.md for the function's options"
    ))
}
