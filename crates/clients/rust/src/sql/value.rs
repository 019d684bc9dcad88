//! The values of parameters and columns.

use bytes::Bytes;
use cirrus_proto::v1::sql_cell::Kind;
use cirrus_proto::v1::{SqlCell, SqlNull};

use crate::conversion::impl_from;

/// A value of one of SQLite's five types.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// `NULL`.
    Null,
    /// `INTEGER`. A `bool` becomes 0 or 1.
    Integer(i64),
    /// `REAL`.
    Real(f64),
    /// `TEXT`.
    Text(String),
    /// `BLOB`.
    Blob(Bytes),
}

impl Value {
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "NULL",
            Value::Integer(_) => "INTEGER",
            Value::Real(_) => "REAL",
            Value::Text(_) => "TEXT",
            Value::Blob(_) => "BLOB",
        }
    }

    pub(super) fn into_cell(self) -> SqlCell {
        let kind = match self {
            Value::Null => Kind::Null(SqlNull {}),
            Value::Integer(value) => Kind::Int64(value),
            Value::Real(value) => Kind::Double(value),
            Value::Text(value) => Kind::Text(value),
            Value::Blob(value) => Kind::Blob(value),
        };
        SqlCell { kind: Some(kind) }
    }

    pub(super) fn from_cell(cell: SqlCell) -> Value {
        match cell.kind {
            None | Some(Kind::Null(_)) => Value::Null,
            Some(Kind::Int64(value)) => Value::Integer(value),
            Some(Kind::Double(value)) => Value::Real(value),
            Some(Kind::Text(value)) => Value::Text(value),
            Some(Kind::Blob(value)) => Value::Blob(value),
        }
    }
}

impl_from! {
    Value;
    bool => Integer(Into::into),
    i32 => Integer(Into::into),
    u32 => Integer(Into::into),
    i64 => Integer(Into::into),
    f64 => Real(Into::into),
    &str => Text(Into::into),
    &String => Text(Into::into),
    String => Text(Into::into),
    &[u8] => Blob(Bytes::copy_from_slice),
    Vec<u8> => Blob(Into::into),
    Bytes => Blob(Into::into),
}

impl<T: Into<Value>> From<Option<T>> for Value {
    fn from(value: Option<T>) -> Self {
        value.map_or(Value::Null, Into::into)
    }
}
