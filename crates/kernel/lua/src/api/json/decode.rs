//! Decodes JSON text into a Lua value, which is built while the text is read.

use std::fmt;

use mlua::{Lua, Value};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::de::{Read, SliceRead, StrRead};

use super::DEPTH_MAX;
use crate::api::Raised;
use crate::api::pure::{Context, Returned};
use crate::text::type_name;
use crate::vm::value_stack::{self, Builder, Slot};
use crate::walk::Ticks;

/// Maximum length of the text, in bytes. The CPU time is not checked while a single string is read.
/// For a string of this length, that takes a few hundredths of a second.
const TEXT_BYTES_MAX: usize = 16 << 20;

/// Up to this many elements or fields wait on the stack, so that their table is created with the
/// right size. Growing a small table would take longer than parsing it.
const PENDING_MAX: usize = 32;

/// `json.decode(text)`: returns the value.
pub(super) fn decode(
    context: &Context,
    lua: &Lua,
    arguments: &[Value],
) -> Result<Returned, Raised> {
    let Value::String(text) = &arguments[0] else {
        return Err(Raised::Misuse(format!(
            "expected a string, got {}",
            type_name(&arguments[0])
        )));
    };
    let text: &[u8] = &text.as_bytes();
    value_stack::build(lua, |builder| {
        push_decoded(context, builder, text)?;
        Ok(builder.pop_exact()?)
    })
}

/// Pushes the value of a JSON text.
pub(crate) fn push_decoded(
    context: &Context,
    builder: &mut Builder<'_>,
    bytes: &[u8],
) -> Result<(), Raised> {
    if bytes.len() > TEXT_BYTES_MAX {
        let problem = format!(
            "the text is {} bytes, above the limit of {TEXT_BYTES_MAX}",
            bytes.len()
        );
        return Err(Raised::Misuse(problem));
    }

    let mut decoder = Decoder {
        context,
        builder,
        depth: 0,
        ticks: Ticks::default(),
        stopped: None,
    };
    // One check of the whole text is faster than the parser's check of each string. Only the parser
    // can tell which error comes first, though.
    let parsed = match std::str::from_utf8(bytes) {
        Ok(text) => decoder.parse(StrRead::new(text)),
        Err(_) => decoder.parse(SliceRead::new(bytes)),
    };

    // After an error from Luau, the parser's own error is only a placeholder.
    if let Some(error) = decoder.stopped {
        return Err(Raised::Lua(error));
    }
    parsed.map_err(|problem| Raised::Misuse(problem.to_string()))
}

/// Pushes each value, and each name of a field, that the parser finds.
struct Decoder<'a, 'l> {
    context: &'a Context,
    builder: &'a mut Builder<'l>,
    /// The number of open arrays and objects.
    depth: usize,
    ticks: Ticks,
    /// The reason why reading stopped early.
    stopped: Option<mlua::Error>,
}

impl Decoder<'_, '_> {
    /// Parses a text that must consist of exactly one value.
    fn parse<'de>(&mut self, text: impl Read<'de>) -> serde_json::Result<()> {
        let mut parser = serde_json::Deserializer::new(text);
        self.deserialize(&mut parser)?;
        parser.end()
    }

    /// Stores an error from Luau, since the JSON parser can only pass on its own errors.
    #[cold]
    fn stop<E: serde::de::Error>(&mut self, error: mlua::Error) -> E {
        self.stopped = Some(error);
        E::custom("stopped")
    }

    #[inline]
    fn descend<E: serde::de::Error>(&mut self) -> Result<(), E> {
        if self.depth == DEPTH_MAX {
            return Err(E::custom(format!("nested deeper than {DEPTH_MAX}")));
        }
        self.depth += 1;
        Ok(())
    }

    fn array<'de, A: SeqAccess<'de>>(&mut self, mut elements: A) -> Result<Slot, A::Error> {
        let mut table = None;
        let mut length = 0;
        while elements.next_element_seed(&mut *self)?.is_some() {
            length += 1;
            if let Some(table) = table {
                self.builder.set_element(table, length);
            } else if length == PENDING_MAX {
                table = Some(self.builder.collect_list(length));
            }
        }
        Ok(table.unwrap_or_else(|| self.builder.collect_list(length)))
    }

    fn object<'de, A: MapAccess<'de>>(&mut self, mut fields: A) -> Result<Slot, A::Error> {
        let mut table = None;
        let mut count = 0;
        while fields.next_key_seed(&mut *self)?.is_some() {
            fields.next_value_seed(&mut *self)?;
            count += 1;
            if let Some(table) = table {
                self.builder.set_field(table);
            } else if count == PENDING_MAX {
                table = Some(self.builder.collect_map(count));
            }
        }
        Ok(table.unwrap_or_else(|| self.builder.collect_map(count)))
    }
}

impl<'de> DeserializeSeed<'de> for &mut Decoder<'_, '_> {
    type Value = Slot;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Slot, D::Error> {
        if let Err(error) = self.ticks.tick(self.context) {
            return Err(self.stop(error));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Decoder<'_, '_> {
    type Value = Slot;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Slot, E> {
        Ok(self.builder.push_null())
    }

    fn visit_bool<E>(self, value: bool) -> Result<Slot, E> {
        Ok(self.builder.push_boolean(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Slot, E> {
        Ok(self.builder.push_integer(value))
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<Slot, E> {
        match i64::try_from(value) {
            Ok(value) => self.visit_i64(value),
            Err(_) => Err(E::custom(format!(
                "the number {value} does not fit in signed 64 bits"
            ))),
        }
    }

    fn visit_f64<E>(self, value: f64) -> Result<Slot, E> {
        Ok(self.builder.push_number(value))
    }

    #[inline]
    fn visit_str<E>(self, value: &str) -> Result<Slot, E> {
        Ok(self.builder.push_string(value.as_bytes()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<Slot, A::Error> {
        self.descend()?;
        let table = self.array(elements)?;
        self.depth -= 1;

        // The mark keeps the table an array even if it is empty.
        if let Err(error) = self.builder.set_metatable(table, &self.context.array) {
            return Err(self.stop(error));
        }
        Ok(table)
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Slot, A::Error> {
        self.descend()?;
        let table = self.object(fields)?;
        self.depth -= 1;
        Ok(table)
    }
}
