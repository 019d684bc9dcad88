//! Writes a key and its value as JSON. A scan has many, so no `Value` is built for each.

use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use super::field_of_bytes;
use crate::v1::{KeyValuePair, ValueType};

/// Serializes as the object that a scan returns for a key. A collection has `value_type` in place
/// of its value.
pub struct PairJson<'a> {
    /// The key and its value.
    pub pair: &'a KeyValuePair,
    /// Whether to leave out the value.
    pub keys_only: bool,
}

impl Serialize for PairJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pair = self.pair;
        let mut object = serializer.serialize_map(None)?;

        let (name, key) = field_of_bytes("key", &pair.key);
        object.serialize_entry(&name, &key)?;
        if pair.value_type() != ValueType::STRING {
            object.serialize_entry("value_type", pair.value_type().name())?;
        } else if !self.keys_only {
            let (name, value) = field_of_bytes("value", &pair.value);
            object.serialize_entry(&name, &value)?;
        }

        object.serialize_entry("version", &pair.version)?;
        object.serialize_entry("expires_at_ms", &pair.expires_at_ms)?;
        object.serialize_entry("flags", &pair.flags)?;
        object.end()
    }
}
