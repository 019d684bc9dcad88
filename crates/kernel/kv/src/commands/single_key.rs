//! Describes and evaluates the commands that use a single key.

use cirrus_proto::internal::v1::reply;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::expire_request::Expiry;
use cirrus_proto::v1::write_condition::Kind;
use cirrus_proto::v1::{
    Cause, DeleteRequest, DeleteResponse, ExpireRequest, ExpireResponse, GetResponse,
    IncrementRequest, IncrementResponse, PutRequest, PutResponse, WriteCondition,
};
use cirrus_proto::{Failure, Reason};

use super::batch::ReturnedBytes;
use super::description::{
    Cost, Description, MayRead, Properties, Require, Right, Space, has_request_id,
};
use super::scope::Scope;
use crate::state::bounds::{check_key, check_value};
use crate::{Transaction, Value, parse_integer};

impl Description for PutRequest {
    has_request_id!();

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Put, Cost::Small, Space::Needed).storing_refusals()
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
        require(Right::WriteKey(&self.key))?;
        if self.condition.is_some() || self.return_previous {
            require(Right::ReadKey(&self.key))?;
        }
        Ok(())
    }
}

impl Description for DeleteRequest {
    has_request_id!();

    fn redact(&self, reply: &mut reply::Kind, may_read: MayRead<'_>) {
        if let reply::Kind::Delete(response) = reply {
            redact_delete(self, response, may_read);
        }
    }

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Delete, Cost::Small, Space::NotNeeded).storing_refusals()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)?;

        let condition = self.condition.as_ref();
        if let Some(Kind::IfAbsent(_)) = kind_of(condition) {
            return Err(Failure::invalid_field(
                "condition.if_absent",
                "is not allowed in a delete, because an absent key cannot be deleted",
            ));
        }
        check_condition(condition)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::WriteKey(&self.key))?;
        if self.condition.is_some() || self.return_previous {
            require(Right::ReadKey(&self.key))?;
        }
        Ok(())
    }
}

impl Description for IncrementRequest {
    has_request_id!();

    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Increment, Cost::Small, Space::Needed).storing_refusals()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::WriteKey(&self.key))?;
        require(Right::ReadKey(&self.key))
    }
}

impl Description for ExpireRequest {
    has_request_id!();

    fn properties(&self) -> Properties {
        // The value is stored again, with its new expiry.
        Properties::in_data_shards(Cause::Put, Cost::Small, Space::Needed).storing_refusals()
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)?;
        requested_ttl_ms(self)?;

        let condition = self.condition.as_ref();
        if let Some(Kind::IfAbsent(_)) = kind_of(condition) {
            return Err(Failure::invalid_field(
                "condition.if_absent",
                "is not allowed here, because an absent key has no TTL to change",
            ));
        }
        check_condition(condition)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::WriteKey(&self.key))?;
        require(Right::ReadKey(&self.key))
    }
}

/// Returns the new TTL; 0 if the value is to persist. A `ttl_ms` of 0 is refused, since it means
/// "never" in a put, but "at once" in Redis.
fn requested_ttl_ms(request: &ExpireRequest) -> Result<u64, Failure> {
    match request.expiry {
        Some(Expiry::TtlMs(ttl_ms @ 1..)) => Ok(ttl_ms),
        Some(Expiry::Persist(true)) => Ok(0),
        Some(Expiry::TtlMs(0) | Expiry::Persist(false)) | None => Err(Failure::invalid_field(
            "ttl_ms",
            "is 0, but must be at least 1; to remove the TTL, use persist",
        )),
    }
}

/// Hides a delete's outcome from a caller who may not read the key. That caller learns only that it
/// has no value now.
pub(super) fn redact_delete(
    request: &DeleteRequest,
    response: &mut DeleteResponse,
    may_read: MayRead<'_>,
) {
    if !may_read(&request.key) {
        *response = DeleteResponse {
            deleted: true,
            version: 0,
            previous: None,
        };
    }
}

#[inline]
fn kind_of(condition: Option<&WriteCondition>) -> Option<Kind> {
    condition?.kind
}

/// Refuses a flag that is set to false, since it is ambiguous: it could mean the opposite condition
/// or no condition. A wrong guess could silently write the wrong thing.
fn check_condition(condition: Option<&WriteCondition>) -> Result<(), Failure> {
    let field = match kind_of(condition) {
        Some(Kind::IfAbsent(false)) => "condition.if_absent",
        Some(Kind::IfPresent(false)) => "condition.if_present",
        _ => return Ok(()),
    };
    Err(Failure::invalid_field(
        field,
        "must be true; for an unconditional write, omit the condition",
    ))
}

/// Whether a write's condition holds for a key whose value has this version (0: no value).
fn holds(condition: Option<&WriteCondition>, version: u64) -> bool {
    match kind_of(condition) {
        None => true,
        Some(Kind::IfAbsent(_)) => version == 0,
        // As in `PutResponse.version`, 0 means "no value". Therefore a compare-and-swap loop can
        // start from a missing key.
        Some(Kind::IfVersion(expected)) => version == expected,
        Some(Kind::IfPresent(_)) => version != 0,
    }
}

/// Stores a value if the request's condition holds. Otherwise, answers with the current version.
pub(crate) fn put(
    request: &PutRequest,
    transaction: &mut Transaction<'_>,
) -> Result<PutResponse, Failure> {
    let key = request.key.clone();
    let mut value = Value {
        value: request.value.clone(),
        expires_at_ms: transaction.expiry_after(request.ttl_ms),
        flags: request.flags,
        ..Value::default()
    };

    // For a plain put, the transaction may not have to read the old value at all.
    if request.condition.is_none() && !request.keep_ttl && !request.return_previous {
        let version = transaction.put_any(key, value)?;
        return Ok(PutResponse {
            applied: true,
            version,
            previous: None,
        });
    }

    let stored = transaction.stored(&key)?;
    let current = stored.as_ref().filter(|stored| transaction.is_live(stored));
    let mut response = PutResponse {
        applied: false,
        version: current.map_or(0, |current| current.version),
        previous: None,
    };
    if request.return_previous {
        response.previous = Some(previous_response(current)?);
    }
    if !holds(request.condition.as_ref(), response.version) {
        return Ok(response);
    }

    if request.keep_ttl
        && let Some(current) = current
    {
        value.expires_at_ms = current.expires_at_ms;
    }
    response.version = transaction.put_over(stored.as_ref(), key, value)?;
    response.applied = true;
    Ok(response)
}

/// Returns what a get of this value would. Fails with `WRONG_TYPE`.
fn previous_response(current: Option<&Value>) -> Result<Box<GetResponse>, Failure> {
    let string = current.cloned().map(Value::into_string).transpose()?;
    Ok(Box::new(get_response(string)))
}

/// Changes a key's expiry if it has a value and the request's condition holds.
pub(crate) fn expire(
    request: &ExpireRequest,
    transaction: &mut Transaction<'_>,
) -> Result<ExpireResponse, Failure> {
    let Some(current) = transaction.get_any(&request.key)? else {
        return Ok(ExpireResponse::default());
    };
    if !holds(request.condition.as_ref(), current.version) {
        return Ok(ExpireResponse {
            applied: false,
            version: current.version,
        });
    }

    let value = Value {
        expires_at_ms: transaction.expiry_after(requested_ttl_ms(request)?),
        // Only memcached's own writes leave a value to its `flush_all`.
        is_cache_item: false,
        ..current.clone()
    };
    let version = transaction.put_over(Some(&current), request.key.clone(), value)?;
    Ok(ExpireResponse {
        applied: true,
        version,
    })
}

/// Removes a key if it has a value and the request's condition holds.
pub(crate) fn delete(
    request: &DeleteRequest,
    transaction: &mut Transaction<'_>,
) -> Result<DeleteResponse, Failure> {
    let current = transaction.get_any(&request.key)?;
    let version = current.as_ref().map_or(0, |value| value.version);

    let mut response = DeleteResponse {
        deleted: false,
        version,
        previous: None,
    };
    if request.return_previous {
        response.previous = Some(previous_response(current.as_ref())?);
    }
    if holds(request.condition.as_ref(), version)
        && let Some(current) = &current
    {
        transaction.remove_value(request.key.clone(), current)?;
        response.deleted = true;
    }
    Ok(response)
}

/// Runs a put that is one of several operations. Fails with `CONDITION_FAILED` if the put's
/// condition does not hold, so that the other operations do not take effect without it. Counts the
/// previous value if it returns one.
pub(super) fn put_or_fail(
    request: &PutRequest,
    transaction: &mut Transaction<'_>,
    returned: &mut ReturnedBytes,
) -> Result<PutResponse, Failure> {
    let response = put(request, transaction)?;
    if !response.applied {
        return Err(Failure::condition_failed(response.version));
    }
    returned.add(response.previous.as_deref(), transaction.limits())?;
    Ok(response)
}

/// Like [`put_or_fail`], for a delete.
pub(super) fn delete_or_fail(
    request: &DeleteRequest,
    transaction: &mut Transaction<'_>,
    returned: &mut ReturnedBytes,
) -> Result<DeleteResponse, Failure> {
    let response = delete(request, transaction)?;
    if !holds(request.condition.as_ref(), response.version) {
        return Err(Failure::condition_failed(response.version));
    }
    returned.add(response.previous.as_deref(), transaction.limits())?;
    Ok(response)
}

/// Like [`put_or_fail`], for a change of the expiry.
pub(super) fn expire_or_fail(
    request: &ExpireRequest,
    transaction: &mut Transaction<'_>,
) -> Result<ExpireResponse, Failure> {
    let response = expire(request, transaction)?;
    if !response.applied && !holds(request.condition.as_ref(), response.version) {
        return Err(Failure::condition_failed(response.version));
    }
    Ok(response)
}

/// Adds to a number that is stored as decimal text. A missing or expired key counts as 0, and only
/// then does the request's time to live apply.
pub(crate) fn increment(
    request: &IncrementRequest,
    transaction: &mut Transaction<'_>,
) -> Result<IncrementResponse, Failure> {
    let stored = transaction.stored(&request.key)?;
    let current = stored.as_ref().filter(|stored| transaction.is_live(stored));
    let number = current.map_or(Ok(0), parse_counter)?;

    let delta = request.delta;
    let Some(sum) = number.checked_add(delta) else {
        let message = format!(
            "{number} plus {delta} does not fit in a signed 64-bit number; use a smaller \
             increment, or reset the counter"
        );
        return Err(Failure::new(Reason::IntegerOverflow, message));
    };

    let expires_at_ms = match current {
        Some(current) => current.expires_at_ms,
        None => transaction.expiry_after(request.ttl_ms),
    };
    let counter = Value {
        value: sum.to_string().into(),
        expires_at_ms,
        flags: current.map_or(0, |current| current.flags),
        ..Value::default()
    };
    let version = transaction.put_over(stored.as_ref(), request.key.clone(), counter)?;
    Ok(IncrementResponse {
        value: sum,
        version,
    })
}

/// Reads a counter's number. Fails with `WRONG_TYPE` or `NOT_A_NUMBER`.
pub(super) fn parse_counter(value: &Value) -> Result<i64, Failure> {
    value.value_type().check_is_string()?;
    parse_integer(&value.value).ok_or_else(not_a_number)
}

/// Returns the response to a read that has found this value, or none.
pub(crate) fn get_response(value: Option<Value>) -> GetResponse {
    let Some(found) = value else {
        return GetResponse::default();
    };
    GetResponse {
        found: true,
        value: found.value,
        version: found.version,
        expires_at_ms: found.expires_at_ms,
        flags: found.flags,
    }
}

/// Creates the error for a value that is not a number. The message leaves out the value, which may
/// be long or secret. A client that needs it can read the key.
fn not_a_number() -> Failure {
    Failure::new(
        Reason::NotANumber,
        "the value is not a decimal signed 64-bit number; store counters as decimal text, such as \
         42",
    )
}
