//! `timer.*` and `send`: store calls that the cluster makes later, as part of the running call's
//! transaction.
//!
//! | call | result |
//! | --- | --- |
//! | `timer.set(name, at_ms, procedure[, value])` | nothing. At that time, `procedure(key, value, name)` runs with this call's key |
//! | `timer.cancel(name)` | whether the call's user had such a timer |
//! | `send(key, procedure[, value])` | nothing. `procedure(key, value, sender)` runs soon; the sender is the user of this call's key |

use bytes::Bytes;
use cirrus_kv::check_key;
use cirrus_kv::timers::{self, HandlerCall, VALUE_BYTES_MAX};
use cirrus_proto::name::{ProcedureName, is_name};
use cirrus_proto::v1::Trigger;
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Value};

use super::kv::whole;
use super::pure::Context;
use super::{Access, Answer, Operation, Raised, expect_text, one};
use crate::errors::ScriptError;
use crate::handlers::Handlers;
use crate::library::is_export_name;
use crate::values::from_lua;

/// The end of the year 9999, in Unix milliseconds.
const AT_MS_MAX: i64 = 253_402_300_799_999;

pub(super) const OPERATIONS: &[Operation] = &[
    Operation {
        table: Some("timer"),
        name: "set",
        arguments: 3..=4,
        returns: 1,
        run: set,
    },
    Operation {
        table: Some("timer"),
        name: "cancel",
        arguments: 1..=1,
        returns: 1,
        run: cancel,
    },
    Operation::global("send", 2..=3, send),
];

/// What a call needs to set timers and to send messages.
#[derive(Clone, Copy)]
pub(crate) struct Timers<'a> {
    pub(crate) handlers: &'a dyn Handlers,
    pub(crate) context: &'a Context,
    /// The call's key, whose user owns what is stored.
    pub(crate) key: &'a Bytes,
}

fn set(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let own = begin(access)?;
    let name = expect_text(lua, "name", &arguments[0])?;
    let at_ms = whole("at_ms", &arguments[1], 0..=AT_MS_MAX)? as u64;
    let call = handler_call(own, Trigger::Timer, own.key.clone(), lua, &arguments[2..])?;
    timers::set(access.transaction, name, at_ms, call)?;
    one(None)
}

fn cancel(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let own = begin(access)?;
    let name = expect_text(lua, "name", &arguments[0])?;
    one(Value::Boolean(timers::cancel(
        access.transaction,
        own.key,
        name,
    )?))
}

fn send(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let own = begin(access)?;
    let key = expect_text(lua, "key", &arguments[0])?;
    check_key(&key, access.transaction.limits())?;
    let call = handler_call(own, Trigger::Message, key, lua, &arguments[1..])?;
    timers::send(access.transaction, own.key, call)?;
    one(None)
}

/// Checks that the call may change its user's data.
fn begin<'a>(access: &Access<'a, '_>) -> Result<Timers<'a>, Raised> {
    let outside = || {
        Raised::Misuse(
            "only a procedure can use this, since the call's key names the user".to_owned(),
        )
    };
    let own = access.timers.ok_or_else(outside)?;
    access.scope.check_write(own.key)?;
    Ok(own)
}

/// Reads the last arguments: a procedure, and perhaps a value.
fn handler_call(
    own: Timers<'_>,
    trigger: Trigger,
    key: Bytes,
    lua: &Lua,
    arguments: &[Value],
) -> Result<HandlerCall, Raised> {
    let procedure =
        String::from_utf8_lossy(&expect_text(lua, "procedure", &arguments[0])?).into_owned();
    // A chosen version could bring back code that was replaced for a reason.
    let is_plain = |name: ProcedureName<'_>| {
        name.version.is_none() && is_name(name.library) && is_export_name(name.function)
    };
    if !ProcedureName::parse(&procedure).is_ok_and(is_plain) {
        let problem = format!(
            "must be \"library.function\", not {:?}",
            format!("{procedure:.160}")
        );
        return Err(Failure::invalid_field("procedure", problem).into());
    }
    own.handlers.check(trigger, &procedure, &key)?;
    let value = from_lua(
        own.context,
        arguments.get(1).unwrap_or(&Value::Nil),
        VALUE_BYTES_MAX,
    )
    .map_err(refused_value)?;
    Ok(HandlerCall {
        procedure,
        key,
        value,
    })
}

/// Rewords an error of the conversion, which speaks of results.
fn refused_value(error: ScriptError) -> Raised {
    match error {
        ScriptError::Lua(error) => Raised::Lua(error),
        ScriptError::Failure(failure) if failure.reason == Reason::ResultTooLarge => {
            let actual = failure
                .metadata
                .get("actual")
                .and_then(|actual| actual.parse().ok())
                .unwrap_or_default();
            Failure::too_large(Reason::ValueTooLarge, "value", actual, VALUE_BYTES_MAX).into()
        }
        ScriptError::Failure(failure) => Raised::Misuse(failure.message.replacen(
            "the procedure's result",
            "value",
            1,
        )),
    }
}
