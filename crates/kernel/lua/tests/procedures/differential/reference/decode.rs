//! Decodes JSON text into a Lua value, which is built while the text is read.

use std::fmt;

use cirrus_lua::extension::Raised;
use cirrus_lua::sandbox::Returned;
use mlua::{Lua, LuaString, Value};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::{Context, DEPTH_MAX, from_integer};

pub(crate) fn decode(context: &Context, lua: &Lua, bytes: &[u8]) -> Result<Returned, Raised> {
    let mut builder = Builder {
        context,
        lua,
        stopped: None,
    };
    let parsed = parse(&mut builder, bytes);

    // After an error from Luau, the parser's own error is only a placeholder.
    if let Some(error) = builder.stopped {
        return Err(Raised::Lua(error));
    }
    parsed.map_err(|problem| Raised::Misuse(problem.to_string()))
}

/// Parses a text that must consist of exactly one value.
fn parse(builder: &mut Builder<'_>, text: &[u8]) -> serde_json::Result<Returned> {
    let mut parser = serde_json::Deserializer::from_slice(text);
    let root = Node { builder, depth: 0 };
    let value = root.deserialize(&mut parser)?;
    parser.end()?;
    Ok(value)
}

struct Builder<'a> {
    context: &'a Context,
    lua: &'a Lua,
    /// The reason why reading stopped early: out of memory or time.
    stopped: Option<mlua::Error>,
}

impl Builder<'_> {
    /// Stores an error from Luau, since the JSON parser can only pass on its own errors.
    fn stop_on_error<T, E: serde::de::Error>(&mut self, result: mlua::Result<T>) -> Result<T, E> {
        result.map_err(|error| {
            self.stopped = Some(error);
            E::custom("stopped")
        })
    }
}

/// Reads the next value, which is nested `depth` levels deep.
struct Node<'b, 'a> {
    builder: &'b mut Builder<'a>,
    depth: usize,
}

impl<'a> Node<'_, 'a> {
    /// Returns the reader of the next value inside this array or object.
    fn child(&mut self) -> Node<'_, 'a> {
        Node {
            builder: self.builder,
            depth: self.depth + 1,
        }
    }

    fn check_depth<E: serde::de::Error>(&self) -> Result<(), E> {
        if self.depth == DEPTH_MAX {
            return Err(E::custom(format!("nested deeper than {DEPTH_MAX}")));
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Node<'_, '_> {
    type Value = Returned;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Returned, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_, '_> {
    type Value = Returned;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Returned, E> {
        Ok(Returned::Value(Value::NULL))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Returned, E> {
        Ok(Returned::Value(Value::Boolean(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Returned, E> {
        Ok(from_integer(value))
    }

    fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<Returned, E> {
        match i64::try_from(value) {
            Ok(value) => self.visit_i64(value),
            Err(_) => Err(E::custom(format!(
                "the number {value} does not fit in signed 64 bits"
            ))),
        }
    }

    fn visit_f64<E>(self, value: f64) -> Result<Returned, E> {
        Ok(Returned::Value(Value::Number(value)))
    }

    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<Returned, E> {
        let created = self.builder.lua.create_string(value);
        let string = self.builder.stop_on_error(created)?;
        Ok(Returned::Value(Value::String(string)))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<Returned, A::Error> {
        self.check_depth()?;
        let created = self.builder.lua.create_table();
        let table = self.builder.stop_on_error(created)?;

        let mut length = 0;
        while let Some(element) = elements.next_element_seed(self.child())? {
            length += 1;
            let stored = self.builder.context.set(&table, length, element);
            self.builder.stop_on_error(stored)?;
        }

        // The mark keeps the table an array even if it is empty.
        let marked = table.set_metatable(Some(self.builder.context.array.clone()));
        self.builder.stop_on_error(marked)?;
        Ok(Returned::Value(Value::Table(table)))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Returned, A::Error> {
        self.check_depth()?;
        let created = self.builder.lua.create_table();
        let table = self.builder.stop_on_error(created)?;

        while let Some(name) = fields.next_key_seed(Name(self.builder))? {
            let value = fields.next_value_seed(self.child())?;
            let stored = self.builder.context.set(&table, name, value);
            self.builder.stop_on_error(stored)?;
        }
        Ok(Returned::Value(Value::Table(table)))
    }
}

/// Reads the name of an object's next field.
struct Name<'b, 'a>(&'b mut Builder<'a>);

impl<'de> DeserializeSeed<'de> for Name<'_, '_> {
    type Value = LuaString;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<LuaString, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Name<'_, '_> {
    type Value = LuaString;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a field's name")
    }

    fn visit_str<E: serde::de::Error>(self, value: &str) -> Result<LuaString, E> {
        let Name(builder) = self;
        let created = builder.lua.create_string(value);
        builder.stop_on_error(created)
    }
}
