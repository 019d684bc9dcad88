//! Converts the arguments and the reply of `redis.call`, for scripts and procedures alike.

use bytes::Bytes;
use cirrus_lua::extension::create_string;
use cirrus_redis_commands::number::format_double;
use cirrus_redis_commands::{Context, Reply, fail};
use mlua::{IntoLua as _, Lua, Value};

/// Converts the arguments of `redis.call`. Numbers keep all their digits.
pub(crate) fn redis_command(
    context: &Context<'_, '_>,
    arguments: &[Value],
) -> cirrus_redis_commands::Result<Vec<Bytes>> {
    if arguments.is_empty() {
        return fail("Please specify at least one argument for this redis lib call");
    }

    let mut words = Vec::with_capacity(arguments.len());
    for argument in arguments {
        let word: Bytes = match argument {
            Value::String(text) => {
                // Count the bytes before copying them, since one string may be passed many times.
                let bytes = text.as_bytes();
                context.spend(bytes.len())?;
                Bytes::copy_from_slice(&bytes)
            }
            Value::Integer(number) => number.to_string().into(),
            Value::Number(number) => format_double(*number).into(),
            _ => return fail("Lua redis lib command arguments must be strings or integers"),
        };
        words.push(word);
    }
    Ok(words)
}

/// Converts a reply by the rules in "Redis Lua API reference": those for RESP3 if `resp3` is set,
/// and otherwise those for RESP2.
pub(crate) fn redis_reply(lua: &Lua, reply: Reply, resp3: bool) -> mlua::Result<Value> {
    match reply {
        Reply::Null | Reply::NullArray if resp3 => Ok(Value::Nil),
        Reply::Double(digits) if resp3 => {
            let number = String::from_utf8_lossy(&digits).parse::<f64>().ok();
            tagged(lua, "double", number.into_lua(lua)?)
        }
        Reply::Set(members) if resp3 => tagged(lua, "set", resp3_set(lua, members)?),
        Reply::Map(elements) if resp3 => tagged(lua, "map", resp3_map(lua, elements)?),

        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Status(text) => tagged(lua, "ok", lua_string(lua, &text)?),
        Reply::Error(text) => tagged(lua, "err", text.into_lua(lua)?),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        Reply::Boolean(is_true) => Ok(Value::Boolean(is_true)),
        Reply::Bulk(bytes)
        | Reply::Double(bytes)
        | Reply::BigNumber(bytes)
        | Reply::Verbatim(bytes) => lua_string(lua, &bytes),
        Reply::Array(elements)
        | Reply::Set(elements)
        | Reply::Map(elements)
        | Reply::Push(elements) => {
            let table = lua.create_table_with_capacity(elements.len(), 0)?;
            for (element, index) in elements.into_iter().zip(1..) {
                table.raw_seti(index, redis_reply(lua, element, resp3)?)?;
            }
            Ok(Value::Table(table))
        }
    }
}

/// Converts a set to a table that maps each member to true.
fn resp3_set(lua: &Lua, members: Vec<Reply>) -> mlua::Result<Value> {
    let resp3 = true;
    let table = lua.create_table()?;
    for member in members {
        table.raw_set(redis_reply(lua, member, resp3)?, true)?;
    }
    Ok(Value::Table(table))
}

/// Converts alternating keys and values to a table. A last key without a value maps to true.
fn resp3_map(lua: &Lua, elements: Vec<Reply>) -> mlua::Result<Value> {
    let resp3 = true;
    let table = lua.create_table()?;
    let mut elements = elements.into_iter();
    while let Some(key) = elements.next() {
        let value = elements.next().unwrap_or(Reply::Boolean(true));
        let lua_key = redis_reply(lua, key, resp3)?;
        let lua_value = redis_reply(lua, value, resp3)?;
        table.raw_set(lua_key, lua_value)?;
    }
    Ok(Value::Table(table))
}

/// Returns the table `{tag = value}`, in which Redis wraps replies that Lua has no type for.
fn tagged(lua: &Lua, tag: &str, value: Value) -> mlua::Result<Value> {
    let table = lua.create_table_from([(tag, value)])?;
    Ok(Value::Table(table))
}

fn lua_string(lua: &Lua, bytes: &[u8]) -> mlua::Result<Value> {
    let string = create_string(lua, bytes)?;
    Ok(Value::String(string))
}
