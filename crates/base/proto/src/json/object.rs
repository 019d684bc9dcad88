//! Builds JSON objects from the fields of structs.
//!
//! Scripts depend on the output, so a renamed field must keep its old name in the list. Protobuf's
//! JSON mapping and `Serialize` would show every field, and the former writes 64-bit numbers as
//! strings and all bytes as base64.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::{Map, Value};

use super::{bytes_to_json, insert_bytes};

/// Builds an object with the listed fields, in this order. A bare name stands for that field of the
/// variable before the braces: `json_object!(node { zone, state: node.state().name() })`.
///
/// [`crate::json::ToJson`] converts each value.
#[macro_export]
macro_rules! json_object {
    ($source:ident { $($name:ident $(: $value:expr)?),+ $(,)? }) => {{
        let mut object = ::serde_json::Map::new();
        $(
            $crate::json::ToJson::insert_into(
                $crate::json_object!(@value $source $name $($value)?),
                &mut object,
                stringify!($name),
            );
        )+
        ::serde_json::Value::Object(object)
    }};
    (@value $source:ident $name:ident) => { &$source.$name };
    (@value $source:ident $name:ident $value:expr) => { &$value };
}

/// A value that has one form in the JSON of the command line and of HTTP.
pub trait ToJson {
    /// Converts the value.
    fn to_json(&self) -> Value;

    /// Adds the value to an object, as the field `name`.
    fn insert_into(&self, object: &mut Map<String, Value>, name: &str) {
        object.insert(name.to_owned(), self.to_json());
    }
}

macro_rules! plain_values {
    ($($plain:ty),+) => {$(
        impl ToJson for $plain {
            fn to_json(&self) -> Value {
                Value::from(self.to_owned())
            }
        }
    )+};
}

plain_values!(bool, u32, u64, usize, i64, f64, str, String);

impl ToJson for Value {
    fn to_json(&self) -> Value {
        self.clone()
    }
}

/// Bytes that are not UTF-8 become `{"base64": "…"}` in an array. In an object, their field's name
/// ends in `_base64` instead.
impl ToJson for Bytes {
    fn to_json(&self) -> Value {
        bytes_to_json(self)
    }

    fn insert_into(&self, object: &mut Map<String, Value>, name: &str) {
        insert_bytes(object, name, self);
    }
}

impl<T: ToJson + ?Sized> ToJson for &T {
    fn to_json(&self) -> Value {
        T::to_json(self)
    }

    fn insert_into(&self, object: &mut Map<String, Value>, name: &str) {
        T::insert_into(self, object, name);
    }
}

impl<T: ToJson> ToJson for Option<T> {
    fn to_json(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::to_json)
    }

    fn insert_into(&self, object: &mut Map<String, Value>, name: &str) {
        match self {
            Some(value) => value.insert_into(object, name),
            None => Value::Null.insert_into(object, name),
        }
    }
}

impl<T: ToJson> ToJson for [T] {
    fn to_json(&self) -> Value {
        array(self, T::to_json)
    }
}

impl<T: ToJson> ToJson for Vec<T> {
    fn to_json(&self) -> Value {
        self.as_slice().to_json()
    }
}

impl<K: ToString, V: ToJson> ToJson for BTreeMap<K, V> {
    fn to_json(&self) -> Value {
        self.iter()
            .map(|(key, value)| (key.to_string(), value.to_json()))
            .collect()
    }
}

/// Builds an array from the converted items.
pub fn array<T>(items: &[T], convert: impl Fn(&T) -> Value) -> Value {
    items.iter().map(convert).collect()
}

/// Returns an object with the fields of `first`, followed by those of `second`.
///
/// # Panics
/// If one of them is not an object.
pub fn joined(first: Value, second: Value) -> Value {
    let (Value::Object(mut fields), Value::Object(further)) = (first, second) else {
        panic!("only objects can be joined");
    };
    fields.extend(further);
    Value::Object(fields)
}

/// Returns null for 0 and for empty text, with which protobuf says that a field is not set.
pub fn null_if_unset<T: ToJson + Default + PartialEq>(value: &T) -> Value {
    if *value == T::default() {
        Value::Null
    } else {
        value.to_json()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{KeyValuePair, ShardStatus, SlotRange};

    #[test]
    fn an_object_has_only_the_listed_fields_in_their_order() {
        let shard = ShardStatus {
            term: u64::MAX,
            slots: vec![SlotRange { first: 0, last: 7 }],
            lag_entries: [(10, 1), (9, 2)].into(),
            ..ShardStatus::default()
        };

        let object = json_object!(shard {
            term,
            slots,
            lag_entries,
            leader: null_if_unset(&shard.leader_node_id)
        });
        let expected = concat!(
            r#"{"term":18446744073709551615,"slots":[{"first":0,"last":7}],"#,
            r#""lag_entries":{"9":2,"10":1},"leader":null}"#
        );
        assert_eq!(object.to_string(), expected);
    }

    #[test]
    fn bytes_that_are_not_text_are_marked_in_objects_and_in_arrays() {
        let pair = KeyValuePair {
            key: "ada".into(),
            value: vec![0xFF, 0].into(),
            ..KeyValuePair::default()
        };

        let object = json_object!(pair {
            key,
            value,
            both: vec![&pair.key, &pair.value]
        });
        assert_eq!(
            object.to_string(),
            r#"{"key":"ada","value_base64":"/wA=","both":["ada",{"base64":"/wA="}]}"#
        );
    }
}
