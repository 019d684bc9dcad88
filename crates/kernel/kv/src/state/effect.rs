//! Creates and reads effects. An effect is one put or delete in one table.

use std::collections::BTreeSet;

use bytes::Bytes;
use cirrus_proto::internal::v1::effect::Change;
use cirrus_proto::internal::v1::{Effect, Table};

use super::encoding::{decode_expiry_key, is_expired};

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

/// Returns a removal for each value that a command's effects replace although it had expired by
/// `now_ms`. No sweep will find those values, so the log would otherwise never show their expiry.
pub fn missed_expiries(effects: &[Effect], now_ms: u64) -> Vec<Effect> {
    // Whatever replaces such a value also removes its entry from the expiry index.
    let mut expired_keys = BTreeSet::new();
    for effect in effects {
        if effect.table() == Table::Expiry
            && value_after(effect).is_none()
            && let Ok((expires_at_ms, key)) = decode_expiry_key(&effect.key)
            && is_expired(expires_at_ms, now_ms)
        {
            expired_keys.insert(key);
        }
    }
    if expired_keys.is_empty() {
        return Vec::new();
    }

    let mut removals = Vec::new();
    for effect in effects {
        let stores_value = effect.table() == Table::Data && value_after(effect).is_some();
        if stores_value && expired_keys.contains(&effect.key[..]) {
            removals.push(delete(Table::Data, effect.key.clone()));
        }
    }
    removals
}
