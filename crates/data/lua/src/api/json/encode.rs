//! Encodes a Lua value as JSON text.

use std::collections::BTreeSet;
use std::io::Write as _;

use mlua::{Lua, Table, Value};

use super::DEPTH_MAX;
use crate::api::pure::{Context, Returned};
use crate::api::{Raised, hex_digits, string};
use crate::path::{Step, shortened};
use crate::text::type_name;
use crate::walk::{Shape, Walk, is_list_position};

/// Strings are escaped in pieces of this size, with a check of time and memory between them.
const PIECE_BYTES: usize = 64 * 1024;

/// `json.encode(value)`: returns the text.
pub(super) fn encode(
    context: &Context,
    lua: &Lua,
    arguments: &[Value],
) -> Result<Returned, Raised> {
    let mut encoder = Encoder {
        walk: Walk::new(context, DEPTH_MAX),
        output: Vec::new(),
    };
    encoder.value(&arguments[0])?;
    Ok(Returned::Value(string(lua, &encoder.output)?))
}

struct Encoder<'a> {
    walk: Walk<'a>,
    output: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value) -> Result<(), Raised> {
        self.walk.tick()?;
        self.walk.context.check_memory(self.output.len())?;
        match value {
            Value::Nil => self.output.extend(b"null"),
            value if value.is_null() => self.output.extend(b"null"),
            Value::Boolean(true) => self.output.extend(b"true"),
            Value::Boolean(false) => self.output.extend(b"false"),
            Value::Integer(integer) => {
                write!(self.output, "{integer}").map_err(mlua::Error::external)?
            }
            // Write negative zero as 0, not as -0, just as `kv.put` does.
            Value::Number(0.0) => self.output.push(b'0'),
            Value::Number(number) if number.is_finite() => {
                serde_json::to_writer(&mut self.output, number).map_err(mlua::Error::external)?;
            }
            Value::Number(number) => return Err(self.refused(format!("{number} has no JSON form"))),
            Value::String(text) => self.string(&text.as_bytes())?,
            Value::Table(table) => self.table(table)?,
            other => return Err(self.refused(format!("a {} has no JSON form", type_name(other)))),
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
            self.walk.tick()?;
            let (key, _) = pair?;
            if !is_list_position(&key, length) {
                return Err(self.unexpected_key(&key, "an array"));
            }
            key_count += 1;
        }

        if key_count != length {
            return Err(self.refused("the array has a hole: json.null can fill it"));
        }
        Ok(())
    }

    /// Writes a table whose keys must be strings, with its fields in byte order.
    fn object(&mut self, table: &Table) -> Result<(), Raised> {
        let mut names = BTreeSet::new();
        for pair in table.pairs::<Value, Value>() {
            self.walk.tick()?;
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
            return Err(self.refused(format!("the string is not UTF-8 at byte {position}")));
        }

        self.output.push(b'"');
        for piece in bytes.chunks(PIECE_BYTES) {
            self.walk.context.check_budget()?;
            self.walk
                .context
                .check_memory(self.output.len() + piece.len())?;
            escape(piece, &mut self.output);
        }
        self.output.push(b'"');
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
        self.refused(format!("the table would be {kind}, but has {key}"))
    }

    /// Returns the error for a value that cannot be encoded, with the path to that value.
    fn refused(&self, problem: impl std::fmt::Display) -> Raised {
        Raised::Misuse(format!("{}: {problem}", self.walk.path))
    }
}

/// Appends a piece of a string, with JSON's escapes. The piece may end inside a character.
fn escape(piece: &[u8], output: &mut Vec<u8>) {
    // Bytes that need no escape are copied in runs.
    let mut run_start = 0;
    for (index, &byte) in piece.iter().enumerate() {
        let Some(letter) = escape_letter(byte) else {
            continue;
        };
        output.extend_from_slice(&piece[run_start..index]);
        run_start = index + 1;

        output.extend([b'\\', letter]);
        if letter == b'u' {
            output.extend(b"00");
            output.extend(hex_digits(byte));
        }
    }
    output.extend_from_slice(&piece[run_start..]);
}

/// Returns what follows the backslash in a byte's escape; `None` if the byte needs none.
#[inline]
fn escape_letter(byte: u8) -> Option<u8> {
    const BACKSPACE: u8 = 0x08;
    const FORM_FEED: u8 = 0x0c;

    match byte {
        b'"' | b'\\' => Some(byte),
        BACKSPACE => Some(b'b'),
        FORM_FEED => Some(b'f'),
        b'\n' => Some(b'n'),
        b'\r' => Some(b'r'),
        b'\t' => Some(b't'),
        0..b' ' => Some(b'u'),
        _ => None,
    }
}
