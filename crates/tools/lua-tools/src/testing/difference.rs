//! Finds the difference between two Lua values.

use std::cmp::Ordering;

use cirrus_lua::sandbox::{Layout, describe, is_identifier};
use mlua::{Lua, Table, Value};

/// Maximum depth to which nested tables are compared.
const COMPARED_DEPTH_MAX: usize = 64;

/// Returns the key as text, if it can be written without brackets.
fn as_identifier(key: &Value) -> Option<String> {
    let Value::String(key) = key else {
        return None;
    };
    is_identifier(&key.as_bytes()).then(|| key.to_string_lossy())
}

/// Compares a table's keys: numbers come first, then strings, then all others.
fn compare_keys(left: &Value, right: &Value) -> Ordering {
    match (as_number(left), as_number(right)) {
        (Some(left), Some(right)) => return left.total_cmp(&right),
        (Some(_), None) => return Ordering::Less,
        (None, Some(_)) => return Ordering::Greater,
        (None, None) => {}
    }

    match (left, right) {
        (Value::String(left), Value::String(right)) => left.as_bytes().cmp(&right.as_bytes()),
        (Value::String(_), _) => Ordering::Less,
        (_, Value::String(_)) => Ordering::Greater,
        _ => left.type_name().cmp(right.type_name()),
    }
}

fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(integer) => Some(*integer as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Returns the first difference between two values as a path like `.items[2].price`, which is empty
/// if the values themselves differ. Returns `None` if they are equal. Numbers are compared by
/// value, and NaN equals itself. Tables are compared by their contents, without metatables.
pub(super) fn difference(lua: &Lua, left: &Value, right: &Value) -> mlua::Result<Option<String>> {
    difference_at_depth(lua, left, right, 0)
}

/// Like [`difference`], for values that lie inside `depth` tables.
fn difference_at_depth(
    lua: &Lua,
    left: &Value,
    right: &Value,
    depth: usize,
) -> mlua::Result<Option<String>> {
    // A table equals itself without a look at its contents, which may be endless.
    if let (Value::Table(left), Value::Table(right)) = (left, right)
        && left.to_pointer() != right.to_pointer()
    {
        return table_difference(lua, left, right, depth);
    }

    if are_equal(left, right) {
        return Ok(None);
    }
    let empty_path = String::new();
    Ok(Some(empty_path))
}

/// Compares two values without looking into tables. NaN equals itself.
fn are_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Integer(integer), Value::Number(number))
        | (Value::Number(number), Value::Integer(integer)) => *integer as f64 == *number,
        (Value::Number(left), Value::Number(right)) => {
            left == right || (left.is_nan() && right.is_nan())
        }
        _ => left == right,
    }
}

/// A key under which two tables have different values.
struct DifferingKey {
    key: Value,
    /// The path to the difference within these values. Empty if they differ as a whole.
    inner_path: String,
}

/// Returns the path to the first difference between two tables, in the order of their keys.
fn table_difference(
    lua: &Lua,
    left: &Table,
    right: &Table,
    depth: usize,
) -> mlua::Result<Option<String>> {
    if depth == COMPARED_DEPTH_MAX {
        let problem =
            format!("tables nested deeper than {COMPARED_DEPTH_MAX} levels are not compared");
        return Err(mlua::Error::runtime(problem));
    }

    let Some(DifferingKey { key, inner_path }) = least_differing_key(lua, left, right, depth)?
    else {
        return Ok(None);
    };

    let path = match as_identifier(&key) {
        Some(name) => format!(".{name}{inner_path}"),
        None => format!("[{}]{inner_path}", describe(lua, &key, &Layout::REPORT)?),
    };
    Ok(Some(path))
}

/// Returns the least key under which two tables have different values, or only one has a value.
/// Lua visits keys in no particular order, so all of them are compared.
fn least_differing_key(
    lua: &Lua,
    left: &Table,
    right: &Table,
    depth: usize,
) -> mlua::Result<Option<DifferingKey>> {
    let mut least = None;
    for pair in left.pairs::<Value, Value>() {
        let (key, left_value) = pair?;
        let right_value: Value = right.raw_get(key.clone())?;
        if let Some(inner_path) = difference_at_depth(lua, &left_value, &right_value, depth + 1)? {
            keep_least(&mut least, DifferingKey { key, inner_path });
        }
    }

    // What remains are the keys that only the right table has.
    for pair in right.pairs::<Value, Value>() {
        let (key, _) = pair?;
        let left_value: Value = left.raw_get(key.clone())?;
        if left_value.is_nil() {
            let inner_path = String::new();
            keep_least(&mut least, DifferingKey { key, inner_path });
        }
    }
    Ok(least)
}

/// Replaces `least` with the candidate, if the candidate's key comes earlier.
fn keep_least(least: &mut Option<DifferingKey>, candidate: DifferingKey) {
    let comes_earlier = match least {
        Some(least) => compare_keys(&candidate.key, &least.key).is_lt(),
        None => true,
    };
    if comes_earlier {
        *least = Some(candidate);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_difference_is_found_and_named() {
        let lua = Lua::new();
        for (a, b, expected) in [
            ("1", "1", None),
            ("0", "-0", None),
            ("0/0", "0/0", None),
            ("1", "'1'", Some("")),
            ("nil", "false", Some("")),
            ("{1, 2}", "{1, 2}", None),
            ("{1, 2}", "{1, 2, 3}", Some("[3]")),
            ("{1, 2, 3}", "{1, 2}", Some("[3]")),
            (
                "{items = {{price = 1}, {price = 2}}}",
                "{items = {{price = 1}, {price = 3}}}",
                Some(".items[2].price"),
            ),
            (
                "{z = 1, ['a b'] = 1}",
                "{z = 2, ['a b'] = 2}",
                Some("[\"a b\"]"),
            ),
            ("setmetatable({}, {})", "{}", None),
        ] {
            let (a, b): (Value, Value) = lua.load(format!("return {a}, {b}")).eval().unwrap();
            assert_eq!(
                difference(&lua, &a, &b).unwrap().as_deref(),
                expected,
                "{a:?} {b:?}"
            );
        }
        let (a, b): (Value, Value) = lua
            .load("local a, b = {}, {} a.a = a b.a = b return a, b")
            .eval()
            .unwrap();
        assert!(
            difference(&lua, &a, &b).is_err(),
            "endless tables are refused"
        );
    }
}
