//! The rows of a result.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::Failure;

use super::value::Value;
use crate::Result;

/// One row of a statement's result.
#[derive(Clone, Debug, PartialEq)]
pub struct Row {
    columns: Arc<[String]>,
    values: Vec<Value>,
}

impl Row {
    pub(super) fn new(columns: Arc<[String]>, values: Vec<Value>) -> Row {
        Row { columns, values }
    }

    /// Returns the value in the first column with this name, in any case. Fails with
    /// `INVALID_FIELD` if there is no such column, or if the value is no `T`. Ask for an `Option`
    /// if it may be NULL.
    pub fn get<T: FromValue>(&self, column: &str) -> Result<T> {
        let is_wanted = |name: &String| name.eq_ignore_ascii_case(column);
        let Some(index) = self.columns.iter().position(is_wanted) else {
            let problem = format!(
                "there is no column {column:?}; the columns are {:?}",
                self.columns
            );
            return Err(Failure::invalid_field("column", problem).into());
        };
        self.get_at(index)
    }

    /// Like [`Row::get`], for the column with this index, counted from 0.
    pub fn get_at<T: FromValue>(&self, index: usize) -> Result<T> {
        let (Some(name), Some(value)) = (self.columns.get(index), self.values.get(index)) else {
            let count = self.values.len();
            let problem = format!("the index is {index}, but the row has {count} columns");
            return Err(Failure::invalid_field("column", problem).into());
        };
        let Some(converted) = T::from_value(value) else {
            let wanted = std::any::type_name::<T>();
            let problem = format!(
                "the {} value in column {name:?} cannot be converted to {wanted}; read the \
                 column as another type, or as an Option if it can be NULL",
                value.type_name()
            );
            return Err(Failure::invalid_field("column", problem).into());
        };
        Ok(converted)
    }

    /// Returns the names of the columns.
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Returns a value for each column.
    pub fn values(&self) -> &[Value] {
        &self.values
    }
}

/// A type that [`Row::get`] can return.
pub trait FromValue: Sized {
    /// Converts a value. Returns `None` if it has another type, or is out of range.
    fn from_value(value: &Value) -> Option<Self>;
}

macro_rules! conversions {
    ($($type:ty { $($pattern:pat => $converted:expr),+ })*) => {$(
        impl FromValue for $type {
            fn from_value(value: &Value) -> Option<Self> {
                match value {
                    $($pattern => $converted,)+
                    _ => None,
                }
            }
        }
    )*};
}

conversions! {
    bool { Value::Integer(number) => Some(*number != 0) }
    i32 { Value::Integer(number) => (*number).try_into().ok() }
    u32 { Value::Integer(number) => (*number).try_into().ok() }
    i64 { Value::Integer(number) => Some(*number) }
    u64 { Value::Integer(number) => (*number).try_into().ok() }
    f64 { Value::Real(number) => Some(*number), Value::Integer(number) => Some(*number as f64) }
    String { Value::Text(text) => Some(text.clone()) }
    Vec<u8> { Value::Blob(bytes) => Some(bytes.to_vec()) }
    Bytes { Value::Blob(bytes) => Some(bytes.clone()) }
}

impl FromValue for Value {
    fn from_value(value: &Value) -> Option<Self> {
        Some(value.clone())
    }
}

impl<T: FromValue> FromValue for Option<T> {
    fn from_value(value: &Value) -> Option<Self> {
        if *value == Value::Null {
            Some(None)
        } else {
            T::from_value(value).map(Some)
        }
    }
}
