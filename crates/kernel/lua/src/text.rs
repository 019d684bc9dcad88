//! Converts Lua values to the bytes that are stored and returned.
//!
//! Strings are bytes and remain unchanged. Numbers are written as Lua's `tostring` writes them,
//! except that whole numbers below 2^63 are written in full, for example 12345678901234568. Luau
//! would write 1.2345678901234568e+16, and Lua 5.1 would lose digits: 1.2345678901235e+16.

use bytes::Bytes;
use cirrus_kv::parse_integer;
use cirrus_proto::small_bytes;
use mlua::{Lua, Value};

/// Lua numbers are doubles, which represent every whole number up to this one exactly. The same
/// holds for negative numbers.
pub(crate) const EXACT_INTEGER_MAX: i64 = 1 << 53;

/// Returns the bytes of a string or number; `None` for any other type.
pub fn text(lua: &Lua, value: &Value) -> mlua::Result<Option<Bytes>> {
    Ok(match value {
        Value::String(string) => Some(small_bytes::copy(&string.as_bytes())),
        Value::Integer(integer) => Some(small_bytes::decimal(*integer)),
        // Write negative zero as 0, not as -0.
        Value::Number(0.0) => Some(Bytes::from_static(b"0")),
        Value::Number(_) => lua
            .coerce_string(value.clone())?
            .map(|string| Bytes::copy_from_slice(&string.as_bytes())),
        _ => None,
    })
}

/// Converts a signed 64-bit number for Lua: to a number if a double represents it exactly,
/// otherwise to decimal text.
pub(crate) fn exact_integer(lua: &Lua, integer: i64) -> mlua::Result<Value> {
    if (-EXACT_INTEGER_MAX..=EXACT_INTEGER_MAX).contains(&integer) {
        return Ok(Value::Integer(integer));
    }
    lua.create_string(integer.to_string()).map(Value::String)
}

/// Converts a number without a fraction, or decimal text, to a whole number. Returns `None` for any
/// other value.
pub fn integer(value: &Value) -> Option<i64> {
    match value {
        Value::Integer(integer) => Some(*integer),
        // mlua reports all other whole numbers as integers, but not negative zero.
        Value::Number(0.0) => Some(0),
        Value::String(string) => parse_integer(&string.as_bytes()),
        _ => None,
    }
}

/// Returns a value's type for a message. mlua has a separate type for whole numbers, but scripts do
/// not.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        other => other.type_name(),
    }
}

/// Describes a value that [`integer`] has refused, for the end of a message: "got …".
pub fn refused_integer(value: &Value) -> String {
    match value {
        Value::Number(number) if number.is_finite() && number.fract() != 0.0 => {
            // Not `math.floor`: 19.99 * 100 is slightly below 1999, and would lose a cent.
            format!("{number:?}; round it with math.round")
        }
        Value::Number(number) => format!("{number:?}"),
        other => type_name(other).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn numbers_become_text_without_losing_digits() {
        let lua = Lua::new();
        for (source, expected) in [
            ("1", "1"),
            ("-7", "-7"),
            ("2^53", "9007199254740992"),
            ("12345678901234568", "12345678901234568"),
            ("-2^62", "-4611686018427387904"),
            ("1e15", "1000000000000000"),
            ("0.1", "0.1"),
            ("-1.5", "-1.5"),
            ("1e300", "1e+300"),
            ("-0", "0"),
            ("0/0 ~= 0/0 and 'nan'", "nan"),
            ("'a\\0b'", "a\0b"),
        ] {
            let value: Value = lua.load(format!("return {source}")).eval().unwrap();
            assert_eq!(
                text(&lua, &value).unwrap().unwrap(),
                expected.as_bytes(),
                "{source}"
            );
        }
        assert_eq!(text(&lua, &Value::Nil).unwrap(), None);
    }

    #[test]
    fn sixty_four_bit_numbers_reach_lua_exactly() {
        let lua = Lua::new();
        for exact in [0, 1, -1, EXACT_INTEGER_MAX, -EXACT_INTEGER_MAX] {
            assert!(
                matches!(exact_integer(&lua, exact).unwrap(), Value::Integer(number) if number == exact)
            );
        }
        for large in [EXACT_INTEGER_MAX + 1, i64::MAX, i64::MIN] {
            let value = exact_integer(&lua, large).unwrap();
            assert!(value.is_string());
            assert_eq!(integer(&value), Some(large), "and back");
        }
    }
}
