//! Creates and reads effects. An effect is one put or delete in one table.

use bytes::Bytes;
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{Effect, Table};

/// Returns an effect that stores a value under a key.
pub fn put(table: Table, key: Bytes, value: Bytes) -> Effect {
    Effect {
        table: table.into(),
        key,
        change: Some(Change::Put(value)),
    }
}

/// Returns an effect that removes a key.
pub fn delete(table: Table, key: Bytes) -> Effect {
    Effect {
        table: table.into(),
        key,
        change: Some(Change::Delete(true)),
    }
}

/// Returns the new value of the effect's key; `None` if the effect removes the key.
pub fn value_after(effect: &Effect) -> Option<&Bytes> {
    match &effect.change {
        Some(Change::Put(value)) => Some(value),
        Some(Change::Delete(_)) | None => None,
    }
}
