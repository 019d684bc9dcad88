//! `caller()`: says who has sent the call, as the node has verified it.
//!
//! | sender | result |
//! | --- | --- |
//! | the subject of a JWT | `{user=, claims=}` |
//! | an account's token for one user | `{account=, user=}` |
//! | any other credentials of an account | `{account=}` |
//! | a client without an account | `{}` |
//! | a timer, a message or a schedule | nil |

use cirrus_proto::Principal;
use cirrus_proto::internal::v1::{Caller, CallerKind};
use mlua::{Lua, Value};

use super::pure::Context;
use super::{Access, Answer, Operation, Raised, json, one, string};
use crate::vm::value_stack;

pub(super) const OPERATIONS: &[Operation] = &[Operation::global("caller", 0..=0, describe)];

/// What a call needs to describe its caller.
#[derive(Clone, Copy)]
pub(crate) struct Identity<'a> {
    pub(crate) principal: Principal<'a>,
    pub(crate) context: &'a Context,
}

/// `caller()`: returns a new table each time, so that no code can change what other code sees.
fn describe(access: &mut Access<'_, '_>, lua: &Lua, _: &[Value]) -> Answer {
    let Some(Identity { principal, context }) = access.identity else {
        return Err(Raised::Misuse(
            "the caller is available only inside a procedure".to_owned(),
        ));
    };
    access.scope.note_caller_read();
    let Principal::Client(caller) = principal else {
        return one(None);
    };

    let table = lua.create_table()?;
    if let Some(user) = caller.end_user() {
        table.raw_set("user", string(lua, user)?)?;
    }
    match caller.kind() {
        CallerKind::Account => table.raw_set("account", string(lua, &caller.name)?)?,
        CallerKind::Jwt => table.raw_set("claims", claims(caller, context, lua)?)?,
        CallerKind::Unspecified | CallerKind::Node => {}
    }
    one(Value::Table(table))
}

/// Decodes a JWT's claims. Fails if they are missing, since one of them might have denied access.
fn claims(caller: &Caller, context: &Context, lua: &Lua) -> Result<Value, Raised> {
    if caller.claims.is_empty() {
        return Err(Raised::Misuse(format!(
            "the JWT's claims are not available: they are above the limit of {} bytes; issue \
             tokens with fewer or shorter claims",
            Caller::CLAIMS_BYTES_MAX
        )));
    }
    value_stack::build(lua, |builder| {
        json::push_decoded(context, builder, &caller.claims)?;
        Ok(builder.pop()?)
    })
}
