//! The timer by which a procedure has a user deleted. Its handler is [`users::delete_step`].

use bytes::Bytes;
use cirrus_kv::Transaction;
use cirrus_kv::timers::{Claimant, Timer};
use cirrus_kv::users::{self, DELETION_TIMER};
use cirrus_proto::Failure;
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{LuaValue, lua_value};
use prost::Message as _;

use crate::HandlerCall;

/// Has a user of any shard deleted soon after this transaction, by a timer of that user. The timer
/// stays due until the last [step](users::delete_step). `spared_by` is as in [`HandlerCall`].
/// `requester` is the running procedure, as "library@version.function".
///
/// # Errors
/// INVALID_FIELD; those of [`crate::set`].
pub fn request_deletion(
    user: Bytes,
    requester: String,
    spared_by: Vec<u64>,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    users::check_name(&user, transaction.limits())?;
    let id = users::deletion_timer_id(&user);
    let replaced = Timer::load(transaction, id.clone())?;

    let call = HandlerCall {
        procedure: DELETION_TIMER.to_owned(),
        key: user,
        value: LuaValue::from(requester),
        spared_by,
    };
    let now_ms = transaction.now_ms();
    let stored = call.into_record(now_ms, now_ms);
    // A user at the limit of timers gets this one, too.
    Timer { id, stored }.insert(transaction, replaced.as_ref(), Claimant::BuiltIn)
}

/// Whether a timer's handler is [`users::delete_step`] instead of a procedure.
pub fn is_deletion_request(timer: &Timer) -> bool {
    timer.id.name == DELETION_TIMER && timer.stored.procedure == DELETION_TIMER
}

/// Returns the procedure that has requested a deletion, and its library's version. An imported
/// request may name none.
pub fn requester_of(request: &Timer) -> Option<(String, u64)> {
    let value = LuaValue::decode(request.stored.value.clone()).ok()?;
    let Some(lua_value::Kind::Bytes(text)) = value.kind else {
        return None;
    };
    let name = ProcedureName::parse(str::from_utf8(&text).ok()?).ok()?;
    Some((format!("{}.{}", name.library, name.function), name.version?))
}
