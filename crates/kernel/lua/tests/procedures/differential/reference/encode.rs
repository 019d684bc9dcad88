//! Encodes a Lua value as JSON text.

use std::collections::BTreeSet;
use std::io::Write as _;

use cirrus_lua::extension::{Raised, type_name};
use mlua::{Table, Value};

use super::path::{Step, shortened};
use super::walk::{Shape, Walk, is_list_position};
use super::{Context, DEPTH_MAX};

pub(crate) fn encode(context: &Context, value: &Value) -> Result<Vec<u8>, Raised> {
    let mut encoder = Encoder {
        walk: Walk::new(context, DEPTH_MAX),
        output: Vec::new(),
    };
    encoder.value(value)?;
    Ok(encoder.output)
}

fn is_large_double(integer: i64) -> bool {
    integer.unsigned_abs() > 1 << 53 && integer as f64 as i128 == i128::from(integer)
}

struct Encoder<'a> {
    walk: Walk<'a>,
    output: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value) -> Result<(), Raised> {
        match value {
            Value::Nil => self.output.extend(b"null"),
            value if value.is_null() => self.output.extend(b"null"),
            Value::Boolean(true) => self.output.extend(b"true"),
            Value::Boolean(false) => self.output.extend(b"false"),
            Value::Integer(integer) if is_large_double(*integer) => {
                let number = *integer as f64;
                serde_json::to_writer(&mut self.output, &number).map_err(mlua::Error::external)?;
            }
            Value::Integer(integer) => {
                write!(self.output, "{integer}").map_err(mlua::Error::external)?
            }
            // Write negative zero as 0, not as -0, just as `kv.put` does.
            Value::Number(0.0) => self.output.push(b'0'),
            Value::Number(number) if number.is_finite() => {
                serde_json::to_writer(&mut self.output, number).map_err(mlua::Error::external)?;
            }
            Value::Number(number) => {
                return Err(self.refused(format!(
                    "{number} cannot be encoded as JSON; use a finite number, or json.null"
                )));
            }
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(table) => self.table(table)?,
            other => {
                return Err(self.refused(format!(
                    "a {} cannot be encoded as JSON; use only tables, strings, numbers, booleans \
                     and json.null",
                    type_name(other)
                )));
            }
        }
        Ok(())
    }

    fn table(&mut self, table: &Table) -> Result<(), Raised> {
        match self.walk.enter(table) {
            Ok(Shape::Map) => self.object(table)?,
            Ok(Shape::List(length)) => self.array(table, length)?,
            Err(problem) => return Err(self.refused(problem)),
        }
        self.walk.leave();
        Ok(())
    }

    fn array(&mut self, table: &Table, length: usize) -> Result<(), Raised> {
        self.check_array_keys(table, length)?;

        self.output.push(b'[');
        for position in 1..=length {
            if position > 1 {
                self.output.push(b',');
            }
            self.walk.path.push(Step::Element(position));
            self.value(&table.raw_get(position)?)?;
            self.walk.path.pop();
        }
        self.output.push(b']');
        Ok(())
    }

    /// Fails unless the table's keys are exactly the numbers from 1 to `length`.
    fn check_array_keys(&mut self, table: &Table, length: usize) -> Result<(), Raised> {
        let mut key_count = 0;
        for pair in table.pairs::<Value, Value>() {
            let (key, _) = pair?;
            if !is_list_position(&key, length) {
                return Err(self.unexpected_key(&key, "an array"));
            }
            key_count += 1;
        }

        if key_count != length {
            return Err(self.refused("the array contains nil; use json.null instead of nil"));
        }
        Ok(())
    }

    /// Writes a table whose keys must be strings, with its fields in byte order.
    fn object(&mut self, table: &Table) -> Result<(), Raised> {
        let mut names = BTreeSet::new();
        for pair in table.pairs::<Value, Value>() {
            let (key, _) = pair?;
            let Value::String(name) = &key else {
                return Err(self.unexpected_key(&key, "an object"));
            };
            names.insert(name.as_bytes().to_vec());
        }

        self.output.push(b'{');
        for (index, name) in names.into_iter().enumerate() {
            if index > 0 {
                self.output.push(b',');
            }
            let value: Value = table.raw_get(mlua::BString::from(&*name))?;
            self.walk.path.push(Step::Field(name.clone()));
            self.string(&name)?;
            self.output.push(b':');
            self.value(&value)?;
            self.walk.path.pop();
        }
        self.output.push(b'}');
        Ok(())
    }

    fn string(&mut self, bytes: &[u8]) -> Result<(), Raised> {
        if let Err(error) = std::str::from_utf8(bytes) {
            let position = error.valid_up_to() + 1;
            return Err(self.refused(format!(
                "the string is not UTF-8 at byte {position}; encode binary data as base64 or hex \
                 first"
            )));
        }

        serde_json::to_writer(&mut self.output, &String::from_utf8_lossy(bytes)).unwrap();
        Ok(())
    }

    /// Returns the error for a key that is not allowed in this kind of table.
    fn unexpected_key(&self, key: &Value, kind: &str) -> Raised {
        let key = match key {
            Value::String(name) => format!("the key {:?}", shortened(&name.as_bytes())),
            Value::Integer(number) => format!("the key {number}"),
            Value::Number(number) => format!("the key {number}"),
            other => format!("a key that is a {}", type_name(other)),
        };
        self.refused(format!(
            "the table would be {kind}, but has {key}; use only the keys 1 to n, or only strings"
        ))
    }

    /// Returns the error for a value that cannot be encoded, with the path to that value.
    fn refused(&self, problem: impl std::fmt::Display) -> Raised {
        Raised::Misuse(format!("{}: {problem}", self.walk.path))
    }
}
