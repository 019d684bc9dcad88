//! Encodes a Lua value as JSON text.

use mlua::{Lua, Value};

use super::DEPTH_MAX;
use crate::api::pure::{Context, Returned};
use crate::api::{PIECE_BYTES, Raised, hex_digits, string};
use crate::vm::value_stack::{self, Item, Reader, TableRef};
use crate::walk::{Format, Shape, Walk, WalkError, WalkResult, for_each_element};

const JSON: Format = Format {
    depth_max: DEPTH_MAX,
    a_list: "an array",
    the_list: "the array",
    a_map: "an object",
    shows_fractions: true,
};

/// The output begins with this capacity, in bytes.
const USUAL_TEXT_BYTES: usize = 1024;

/// `json.encode(value)`: returns the text.
pub(super) fn encode(
    context: &Context,
    lua: &Lua,
    arguments: &[Value],
) -> Result<Returned, Raised> {
    let mut encoder = Encoder {
        walk: Walk::new(context, &JSON),
        output: Vec::with_capacity(USUAL_TEXT_BYTES),
        name_bytes: 0,
    };
    let encoded = value_stack::read(lua, &arguments[0], |reader, item| {
        encoder.value(reader, item)
    });
    encoded.map_err(|error| match *error {
        WalkError::Lua(error) => Raised::Lua(error),
        WalkError::Failure(failure) => Raised::Failure(failure),
        WalkError::Refused { path, problem } => Raised::Misuse(format!("{path}: {problem}")),
    })?;
    Ok(Returned::Value(string(lua, &encoder.output)?))
}

struct Encoder<'a> {
    walk: Walk<'a>,
    output: Vec<u8>,
    /// The size of all fields' names so far. A sort may copy them long before they are written.
    name_bytes: usize,
}

impl Encoder<'_> {
    fn value(&mut self, reader: &mut Reader<'_, '_>, item: Item<'_>) -> WalkResult<()> {
        self.walk.tick()?;
        self.walk.context.check_memory(self.output.len())?;
        match item {
            Item::Nil | Item::Null => self.output.extend_from_slice(b"null"),
            Item::Boolean(true) => self.output.extend_from_slice(b"true"),
            Item::Boolean(false) => self.output.extend_from_slice(b"false"),
            Item::Integer(integer) => self.number(integer),
            // Bare digits would be decoded as an `integer`, on which arithmetic fails.
            Item::LargeNumber(whole) => self.number(whole as f64),
            // Write negative zero as 0, not as -0, just as `kv.put` does.
            Item::Number(0.0) => self.output.push(b'0'),
            Item::Number(number) if number.is_finite() => self.number(number),
            Item::Number(number) => {
                return Err(WalkError::refused(format!(
                    "{number} cannot be encoded as JSON; use a finite number, or json.null"
                )));
            }
            Item::String(text) => self.string(text)?,
            Item::Table(table) => self.table(reader, table)?,
            Item::Other(name) => {
                return Err(WalkError::refused(format!(
                    "a {name} cannot be encoded as JSON; use only tables, strings, numbers, \
                     booleans and json.null"
                )));
            }
        }
        Ok(())
    }

    #[inline]
    fn number(&mut self, number: impl serde::Serialize) {
        serde_json::to_writer(&mut self.output, &number).expect("a vector takes any number");
    }

    fn table(&mut self, reader: &mut Reader<'_, '_>, table: TableRef<'_>) -> WalkResult<()> {
        match self.walk.enter(reader, table)? {
            Shape::Map => reader.scope(|reader| self.object(reader, table))?,
            Shape::List(length) => self.array(reader, table, length)?,
        }
        self.walk.leave();
        Ok(())
    }

    fn array(
        &mut self,
        reader: &mut Reader<'_, '_>,
        table: TableRef<'_>,
        length: usize,
    ) -> WalkResult<()> {
        self.output.push(b'[');
        let start = self.output.len();
        for_each_element(reader, table, length, |reader, element| {
            if self.output.len() > start {
                self.output.push(b',');
            }
            self.value(reader, element)
        })?;
        self.output.push(b']');
        Ok(())
    }

    /// Writes a table whose keys must be strings, with its fields in byte order.
    fn object(&mut self, reader: &mut Reader<'_, '_>, table: TableRef<'_>) -> WalkResult<()> {
        let context = self.walk.context;
        let fields = self.walk.fields(reader, table, |name| {
            self.name_bytes += name.len();
            Ok(context.check_memory(self.name_bytes)?)
        })?;

        self.output.push(b'{');
        let start = self.output.len();
        fields.for_each(reader, |reader, name, value| {
            if self.output.len() > start {
                self.output.push(b',');
            }
            self.string(name)?;
            self.output.push(b':');
            self.value(reader, value)
        })?;
        self.output.push(b'}');
        Ok(())
    }

    fn string(&mut self, bytes: &[u8]) -> WalkResult<()> {
        self.output.push(b'"');
        if bytes.len() <= PIECE_BYTES && is_plain(bytes) {
            self.check_limits(bytes)?;
            self.output.extend_from_slice(bytes);
        } else {
            self.escaped(bytes)?;
        }
        self.output.push(b'"');
        Ok(())
    }

    /// Writes the contents of any string, in pieces, with a check of time and memory between them.
    #[inline(never)]
    fn escaped(&mut self, bytes: &[u8]) -> WalkResult<()> {
        if let Err(error) = std::str::from_utf8(bytes) {
            let position = error.valid_up_to() + 1;
            let problem = format!(
                "the string is not UTF-8 at byte {position}; encode binary data as base64 or hex \
                 first"
            );
            return Err(WalkError::refused(problem));
        }

        for piece in bytes.chunks(PIECE_BYTES) {
            self.check_limits(piece)?;
            escape(piece, &mut self.output);
        }
        Ok(())
    }

    /// Fails unless the call has time and memory for a piece of a string.
    #[inline(always)]
    fn check_limits(&mut self, piece: &[u8]) -> WalkResult<()> {
        self.walk.tick_string(piece)?;
        let output_bytes = self.output.len() + piece.len();
        Ok(self.walk.context.check_memory(output_bytes)?)
    }
}

/// Whether a string is ASCII, and needs no escape.
#[inline]
fn is_plain(bytes: &[u8]) -> bool {
    static IS_PLAIN: [bool; 256] = {
        let mut table = [false; 256];
        let mut byte: u8 = 0;
        while byte.is_ascii() {
            table[byte as usize] = escape_letter(byte).is_none();
            byte += 1;
        }
        table
    };
    bytes.iter().all(|&byte| IS_PLAIN[usize::from(byte)])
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
const fn escape_letter(byte: u8) -> Option<u8> {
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
