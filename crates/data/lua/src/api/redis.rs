//! `redis.call(command, …)`: Redis's commands in the call's transaction. Keys are those of `kv`,
//! and results are as in Redis's scripts.
//!
//! `pcall` can catch Redis's errors. A limit or a missing right ends the call, since a collection
//! may be half changed by then.

use bytes::Bytes;
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::{Failure, Reason};
use cirrus_redis_commands::number::format_double;
use cirrus_redis_commands::{Context, Error, Kind, Reply, TimeLimit, fail, table};
use mlua::{IntoLua as _, Lua, Value};

use super::{Access, Answer, MANY, Operation, Raised, one};
use crate::vm::budget::CpuBudget;
use crate::vm::unprotected::unprotected;

pub(super) const OPERATIONS: &[Operation] = &[Operation {
    table: Some("redis"),
    name: "call",
    arguments: 1..=MANY,
    returns: 1,
    run: call,
}];

fn call(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    match run(access, arguments) {
        Ok(reply) => one(redis_reply(lua, reply, false)?),
        Err(Error::Reply(text)) => Err(Raised::Misuse(text.into_owned())),
        Err(Error::Failure(failure)) => Err(access.fault.insert(*failure).clone().into()),
    }
}

fn run(access: &mut Access<'_, '_>, arguments: &[Value]) -> cirrus_redis_commands::Result<Reply> {
    access.fault.clone().map_or(Ok(()), Err)?;
    let mut cx = Context::new(access.transaction, access.scope, access.memory_bytes)
        .with_time_limit(access.budget);
    let words = redis_command(&cx, arguments)?;
    let spec = table::find(&words)?;
    if spec.kind > Kind::Read {
        spec.keys_of(&words)
            .for_each(|key| access.state.note_write(key));
        if let Some(own) = access.timers {
            own.handlers.check_feature_level()?;
            cx.home = key_of_user(routing_key(own.key)).into();
        }
    }
    cx.call(spec, &words)
}

impl TimeLimit for CpuBudget {
    fn check(&self, _work: usize) -> Result<(), Failure> {
        if self.is_exhausted() {
            return Err(Failure::new(Reason::CallTimeout, "out of CPU time"));
        }
        Ok(())
    }
}

/// Converts the arguments of `redis.call`. Numbers keep all their digits.
pub fn redis_command(
    cx: &Context<'_, '_>,
    arguments: &[Value],
) -> cirrus_redis_commands::Result<Vec<Bytes>> {
    if arguments.is_empty() {
        return fail("Please specify at least one argument for this redis lib call");
    }
    let word = |value: &Value| match value {
        Value::String(text) => {
            let bytes = text.as_bytes();
            cx.spend(bytes.len())
                .map(|()| Bytes::copy_from_slice(&bytes))
        }
        Value::Integer(number) => Ok(number.to_string().into()),
        Value::Number(number) => Ok(format_double(*number).into()),
        _ => fail("Lua redis lib command arguments must be strings or integers"),
    };
    arguments.iter().map(word).collect()
}

/// Converts a reply by the rules in "Redis Lua API reference".
pub fn redis_reply(lua: &Lua, reply: Reply, resp3: bool) -> mlua::Result<Value> {
    let string = |bytes: &[u8]| {
        unprotected(lua, bytes.len(), || lua.create_string(bytes)).map(Value::String)
    };
    let tagged = |tag: &str, value: Value| lua.create_table_from([(tag, value)]).map(Value::Table);
    match reply {
        Reply::Null | Reply::NullArray => Ok(if resp3 {
            Value::Nil
        } else {
            Value::Boolean(false)
        }),
        Reply::Status(text) => tagged("ok", string(&text)?),
        Reply::Error(text) => tagged("err", text.into_lua(lua)?),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        Reply::Boolean(is_true) => Ok(Value::Boolean(is_true)),
        Reply::Double(digits) if resp3 => tagged(
            "double",
            String::from_utf8_lossy(&digits)
                .parse::<f64>()
                .ok()
                .into_lua(lua)?,
        ),
        Reply::Bulk(bytes)
        | Reply::Double(bytes)
        | Reply::BigNumber(bytes)
        | Reply::Verbatim(bytes) => string(&bytes),
        Reply::Set(ref elements) | Reply::Map(ref elements) if resp3 => {
            let table = lua.create_table()?;
            let (tag, width) = if matches!(reply, Reply::Set(_)) {
                ("set", 1)
            } else {
                ("map", 2)
            };
            for entry in elements.chunks(width) {
                let value = entry.get(1).cloned().unwrap_or(Reply::Boolean(true));
                table.raw_set(
                    redis_reply(lua, entry[0].clone(), true)?,
                    redis_reply(lua, value, true)?,
                )?;
            }
            tagged(tag, Value::Table(table))
        }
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
