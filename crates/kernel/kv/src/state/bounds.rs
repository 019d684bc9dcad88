//! Checks the sizes of keys and values.

use cirrus_proto::limits::Limits;
use cirrus_proto::{Failure, Reason};

/// Fails with `KEY_EMPTY` or `KEY_TOO_LARGE`.
pub fn check_key(key: &[u8], limits: &Limits) -> Result<(), Failure> {
    if key.is_empty() {
        return Err(Failure::new(Reason::KeyEmpty, "key is empty").with("field", "key"));
    }
    Failure::check_size(Reason::KeyTooLarge, "key", key.len(), limits.key_bytes)
}

pub(crate) fn check_value(value: &[u8], limits: &Limits) -> Result<(), Failure> {
    Failure::check_size(
        Reason::ValueTooLarge,
        "value",
        value.len(),
        limits.value_bytes,
    )
}

#[inline]
pub(crate) fn check_write_set(bytes: usize, limit_bytes: usize) -> Result<(), Failure> {
    Failure::check_size(Reason::WriteSetTooLarge, "write set", bytes, limit_bytes)
}

/// Checks that the elements of a request's field are together no larger than a write set. Fails
/// with `INVALID_FIELD`.
pub(crate) fn check_total_bytes(field: &str, bytes: usize, limits: &Limits) -> Result<(), Failure> {
    let limit = limits.write_set_bytes;
    if bytes > limit {
        let problem = format!("the total size is {bytes} bytes, above the limit of {limit}");
        return Err(above_limit(field, problem, bytes, limit));
    }
    Ok(())
}

/// Creates the `INVALID_FIELD` failure for a number that is above its limit.
pub(crate) fn above_limit(field: &str, problem: String, actual: usize, limit: usize) -> Failure {
    Failure::invalid_field(field, problem)
        .with("actual", actual)
        .with("limit", limit)
}
