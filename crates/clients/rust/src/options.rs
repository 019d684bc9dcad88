//! What reads and writes may ask for: consistency, conditions and expiry.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::v1::expire_request::Expiry;
use cirrus_proto::v1::write_condition::Kind;
use cirrus_proto::v1::{ExpireRequest, PutRequest, ReadConsistency, WriteCondition};

/// How recent the data of a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began.
    #[default]
    Linearizable,
    /// The leader answers without asking other nodes. The read may miss recent writes if the nodes'
    /// clocks run at different rates.
    Lease,
    /// Any replica answers at once, even without a leader. The data may be arbitrarily old.
    Stale,
}

impl Consistency {
    pub(crate) fn to_field(self) -> i32 {
        let consistency = match self {
            Consistency::Linearizable => ReadConsistency::Linearizable,
            Consistency::Lease => ReadConsistency::Lease,
            Consistency::Stale => ReadConsistency::Stale,
        };
        consistency.into()
    }
}

/// What must be true of a key for a write to happen. Otherwise the write fails, and
/// [`ClientError::is_condition_failed`](crate::ClientError::is_condition_failed) is true.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key's value has this version. 0 is the same as `Absent`, so a compare-and-swap loop can
    /// start from a missing key.
    Version(u64),
}

impl Condition {
    pub(crate) fn to_message(self) -> WriteCondition {
        let kind = match self {
            Condition::Absent => Kind::IfAbsent(true),
            Condition::Present => Kind::IfPresent(true),
            Condition::Version(version) => Kind::IfVersion(version),
        };
        WriteCondition { kind: Some(kind) }
    }

    /// Whether the condition holds for a key of this version, where 0 means no value.
    pub(crate) fn holds_for(self, version: u64) -> bool {
        match self {
            Condition::Absent => version == 0,
            Condition::Present => version != 0,
            Condition::Version(expected) => version == expected,
        }
    }
}

/// The options of [`Client::put_with`](crate::Client::put_with).
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct PutOptions {
    ttl: Option<Duration>,
    keep_ttl: bool,
    flags: u32,
    condition: Option<Condition>,
}

impl PutOptions {
    /// No expiry, no flags and no condition.
    pub fn new() -> Self {
        PutOptions::default()
    }

    /// Lets the value expire after this time, which is rounded up to whole milliseconds, and to at
    /// least one.
    pub fn ttl(self, ttl: Duration) -> Self {
        PutOptions {
            ttl: Some(ttl),
            ..self
        }
    }

    /// Lets the new value expire when the old value would have. [`PutOptions::ttl`] then applies
    /// only if the key has no value.
    pub fn keep_ttl(self) -> Self {
        PutOptions {
            keep_ttl: true,
            ..self
        }
    }

    /// Stores a number next to the value. The cluster does not interpret it.
    pub fn flags(self, flags: u32) -> Self {
        PutOptions { flags, ..self }
    }

    /// Writes only if the condition holds.
    pub fn condition(self, condition: Condition) -> Self {
        PutOptions {
            condition: Some(condition),
            ..self
        }
    }

    pub(crate) fn request(self, key: Bytes, value: Bytes) -> PutRequest {
        let ttl_ms = self.ttl.map_or(0, ttl_ms);
        let condition = self.condition.map(Condition::to_message);
        PutRequest {
            key,
            value,
            ttl_ms,
            flags: self.flags,
            condition,
            keep_ttl: self.keep_ttl,
            ..Default::default()
        }
    }
}

/// Returns the request that sets a key's time to live. `None` removes the time to live.
pub(crate) fn expire_request(key: Bytes, ttl: Option<Duration>) -> ExpireRequest {
    let expiry = match ttl {
        Some(ttl) => Expiry::TtlMs(ttl_ms(ttl)),
        None => Expiry::Persist(true),
    };
    ExpireRequest {
        key,
        expiry: Some(expiry),
        ..Default::default()
    }
}

/// Converts a time to live. The result is never 0, which the protocol takes for "never expires".
pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    u64::try_from(ttl.as_nanos().div_ceil(1_000_000))
        .unwrap_or(u64::MAX)
        .max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_time_to_live_never_becomes_forever() {
        let times = [
            Duration::ZERO,
            Duration::from_micros(1),
            Duration::from_micros(1001),
            Duration::MAX,
        ];
        assert_eq!(times.map(ttl_ms), [1, 1, 2, u64::MAX]);
    }
}
