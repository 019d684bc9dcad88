//! Converts what a script returns, by the rules in "Redis Lua API reference".

use bytes::Bytes;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::{Context, Error, Reply, Result};
use mlua::{LuaString, Table, Value};

/// A table may contain itself.
pub(crate) const DEPTH_MAX: usize = 100;
/// What converting one value counts as, in bytes.
const VALUE_WORK: usize = 256;

/// Converts an error that a script could not catch.
pub(crate) fn failure(error: mlua::Error) -> Error {
    Failure::new(
        Reason::ProcedureFailed,
        format!("the script was stopped, and has changed nothing: {error}"),
    )
    .into()
}

fn bytes(cx: &Context<'_, '_>, text: &LuaString) -> Result<Bytes> {
    let bytes = text.as_bytes();
    cx.spend(4 * bytes.len())
        .map(|()| Bytes::copy_from_slice(&bytes))
}

pub(crate) fn convert(cx: &Context<'_, '_>, value: Value, depth_left: usize) -> Result<Reply> {
    cx.spend(VALUE_WORK)?;
    Ok(match value {
        Value::String(text) => bytes(cx, &text)?.into(),
        Value::Integer(number) => Reply::Integer(number),
        Value::Number(number) => Reply::Integer(number as i64),
        Value::Boolean(is_true) if cx.resp3 => Reply::Boolean(is_true),
        Value::Boolean(true) => Reply::Integer(1),
        Value::Table(_) if depth_left == 0 => Error::new("reached lua stack limit").into(),
        Value::Table(table) => convert_table(cx, &table, depth_left - 1)?,
        _ => Reply::Null,
    })
}

fn convert_table(cx: &Context<'_, '_>, table: &Table, depth_left: usize) -> Result<Reply> {
    cx.spend(4 * VALUE_WORK)?;
    for tag in [
        "err",
        "ok",
        "double",
        "big_number",
        "verbatim_string",
        "map",
        "set",
    ] {
        return Ok(match (tag, table.raw_get(tag).map_err(failure)?) {
            ("err", Value::String(text)) => {
                Reply::Error(String::from_utf8_lossy(&bytes(cx, &text)?).into_owned())
            }
            ("ok", Value::String(text)) => Reply::Status(bytes(cx, &text)?),
            ("double", Value::Integer(number)) => (number as f64).into(),
            ("double", Value::Number(number)) => number.into(),
            ("big_number", Value::String(text)) => Reply::BigNumber(
                String::from_utf8_lossy(&bytes(cx, &text)?)
                    .replace(['\r', '\n'], " ")
                    .into(),
            ),
            ("verbatim_string", Value::Table(inner)) => {
                let (Ok(format), Ok(text)) = (inner.raw_get("format"), inner.raw_get("string"))
                else {
                    continue;
                };
                let format = bytes(cx, &format)?.into_iter().chain(*b"   ").take(3);
                Reply::Verbatim(format.chain(*b":").chain(bytes(cx, &text)?).collect())
            }
            ("map" | "set", Value::Table(inner)) => {
                let mut elements = Vec::new();
                for pair in inner.pairs() {
                    let (key, value) = pair.map_err(failure)?;
                    elements.push(convert(cx, key, depth_left)?);
                    elements.extend(
                        (tag == "map")
                            .then(|| convert(cx, value, depth_left))
                            .transpose()?,
                    );
                }
                if tag == "map" {
                    Reply::Map(elements)
                } else {
                    Reply::Set(elements)
                }
            }
            _ => continue,
        });
    }
    table
        .sequence_values()
        .map(|value| convert(cx, value.map_err(failure)?, depth_left))
        .collect::<Result<_>>()
        .map(Reply::Array)
}
