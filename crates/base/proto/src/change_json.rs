//! Converts changes to JSON, for the command line and HTTP.

use serde_json::Value;

use crate::json::{PairJson, array, object_with_bytes};
use crate::json_object;
use crate::v1::{Change, ChangedDatabase, ChangedKey, RequestId};

impl RequestId {
    /// Formats the id as "0a1b…/7": the client's id in hexadecimal, then the sequence number.
    pub fn to_text(&self) -> String {
        format!("{}/{}", crate::hex(&self.client_id), self.sequence)
    }

    /// Reads the format of [`RequestId::to_text`].
    pub fn from_text(text: &str) -> Option<RequestId> {
        let (client_id, sequence) = text.split_once('/')?;
        if client_id.is_empty() {
            return None;
        }
        Some(RequestId {
            client_id: crate::from_hex(client_id)?.into(),
            sequence: sequence.parse().ok()?,
            ..RequestId::default()
        })
    }
}

/// Formats a transaction's id as 16 hexadecimal digits. JSON's numbers could not hold it.
pub fn transaction_text(transaction_id: u64) -> String {
    format!("{transaction_id:016x}")
}

impl Change {
    /// Returns the id of the transaction across shards of which the change is a part, as text;
    /// `None` if it is not a part of one.
    pub fn transaction(&self) -> Option<String> {
        match self.transaction_id {
            0 => None,
            transaction_id => Some(transaction_text(transaction_id)),
        }
    }
}

/// Converts a change to the JSON object that docs/keys/watches.md describes.
pub fn change_to_json(change: &Change) -> Value {
    let address = change.address.unwrap_or_default();
    let is_call = !change.procedure.is_empty();
    json_object!(change {
        at_ms,
        shard: address.shard_id,
        index: address.index,
        number: address.number,
        cause: change.cause().name(),
        caller,
        procedure: is_call.then_some(&change.procedure),
        library_version: is_call.then_some(change.library_version),
        request_id: change.request_id.as_ref().map(RequestId::to_text),
        transaction_id: change.transaction(),
        keys: array(&change.keys, key_to_json),
        databases: array(&change.databases, database_to_json)
    })
}

/// Converts a changed key: with its new value, or only by its name if it was removed.
fn key_to_json(changed: &ChangedKey) -> Value {
    let mut object: Value = match &changed.pair {
        Some(pair) if changed.removed => object_with_bytes("key", &pair.key).into(),
        Some(pair) => {
            let keys_only = false;
            serde_json::json!(PairJson { pair, keys_only })
        }
        None => object_with_bytes("key", &[]).into(),
    };
    object["removed"] = changed.removed.into();
    object
}

fn database_to_json(changed: &ChangedDatabase) -> Value {
    let database = changed.database.clone().unwrap_or_default();
    json_object!(database {
        user,
        dbname,
        dbfile,
        removed: changed.removed
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_id_reads_as_hexadecimal_and_a_number() {
        let id = RequestId {
            client_id: vec![0x0a, 0xff].into(),
            sequence: 7,
            ..RequestId::default()
        };
        assert_eq!(id.to_text(), "0aff/7");
        assert_eq!(RequestId::from_text("0aFF/7"), Some(id));
        for wrong in ["0aff", "/7", "0af/7", "+a/7", "ä/7", "0a/x"] {
            assert_eq!(RequestId::from_text(wrong), None, "{wrong}");
        }
    }
}
