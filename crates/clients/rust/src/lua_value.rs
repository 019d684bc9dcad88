//! The arguments and results of procedures.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{self, LuaList, LuaMap, LuaMapEntry, LuaNil};

use crate::conversion::impl_from;
use crate::entry::owned;

/// An argument or the result of a procedure. Tables may be nested 24 levels deep.
#[derive(Clone, Debug, PartialEq)]
pub enum LuaValue {
    /// `nil`, which is also the result of a procedure that returns nothing.
    Nil,
    /// `true` or `false`.
    Boolean(bool),
    /// A whole number. Results use this for all whole numbers that fit.
    Integer(i64),
    /// Any other number.
    Number(f64),
    /// A string, which need not be text.
    String(Bytes),
    /// A table whose keys are 1 to n.
    List(Vec<LuaValue>),
    /// A table whose keys are strings.
    Map(BTreeMap<Bytes, LuaValue>),
}

impl LuaValue {
    /// Returns the value if it is a boolean.
    pub fn as_bool(&self) -> Option<bool> {
        if let LuaValue::Boolean(value) = self {
            Some(*value)
        } else {
            None
        }
    }

    /// Returns the value if it is a whole number.
    pub fn as_i64(&self) -> Option<i64> {
        if let LuaValue::Integer(value) = self {
            Some(*value)
        } else {
            None
        }
    }

    /// Returns the value if it is any number.
    pub fn as_f64(&self) -> Option<f64> {
        if let LuaValue::Number(value) = self {
            Some(*value)
        } else {
            self.as_i64().map(|value| value as f64)
        }
    }

    /// Returns the value if it is a string.
    pub fn as_bytes(&self) -> Option<&[u8]> {
        if let LuaValue::String(value) = self {
            Some(value)
        } else {
            None
        }
    }

    /// Returns the value if it is a string in UTF-8.
    pub fn as_str(&self) -> Option<&str> {
        str::from_utf8(self.as_bytes()?).ok()
    }

    /// Returns the elements if the value is a list.
    pub fn as_list(&self) -> Option<&[LuaValue]> {
        if let LuaValue::List(values) = self {
            Some(values)
        } else {
            None
        }
    }

    /// Returns a field if the value is a map that has it.
    pub fn get(&self, field: impl AsRef<[u8]>) -> Option<&LuaValue> {
        if let LuaValue::Map(fields) = self {
            fields.get(field.as_ref())
        } else {
            None
        }
    }

    pub(crate) fn into_message(self) -> v1::LuaValue {
        let entry = |(key, value): (Bytes, LuaValue)| LuaMapEntry {
            key,
            value: Some(value.into_message()),
        };
        let kind = match self {
            LuaValue::Nil => Kind::Nil(LuaNil {}),
            LuaValue::Boolean(value) => Kind::Boolean(value),
            LuaValue::Integer(value) => Kind::Int64(value),
            LuaValue::Number(value) => Kind::Double(value),
            LuaValue::String(value) => Kind::Bytes(value),
            LuaValue::List(values) => Kind::List(LuaList {
                values: values.into_iter().map(LuaValue::into_message).collect(),
            }),
            LuaValue::Map(fields) => Kind::Map(LuaMap {
                entries: fields.into_iter().map(entry).collect(),
            }),
        };
        v1::LuaValue { kind: Some(kind) }
    }

    pub(crate) fn from_message(message: v1::LuaValue) -> LuaValue {
        let field = |entry: LuaMapEntry| {
            (
                entry.key,
                LuaValue::from_message(entry.value.unwrap_or_default()),
            )
        };
        match message.kind {
            None | Some(Kind::Nil(_)) => LuaValue::Nil,
            Some(Kind::Boolean(value)) => LuaValue::Boolean(value),
            Some(Kind::Int64(value)) => LuaValue::Integer(value),
            Some(Kind::Double(value)) => LuaValue::Number(value),
            Some(Kind::Bytes(value)) => LuaValue::String(value),
            Some(Kind::List(list)) => LuaValue::List(
                list.values
                    .into_iter()
                    .map(LuaValue::from_message)
                    .collect(),
            ),
            Some(Kind::Map(map)) => LuaValue::Map(map.entries.into_iter().map(field).collect()),
        }
    }
}

impl_from! {
    LuaValue;
    bool => Boolean(Into::into),
    i32 => Integer(Into::into),
    u32 => Integer(Into::into),
    i64 => Integer(Into::into),
    f64 => Number(Into::into),
    &str => String(owned),
    &String => String(owned),
    String => String(Into::into),
    &[u8] => String(owned),
    Vec<u8> => String(Into::into),
    Bytes => String(Into::into),
    Vec<LuaValue> => List(Into::into),
}

impl<T: Into<LuaValue>> From<Option<T>> for LuaValue {
    fn from(value: Option<T>) -> Self {
        value.map_or(LuaValue::Nil, Into::into)
    }
}
