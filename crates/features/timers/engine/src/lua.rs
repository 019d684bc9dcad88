//! `timer.*` and `send`: store calls that the cluster makes later, as part of the running call's
//! transaction.
//!
//! | call | result |
//! | --- | --- |
//! | `timer.set(name, at_ms, procedure[, value])` | nothing. At that time, `procedure(key, value, name)` runs with this call's key |
//! | `timer.cancel(name[, library])` | whether the call's user had such a timer |
//! | `send(key, procedure[, value])` | nothing. `procedure(key, value, sender)` runs soon; the sender is the user of this call's key |
//! | `kv.delete_user(user)` | nothing. A timer deletes all of that user's data soon |

use bytes::Bytes;
use cirrus_catalog::CatalogSnapshot;
use cirrus_kv::check_key;
use cirrus_lua::extension::{
    Access, Answer, HandlerAccess, Operation, Raised, expect_text, for_handler, is_export_name,
    one, whole_number,
};
use cirrus_lua::sandbox::{ScriptError, current_stack};
use cirrus_lua::{Extension, Frame, check_library_name};
use cirrus_proto::feature_level::SAFE_DEFAULTS;
use cirrus_proto::name::{ProcedureName, is_name};
use cirrus_proto::v1::Trigger;
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Value};

use crate::names::library_of;
use crate::{HandlerCall, Setter, TimerControls, VALUE_BYTES_MAX, request_deletion, setting};

/// The end of the year 9999, in Unix milliseconds.
const AT_MS_MAX: i64 = 253_402_300_799_999;

/// An error quotes at most this many characters of a procedure's name.
const QUOTED_NAME_CHARS_MAX: usize = 160;

/// The Lua functions for timers and messages.
pub static EXTENSION: Extension = Extension {
    operations: &[&[
        Operation::in_table("timer", "set", 3..=4, set),
        Operation::in_table("timer", "cancel", 1..=2, cancel),
        Operation::global("send", 2..=3, send),
        Operation::in_table("kv", "delete_user", 1..=1, delete_user),
    ]],
    scripted: &[],
    install: |_, _, _| Ok(()),
    new_state: None,
};

/// `timer.set(name, at_ms, procedure[, value])`: has the procedure called at that time, with this
/// call's key.
fn set(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let caller = authorize(access)?;
    let name = expect_text(lua, "name", &arguments[0])?;
    let at_ms = whole_number("at_ms", &arguments[1], 0..=AT_MS_MAX)? as u64;
    let key = caller.key.clone();
    let call = handler_call(caller, Trigger::Timer, key, lua, &arguments[2..])?;

    // A required library that names its own handler sets the timer for itself.
    let called = access.log.library;
    let handler_library = library_of(&call.procedure).to_owned();
    let is_own_handler =
        handler_library == called || running_libraries(lua, called).contains(&handler_library);
    let setter = Setter {
        library: if is_own_handler {
            &handler_library
        } else {
            called
        },
        check_level: &|| match catalog_of(caller)? {
            Some(catalog) => catalog.feature_level()?.require(SAFE_DEFAULTS),
            None => Ok(()),
        },
    };
    setting::set(access.transaction, setter, name, at_ms, call)?;
    one(None)
}

/// `timer.cancel(name[, library])`: returns whether the call's user had such a timer.
fn cancel(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let caller = authorize(access)?;
    let name = expect_text(lua, "name", &arguments[0])?;
    let libraries = match arguments.get(1) {
        None | Some(Value::Nil) => running_libraries(lua, access.log.library),
        Some(argument) => {
            let bytes = expect_text(lua, "library", argument)?;
            let library = String::from_utf8_lossy(&bytes).into_owned();
            check_library_name(&library)?;
            vec![library]
        }
    };

    let existed = setting::cancel(access.transaction, &libraries, caller.key, name)?;
    one(Value::Boolean(existed))
}

/// Returns the libraries whose functions are running, the innermost first, and the called one last.
fn running_libraries(lua: &Lua, called: &str) -> Vec<String> {
    let mut libraries = Vec::new();
    for Frame { source, .. } in current_stack(lua) {
        // The source of a module is a path.
        if is_name(&source) && source != called && !libraries.contains(&source) {
            libraries.push(source);
        }
    }
    libraries.push(called.to_owned());
    libraries
}

/// `send(key, procedure[, value])`: has the procedure called soon, with that key.
fn send(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let caller = authorize(access)?;
    let key = expect_text(lua, "key", &arguments[0])?;
    check_key(&key, access.transaction.limits())?;
    let call = handler_call(caller, Trigger::Message, key, lua, &arguments[1..])?;

    setting::send(access.transaction, caller.key, call)?;
    one(None)
}

/// `kv.delete_user(user)`: has the user deleted soon after this call has committed.
fn delete_user(access: &mut Access<'_, '_>, lua: &Lua, arguments: &[Value]) -> Answer {
    let user = expect_text(lua, "user", &arguments[0])?;
    access.scope.check_whole_user(&user)?;
    let spared_by = match access.handlers {
        Some(caller) => running_drops(caller)?,
        None => Vec::new(),
    };

    let call = &access.log;
    let requester = format!("{}@{}.{}", call.library, call.version, call.function);
    request_deletion(user, requester, spared_by, access.transaction)?;
    one(None)
}

/// Checks that the call may change its user's data, which includes timers and messages. Returns
/// what it needs for them.
fn authorize<'a>(access: &Access<'a, '_>) -> Result<HandlerAccess<'a>, Raised> {
    let Some(caller) = access.handlers else {
        let problem = "this function is available only inside a procedure, where the call's key \
                       determines the user";
        return Err(Raised::Misuse(problem.to_owned()));
    };
    access.scope.check_write(caller.key)?;
    Ok(caller)
}

/// Returns the catalog of the running call. A library's test has none.
fn catalog_of(caller: HandlerAccess<'_>) -> Result<Option<&CatalogSnapshot>, Failure> {
    let Some(catalog) = caller.handlers.catalog() else {
        return Ok(None);
    };
    match catalog.downcast_ref() {
        Some(catalog) => Ok(Some(catalog)),
        None => Err(Failure::bug("a call's catalog has the wrong type")),
    }
}

/// Returns the tokens of the operators' drops that are running, and must spare what the call
/// stores.
fn running_drops(caller: HandlerAccess<'_>) -> Result<Vec<u64>, Failure> {
    match catalog_of(caller)? {
        Some(catalog) => Ok(TimerControls::of(catalog)?.holds.drop_tokens()),
        None => Ok(Vec::new()),
    }
}

/// Parses the arguments `procedure[, value]`, and checks that `caller` may have that procedure
/// called by `trigger`, with `key`.
fn handler_call(
    caller: HandlerAccess<'_>,
    trigger: Trigger,
    key: Bytes,
    lua: &Lua,
    arguments: &[Value],
) -> Result<HandlerCall, Raised> {
    let procedure = procedure_name(lua, &arguments[0])?;
    caller.handlers.check(trigger, &procedure, &key)?;

    let argument = arguments.get(1).unwrap_or(&Value::Nil);
    let value =
        for_handler(caller.context, lua, argument, VALUE_BYTES_MAX).map_err(refused_value)?;
    Ok(HandlerCall {
        procedure,
        key,
        value,
        spared_by: running_drops(caller)?,
    })
}

/// Converts an argument of the form "library.function".
fn procedure_name(lua: &Lua, argument: &Value) -> Result<String, Raised> {
    let bytes = expect_text(lua, "procedure", argument)?;
    let procedure = String::from_utf8_lossy(&bytes).into_owned();

    // A chosen version could bring back code that was replaced for a reason.
    let is_allowed = |name: ProcedureName<'_>| {
        let is_well_formed = is_name(name.library) && is_export_name(name.function);
        is_well_formed && name.version.is_none()
    };
    if !ProcedureName::parse(&procedure).is_ok_and(is_allowed) {
        let shown: String = procedure.chars().take(QUOTED_NAME_CHARS_MAX).collect();
        let problem = format!("must be \"library.function\", not {shown:?}");
        return Err(Failure::invalid_field("procedure", problem).into());
    }
    Ok(procedure)
}

/// Rewords an error of the conversion, which speaks of a procedure's result, for the argument
/// `value`.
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
        ScriptError::Failure(Failure { message, .. }) => {
            Raised::Misuse(message.replacen("the procedure's result", "value", 1))
        }
    }
}
