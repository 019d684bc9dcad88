//! Converts what a script returns, by the rules in "Redis Lua API reference".

use bytes::Bytes;
use cirrus_lua::sandbox::{LuaErrorKind, classify};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{Context, Error, Reply, Result};
use mlua::{LuaString, Table, Value};

/// Maximum nesting of a result's tables. A limit is needed, since a table may contain itself.
pub(crate) const DEPTH_MAX: usize = 100;
/// What converting one value counts as, in bytes.
const VALUE_WORK: usize = 256;
/// What a table counts as on top of that, without its elements.
const TABLE_WORK: usize = 4 * VALUE_WORK;
/// What each byte of a string counts as.
const STRING_BYTE_WORK: usize = 4;

/// The fields that make a table something other than an array. The first that fits counts.
const TAGS: [&str; 7] = [
    "err",
    "ok",
    "double",
    "big_number",
    "verbatim_string",
    "map",
    "set",
];
/// The length of a verbatim string's format, such as `txt`.
const FORMAT_BYTES: usize = 3;

/// Converts an error that a script could not catch.
pub(crate) fn failure(error: mlua::Error) -> Error {
    let message = format!("the script was stopped, and has changed nothing: {error}");
    let reason = match classify(&error, "user_script") {
        LuaErrorKind::OutOfMemory => Reason::CallMemory,
        LuaErrorKind::Raised { .. } => Reason::ProcedureFailed,
    };
    Failure::new(reason, message).into()
}

/// Returns the error for a full heap. Its reason lets the script run again with higher limits.
pub(crate) fn heap_full(limit_bytes: usize) -> Error {
    let message = format!(
        "the script's heap needs more than the limit of {limit_bytes} bytes \
         (limits.call_memory_bytes, or half of limits.redis_memory_bytes for a large script); \
         process less data in each script"
    );
    Failure::new(Reason::ResultTooLarge, message)
        .with("limit", limit_bytes)
        .into()
}

/// Converts a script's result to a reply. A table below `depth_left` levels of nesting becomes an
/// error reply. `Err` means that the whole command fails, as when it exceeds its limit of work.
pub(crate) fn convert(context: &Context<'_, '_>, value: Value, depth_left: usize) -> Result<Reply> {
    context.spend(VALUE_WORK)?;
    Ok(match value {
        Value::String(text) => Reply::Bulk(copy_string(context, &text)?),
        Value::Integer(number) => Reply::Integer(number),
        Value::Number(number) => Reply::Integer(number as i64),
        Value::Boolean(is_true) if context.resp3 => Reply::Boolean(is_true),
        Value::Boolean(true) => Reply::Integer(1),
        Value::Table(_) if depth_left == 0 => Error::new("reached lua stack limit").into(),
        Value::Table(table) => convert_table(context, &table, depth_left - 1)?,
        // Nil, false in RESP2, and values without a Redis type, such as functions.
        _ => Reply::Null,
    })
}

fn copy_string(context: &Context<'_, '_>, text: &LuaString) -> Result<Bytes> {
    let bytes = text.as_bytes();
    context.spend(STRING_BYTE_WORK * bytes.len())?;
    Ok(Bytes::copy_from_slice(&bytes))
}

fn convert_table(context: &Context<'_, '_>, table: &Table, depth_left: usize) -> Result<Reply> {
    context.spend(TABLE_WORK)?;

    for tag in TAGS {
        let value: Value = table.raw_get(tag).map_err(failure)?;
        if !value.is_nil()
            && let Some(reply) = convert_tagged(context, tag, value, depth_left)?
        {
            return Ok(reply);
        }
    }

    let mut elements = Vec::new();
    for value in table.sequence_values() {
        let value = value.map_err(failure)?;
        elements.push(convert(context, value, depth_left)?);
    }
    Ok(Reply::Array(elements))
}

/// Converts the value in one of the [`TAGS`]; `None` if it does not fit that tag.
fn convert_tagged(
    context: &Context<'_, '_>,
    tag: &str,
    value: Value,
    depth_left: usize,
) -> Result<Option<Reply>> {
    let reply = match (tag, value) {
        ("err", Value::String(text)) => {
            let text = copy_string(context, &text)?;
            Reply::Error(String::from_utf8_lossy(&text).into_owned())
        }
        ("ok", Value::String(text)) => Reply::Status(copy_string(context, &text)?),
        ("double", Value::Integer(number)) => Reply::from(number as f64),
        ("double", Value::Number(number)) => Reply::from(number),
        ("big_number", Value::String(text)) => {
            let digits = copy_string(context, &text)?;
            let line = String::from_utf8_lossy(&digits).replace(['\r', '\n'], " ");
            Reply::BigNumber(line.into())
        }
        ("verbatim_string", Value::Table(fields)) => return convert_verbatim(context, &fields),
        ("map", Value::Table(map)) => convert_map(context, &map, depth_left)?,
        ("set", Value::Table(set)) => convert_set(context, &set, depth_left)?,
        _ => return Ok(None),
    };
    Ok(Some(reply))
}

/// Converts `{ format = "txt", string = "..." }`; `None` unless it has both.
fn convert_verbatim(context: &Context<'_, '_>, fields: &Table) -> Result<Option<Reply>> {
    let format = fields.raw_get::<LuaString>("format");
    let text = fields.raw_get::<LuaString>("string");
    let (Ok(format), Ok(text)) = (format, text) else {
        return Ok(None);
    };
    let format = copy_string(context, &format)?;
    let text = copy_string(context, &text)?;

    // The format is cut or padded to its fixed length.
    let mut verbatim: Vec<u8> = format.into_iter().take(FORMAT_BYTES).collect();
    verbatim.resize(FORMAT_BYTES, b' ');
    verbatim.push(b':');
    verbatim.extend_from_slice(&text);
    Ok(Some(Reply::Verbatim(verbatim.into())))
}

fn convert_map(context: &Context<'_, '_>, map: &Table, depth_left: usize) -> Result<Reply> {
    let mut elements = Vec::new();
    for pair in map.pairs::<Value, Value>() {
        let (key, value) = pair.map_err(failure)?;
        elements.push(convert(context, key, depth_left)?);
        elements.push(convert(context, value, depth_left)?);
    }
    Ok(Reply::Map(elements))
}

/// A set's members are the table's keys.
fn convert_set(context: &Context<'_, '_>, set: &Table, depth_left: usize) -> Result<Reply> {
    let mut members = Vec::new();
    for pair in set.pairs::<Value, Value>() {
        let (member, _) = pair.map_err(failure)?;
        members.push(convert(context, member, depth_left)?);
    }
    Ok(Reply::Set(members))
}
