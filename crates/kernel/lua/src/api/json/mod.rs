//! Converts Lua values to JSON text and back: `json.*`.
//!
//! | call | result |
//! | --- | --- |
//! | `json.encode(value)` | the text, without spaces; an object's fields are in byte order |
//! | `json.decode(text)` | the value |
//! | `json.array(table)` | the table, marked as an array |
//! | `json.null` | the value that stands for null when encoding and decoding |
//!
//! | Lua | JSON |
//! | --- | --- |
//! | `json.null`, and nil as the whole value | null |
//! | boolean | true, false |
//! | number | number; beyond 2^53 with a fraction or an exponent, so that it stays a double |
//! | `integer` | number, with all digits |
//! | string, in UTF-8 | string |
//! | table with the keys 1 to n, or marked as an array | array |
//! | table whose keys are strings, or that is empty | object |
//!
//! Decoding converts whole numbers up to 2^53 to Lua numbers. Beyond that, a double would lose
//! digits, so whole numbers that fit in signed 64 bits become Luau's `integer`. The library
//! `integer` has functions for these integers, and encoding preserves their digits. Whole numbers
//! from 2^63 up to 2^64 are refused. Larger ones, and numbers with a fraction or an exponent,
//! become the nearest double. Decoded arrays are marked, so that an empty array remains an array.
//!
//! Encoding and decoding accept up to [`DEPTH_MAX`] levels of nesting. Metatables are ignored,
//! except for the array mark. A value that JSON cannot express raises an error with its path, for
//! example `$.items[3].price`. Invalid JSON raises an error with its line and column.

mod decode;
mod encode;

use mlua::{Lua, Value};

pub(super) use self::decode::push_decoded;
use super::Raised;
use super::pure::{Context, PureFunction, Returned};
use crate::text::type_name;

/// Maximum depth of nested arrays and objects.
const DEPTH_MAX: usize = 64;

pub(super) const FUNCTIONS: &[PureFunction] = &[
    PureFunction {
        table: Some("json"),
        name: "encode",
        arguments: 1..=1,
        run: encode::encode,
    },
    PureFunction {
        table: Some("json"),
        name: "decode",
        arguments: 1..=1,
        run: decode::decode,
    },
    PureFunction {
        table: Some("json"),
        name: "array",
        arguments: 1..=1,
        run: array,
    },
];

/// `json.array(table)`: marks the table as an array, and returns it. The mark is a metatable.
fn array(context: &Context, _lua: &Lua, arguments: &[Value]) -> Result<Returned, Raised> {
    let Value::Table(table) = &arguments[0] else {
        return Err(Raised::Misuse(format!(
            "expected a table, got {}",
            type_name(&arguments[0])
        )));
    };

    match table.metatable() {
        Some(metatable) if metatable == context.array => {}
        Some(_) => {
            let problem = "the table has a metatable already; pass a plain table";
            return Err(Raised::Misuse(problem.to_owned()));
        }
        None if table.is_readonly() => {
            return Err(Raised::Misuse(
                "the table is read-only; pass a copy from table.clone".to_owned(),
            ));
        }
        None => table.set_metatable(Some(context.array.clone()))?,
    }
    Ok(Returned::Value(Value::Table(table.clone())))
}
