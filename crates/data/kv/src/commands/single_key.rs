//! Describes and evaluates the commands that use a single key.

use cirrus_proto::internal::v1::reply;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::write_condition::Kind;
use cirrus_proto::v1::{
    Cause, DeleteRequest, DeleteResponse, GetResponse, IncrementRequest, IncrementResponse,
    PutRequest, PutResponse, WriteCondition,
};
use cirrus_proto::{Failure, Reason};

use super::description::{
    Cost, Description, MayRead, Properties, Require, Right, Shards, Space, has_request_id,
};
use super::scope::Scope;
use crate::state::bounds::{check_key, check_value};
use crate::{Transaction, Value, parse_integer};

impl Description for PutRequest {
    has_request_id!(Put);

    fn properties(&self) -> Properties {
        Properties::new(Cause::Put, Shards::Data, Cost::Small, Space::Needed)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)?;
        check_value(&self.value, limits)?;
        check_condition(self.condition.as_ref())
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require_write(&self.key, self.condition.is_some(), require)
    }
}

impl Description for DeleteRequest {
    has_request_id!(Delete);

    fn redact(&self, reply: &mut reply::Kind, may_read: MayRead<'_>) {
        if let reply::Kind::Delete(response) = reply {
            redact_delete(self, response, may_read);
        }
    }

    fn properties(&self) -> Properties {
        Properties::new(Cause::Delete, Shards::Data, Cost::Small, Space::NotNeeded)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)?;
        if let Some(Kind::IfAbsent(_)) =
            self.condition.as_ref().and_then(|condition| condition.kind)
        {
            return Err(Failure::invalid_field(
                "condition.if_absent",
                "a delete of an absent key does nothing",
            ));
        }
        check_condition(self.condition.as_ref())
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require_write(&self.key, self.condition.is_some(), require)
    }
}

impl Description for IncrementRequest {
    has_request_id!(Increment);

    fn properties(&self) -> Properties {
        Properties::new(Cause::Increment, Shards::Data, Cost::Small, Space::Needed)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require_write(&self.key, true, require)
    }
}

/// Whoever may not read the key learns only that it has no value now.
pub(super) fn redact_delete(
    request: &DeleteRequest,
    response: &mut DeleteResponse,
    may_read: MayRead<'_>,
) {
    if !may_read(&request.key) {
        *response = DeleteResponse {
            deleted: true,
            version: 0,
        };
    }
}

fn require_write(key: &[u8], also_reads: bool, require: Require<'_>) -> Result<(), Failure> {
    require(Right::WriteKey(key))?;
    if also_reads {
        require(Right::ReadKey(key))
    } else {
        Ok(())
    }
}

/// Refuses a flag that is set to false, since it is ambiguous: it could mean the opposite condition
/// or no condition. A wrong guess could silently write the wrong thing.
fn check_condition(condition: Option<&WriteCondition>) -> Result<(), Failure> {
    match condition.and_then(|condition| condition.kind) {
        Some(Kind::IfAbsent(false)) => Err(Failure::invalid_field(
            "condition.if_absent",
            "must be true where it is set",
        )),
        Some(Kind::IfPresent(false)) => Err(Failure::invalid_field(
            "condition.if_present",
            "must be true where it is set",
        )),
        _ => Ok(()),
    }
}

/// Whether a write's condition holds for a key whose value has this version (0: no value).
fn holds(condition: Option<&WriteCondition>, version: u64) -> bool {
    match condition.and_then(|condition| condition.kind.as_ref()) {
        None => true,
        Some(Kind::IfAbsent(_)) => version == 0,
        // As in `PutResponse.version`, 0 means "no value". Therefore a compare-and-swap loop can
        // start from a missing key.
        Some(Kind::IfVersion(expected)) => version == *expected,
        Some(Kind::IfPresent(_)) => version != 0,
    }
}

pub(crate) fn put(request: &PutRequest, tx: &mut Transaction<'_>) -> Result<PutResponse, Failure> {
    let expires_at_ms = tx.expiry_after(request.ttl_ms);
    let key = request.key.clone();
    let value = request.value.clone();
    if request.condition.is_none() {
        let version = tx.put(key, value, expires_at_ms, request.flags)?;
        return Ok(PutResponse {
            applied: true,
            version,
        });
    }
    let stored = tx.stored(&key)?;
    let found = live_version(stored.as_ref(), tx);
    if !holds(request.condition.as_ref(), found) {
        return Ok(PutResponse {
            applied: false,
            version: found,
        });
    }
    let version = tx.put_over(
        stored.as_ref(),
        key,
        Value {
            value,
            expires_at_ms,
            flags: request.flags,
            ..Value::default()
        },
    )?;
    Ok(PutResponse {
        applied: true,
        version,
    })
}

/// Returns the response, and whether the condition held. Without a condition, the second value is
/// true even if the key is missing.
pub(crate) fn delete(
    request: &DeleteRequest,
    tx: &mut Transaction<'_>,
) -> Result<(DeleteResponse, bool), Failure> {
    let found = tx.get_any(&request.key)?;
    let version = found.as_ref().map_or(0, |value| value.version);
    let held = holds(request.condition.as_ref(), version);
    let deleted = match &found {
        Some(value) if held => {
            tx.remove_value(request.key.clone(), value)?;
            true
        }
        _ => false,
    };
    Ok((DeleteResponse { deleted, version }, held))
}

pub(crate) fn increment(
    request: &IncrementRequest,
    tx: &mut Transaction<'_>,
) -> Result<IncrementResponse, Failure> {
    let stored = tx.stored(&request.key)?;
    let live = stored.as_ref().filter(|value| tx.is_live(value));
    let (number, expires_at_ms, flags) = match live {
        None => (0, tx.expiry_after(request.ttl_ms), 0),
        Some(live) => {
            live.value_type().check_is_string()?;
            let number = parse_integer(&live.value).ok_or_else(not_a_number)?;
            (number, live.expires_at_ms, live.flags)
        }
    };
    let sum = number.checked_add(request.delta).ok_or_else(|| {
        Failure::new(
            Reason::IntegerOverflow,
            format!(
                "{number} plus {} does not fit in a signed 64-bit number",
                request.delta
            ),
        )
    })?;
    let text = sum.to_string().into();
    let version = tx.put_over(
        stored.as_ref(),
        request.key.clone(),
        Value {
            value: text,
            expires_at_ms,
            flags,
            ..Value::default()
        },
    )?;
    Ok(IncrementResponse {
        value: sum,
        version,
    })
}

pub(crate) fn get_response(value: Option<Value>) -> GetResponse {
    match value {
        None => GetResponse::default(),
        Some(Value {
            value,
            version,
            expires_at_ms,
            flags,
            ..
        }) => GetResponse {
            found: true,
            value,
            version,
            expires_at_ms,
            flags,
        },
    }
}

fn live_version(stored: Option<&Value>, tx: &Transaction<'_>) -> u64 {
    stored
        .filter(|value| tx.is_live(value))
        .map_or(0, |value| value.version)
}

/// Creates the error for a value that is not a number. The message leaves out the value, which may
/// be long or secret. A client that needs it can read the key.
fn not_a_number() -> Failure {
    Failure::new(
        Reason::NotANumber,
        "the value is not a decimal signed 64-bit number",
    )
}
