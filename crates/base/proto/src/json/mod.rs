//! Converts keys, values and messages to and from JSON, for the command line and HTTP.

mod arguments;
mod messages;
mod object;
mod pair;
pub mod sql;
mod surrogates;

use std::borrow::Cow;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde_json::{Map, Number, Value};

pub use self::arguments::{JsonArgument, resolve_arguments};
pub use self::object::{ToJson, array, joined, null_if_unset};
pub use self::pair::PairJson;
pub use self::surrogates::replace_lone_surrogates;
use crate::v1::lua_value::Kind;
use crate::v1::{LuaMap, LuaValue};

/// Bytes that are not UTF-8 become an object with only this field, which contains them as base64.
const BASE64: &str = "base64";

/// Converts a procedure's argument. A number with a fraction or an exponent becomes a double, and
/// any other number becomes a 64-bit integer.
///
/// # Errors
/// Fails with a description of the problem if a number does not fit in 64 bits, or if base64 is
/// invalid.
pub fn from_json(value: &Value) -> Result<LuaValue, String> {
    Ok(match value {
        Value::Null => LuaValue::nil(),
        Value::Bool(boolean) => (*boolean).into(),
        Value::Number(number) => integer_or_double(number, LuaValue::from, LuaValue::from)?,
        Value::String(text) => text.clone().into(),
        Value::Array(values) => values.iter().map(from_json).collect::<Result<_, _>>()?,
        Value::Object(fields) => object_from_json(fields)?,
    })
}

/// Converts `{"base64": "…"}` to bytes, and any other object to a map.
fn object_from_json(fields: &Map<String, Value>) -> Result<LuaValue, String> {
    if let Some(text) = base64_of(fields) {
        return Ok(decode_base64(text)?.into());
    }

    let mut entries = Vec::with_capacity(fields.len());
    for (name, value) in fields {
        entries.push((name.clone(), from_json(value)?));
    }
    Ok(entries.into_iter().collect())
}

/// Converts a number with `of_double` if it has a fraction or an exponent, and otherwise with
/// `of_integer`. A whole number that is too large fails, and does not become an inexact double.
fn integer_or_double<T>(
    number: &Number,
    of_integer: fn(i64) -> T,
    of_double: fn(f64) -> T,
) -> Result<T, String> {
    match (number.as_i64(), number.as_f64()) {
        (Some(integer), _) => Ok(of_integer(integer)),
        (None, Some(double)) if number.is_f64() => Ok(of_double(double)),
        _ => Err(format!(
            "{number} does not fit in signed 64 bits; send the number as a string"
        )),
    }
}

/// Returns the text in `{"base64": "…"}`, or `None` for any other object.
fn base64_of(fields: &Map<String, Value>) -> Option<&str> {
    if fields.len() != 1 {
        return None;
    }
    fields.get(BASE64)?.as_str()
}

/// Decodes the text in `{"base64": "…"}`.
///
/// # Errors
/// A description of the problem, if the text is not base64.
pub fn decode_base64(text: &str) -> Result<Vec<u8>, String> {
    BASE64_STANDARD
        .decode(text)
        .map_err(|error| format!("{BASE64}: {error}"))
}

/// Converts a procedure's result.
pub fn to_json(value: &LuaValue) -> Value {
    match &value.kind {
        None | Some(Kind::Nil(_)) => Value::Null,
        Some(Kind::Boolean(boolean)) => Value::from(*boolean),
        Some(Kind::Int64(integer)) => Value::from(*integer),
        // JSON has no infinities and no NaN. Their names as strings are more useful than null.
        Some(Kind::Double(double)) => match Number::from_f64(*double) {
            Some(number) => Value::Number(number),
            None => Value::from(double.to_string()),
        },
        Some(Kind::Bytes(bytes)) => bytes_to_json(bytes),
        Some(Kind::List(list)) => list.values.iter().map(to_json).collect(),
        Some(Kind::Map(map)) => map_to_json(map),
    }
}

fn map_to_json(map: &LuaMap) -> Value {
    let mut object = Map::new();
    for entry in &map.entries {
        let value = entry.value.as_ref().map_or(Value::Null, to_json);
        object.insert(key_text(&entry.key), value);
    }
    Value::Object(object)
}

/// Maximum number of values in a request's JSON. Without a limit, a small request could fill the
/// memory: an empty list takes 50 times as much memory as its two characters in JSON.
pub const VALUES_MAX: usize = 250_000;

/// Returns an upper bound on the number of values in a JSON text, without parsing it.
pub fn count_values(json: &[u8]) -> usize {
    // Each value but the outermost one follows a comma or an opening bracket outside a string.
    let mut values = 1;
    let mut in_text = false;
    let mut is_escaped = false;
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if in_text => is_escaped = true,
            b'"' => in_text = !in_text,
            b',' | b'[' | b'{' if !in_text => values += 1,
            _ => {}
        }
    }
    values
}

/// Adds bytes to an object: as text under `name` if they are UTF-8, otherwise as base64 under
/// `name_base64`.
pub fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    let (name, text) = field_of_bytes(name, bytes);
    object.insert(name.into_owned(), Value::from(text));
}

/// Returns the name and the text of the field that [`insert_bytes`] adds.
fn field_of_bytes<'a>(name: &'a str, bytes: &'a [u8]) -> (Cow<'a, str>, Cow<'a, str>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.into(), text.into()),
        Err(_) => (
            format!("{name}_{BASE64}").into(),
            BASE64_STANDARD.encode(bytes).into(),
        ),
    }
}

/// Returns an object whose only field has these bytes, as in [`insert_bytes`].
pub fn object_with_bytes(name: &str, bytes: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes(&mut object, name, bytes);
    object
}

/// Formats a map's key as text. Bytes that are not UTF-8 are escaped, as in `\xff`, so that
/// different keys remain different.
fn key_text(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) => text.to_owned(),
        Err(_) => key.escape_ascii().to_string(),
    }
}

/// Converts bytes to a string if they are UTF-8, and otherwise to `{"base64": "…"}`.
fn bytes_to_json(bytes: &Bytes) -> Value {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return Value::from(text);
    }

    let encoded = BASE64_STANDARD.encode(bytes);
    let mut object = Map::new();
    object.insert(BASE64.to_owned(), Value::from(encoded));
    Value::Object(object)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_value_comes_back_as_it_was() {
        for text in [
            "null",
            "true",
            "9223372036854775807",
            "-9223372036854775808",
            "9007199254740993",
            "0.1",
            "1e+300",
            "\"grüß\"",
            "[]",
            "[1,[null,{}]]",
            r#"{"a":1,"b":{"c":[false]}}"#,
            r#"{"base64":"/wA="}"#,
            r#"{"base64":1}"#,
        ] {
            let value: Value = serde_json::from_str(text).unwrap();
            assert_eq!(to_json(&from_json(&value).unwrap()), value, "{text}");
        }
    }

    #[test]
    fn what_has_no_type_is_refused() {
        for (text, problem) in [
            ("9223372036854775808", "does not fit"),
            (r#"{"base64":"?"}"#, "base64:"),
            ("[18446744073709551615]", "fit"),
        ] {
            let value: Value = serde_json::from_str(text).unwrap();
            assert!(from_json(&value).unwrap_err().contains(problem), "{text}");
        }
    }

    #[test]
    fn values_are_counted_outside_of_texts() {
        for (json, values) in [
            ("7", 1),
            (r#""a,[\",{""#, 1),
            (r#"[1, "\\", [2]]"#, 5),
            ("[[],[]]", 5),
        ] {
            assert_eq!(count_values(json.as_bytes()), values, "{json}");
        }
    }

    #[test]
    fn bytes_are_text_where_they_are_text() {
        let mut object = Map::new();
        insert_bytes(&mut object, "key", "grüß".as_bytes());
        insert_bytes(&mut object, "value", &[0xFF, 0]);
        assert_eq!(
            Value::from(object).to_string(),
            r#"{"key":"grüß","value_base64":"/wA="}"#
        );
    }
}
