//! Converts typed arguments and results between the API's [`LuaValue`] and Lua's values.
//!
//! | `LuaValue` | Lua |
//! | --- | --- |
//! | nil | nil; `json.null` in a list or a map |
//! | boolean, bytes | boolean, string |
//! | int64 | number up to 2^53; larger ones are Luau's `integer` |
//! | double | number |
//! | list | table with the keys 1 to n, marked as a JSON array |
//! | map | table whose keys are strings |
//!
//! In the other direction, a whole number becomes an int64, and a table becomes a list or a map by
//! the same rules as in `json.encode`.

use bytes::Bytes;
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{LuaList, LuaMap, LuaMapEntry, LuaNil, LuaValue};
use cirrus_proto::value::VALUE_DEPTH_MAX;
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Value};

use crate::api::pure::{Context, Returned};
use crate::errors::ScriptError;
use crate::vm::value_stack::{self, Builder, Item, Reader, Slot, TableRef};
use crate::walk::{Format, Shape, Ticks, Walk, WalkError, WalkResult, for_each_element};

const RESULT: Format = Format {
    depth_max: VALUE_DEPTH_MAX,
    a_list: "a list",
    the_list: "the list",
    a_map: "a map",
    shows_fractions: false,
};

/// Number of bytes that each value adds to the size of a result, in addition to the contents of
/// strings.
const VALUE_BYTES: usize = 8;

/// Converts an argument to Lua. Fails if the call's time or memory runs out.
pub fn to_lua(context: &Context, lua: &Lua, value: &LuaValue) -> mlua::Result<Returned> {
    value_stack::build(lua, |builder| {
        Writer::new(context, builder).push(value)?;
        builder.pop_exact()
    })
}

/// Converts values to Lua, and checks the CPU time regularly.
pub(crate) struct Writer<'a, 'l> {
    context: &'a Context,
    builder: &'a mut Builder<'l>,
    ticks: Ticks,
}

impl<'a, 'l> Writer<'a, 'l> {
    pub(crate) fn new(context: &'a Context, builder: &'a mut Builder<'l>) -> Self {
        Writer {
            context,
            builder,
            ticks: Ticks::default(),
        }
    }

    pub(crate) fn push(&mut self, value: &LuaValue) -> mlua::Result<Slot> {
        match &value.kind {
            None | Some(Kind::Nil(_)) => Ok(self.builder.push_nil()),
            Some(_) => self.push_element(value),
        }
    }

    /// Converts a value inside a list or a map. Nil becomes `json.null`, since Lua tables cannot
    /// contain nil.
    fn push_element(&mut self, value: &LuaValue) -> mlua::Result<Slot> {
        self.ticks.tick(self.context)?;
        Ok(match &value.kind {
            None | Some(Kind::Nil(_)) => self.builder.push_null(),
            Some(Kind::Boolean(boolean)) => self.builder.push_boolean(*boolean),
            Some(Kind::Int64(integer)) => self.builder.push_integer(*integer),
            Some(Kind::Double(number)) => self.builder.push_number(*number),
            Some(Kind::Bytes(bytes)) => self.builder.push_string(bytes),
            Some(Kind::List(list)) => self.push_list(list)?,
            Some(Kind::Map(map)) => self.push_map(map)?,
        })
    }

    fn push_list(&mut self, list: &LuaList) -> mlua::Result<Slot> {
        let table = self.builder.push_list(list.values.len());
        for (index, value) in list.values.iter().enumerate() {
            self.push_element(value)?;
            self.builder.set_element(table, index + 1);
        }

        // The mark keeps the table a list even if it is empty.
        self.builder.set_metatable(table, &self.context.array)?;
        Ok(table)
    }

    fn push_map(&mut self, map: &LuaMap) -> mlua::Result<Slot> {
        let nil = LuaValue::default();
        let table = self.builder.push_map(map.entries.len());
        for entry in &map.entries {
            self.builder.push_string(&entry.key);
            self.push_element(entry.value.as_ref().unwrap_or(&nil))?;
            self.builder.set_field(table);
        }
        Ok(table)
    }
}

/// Converts a result. Its size must not exceed `bytes_max`: each value counts as 8 bytes, plus the
/// length if it is a string.
///
/// Fails with [`Reason::ResultTooLarge`], and with [`Reason::ProcedureFailed`] for values that
/// cannot be converted, such as functions.
pub fn from_lua(
    context: &Context,
    lua: &Lua,
    value: &Value,
    bytes_max: usize,
) -> Result<LuaValue, ScriptError> {
    convert(context, lua, value, bytes_max, Receiver::Client)
}

/// Like [`from_lua`], for the value of a timer or a message.
pub fn for_handler(
    context: &Context,
    lua: &Lua,
    value: &Value,
    bytes_max: usize,
) -> Result<LuaValue, ScriptError> {
    convert(context, lua, value, bytes_max, Receiver::Handler)
}

/// Who gets a converted value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Receiver {
    Client,
    Handler,
}

fn convert(
    context: &Context,
    lua: &Lua,
    value: &Value,
    bytes_max: usize,
    receiver: Receiver,
) -> Result<LuaValue, ScriptError> {
    let mut encoder = Encoder {
        receiver,
        walk: Walk::new(context, &RESULT),
        size: Size {
            bytes: 0,
            bytes_max,
        },
    };
    let converted = value_stack::read(lua, value, |reader, item| encoder.value(reader, item));
    converted.map_err(|error| match *error {
        WalkError::Lua(error) => error.into(),
        WalkError::Failure(failure) => failure.into(),
        WalkError::Refused { path, problem } => {
            let message = format!("the procedure's result is not supported: {path}: {problem}");
            Failure::new(Reason::ProcedureFailed, message).into()
        }
    })
}

/// Converts a Lua value, and adds up its size.
struct Encoder<'a> {
    receiver: Receiver,
    walk: Walk<'a>,
    size: Size,
}

impl Encoder<'_> {
    fn value(&mut self, reader: &mut Reader<'_, '_>, item: Item<'_>) -> WalkResult<LuaValue> {
        self.walk.tick()?;
        self.size.add(VALUE_BYTES)?;
        let kind = match item {
            Item::Nil | Item::Null => Kind::Nil(LuaNil {}),
            Item::Boolean(boolean) => Kind::Boolean(boolean),
            // An int64 of this size would come back as an `integer`, on which arithmetic fails.
            Item::LargeNumber(whole) if self.receiver == Receiver::Handler => {
                Kind::Double(whole as f64)
            }
            Item::Integer(integer) | Item::LargeNumber(integer) => Kind::Int64(integer),
            Item::Number(number) => Kind::Double(number),
            Item::String(bytes) => {
                self.size.add(bytes.len())?;
                Kind::Bytes(Bytes::copy_from_slice(bytes))
            }
            Item::Table(table) => self.table(reader, table)?,
            Item::Other(name) => {
                return Err(WalkError::refused(format!(
                    "a {name} cannot be converted; use only tables, strings, numbers and booleans"
                )));
            }
        };
        Ok(LuaValue { kind: Some(kind) })
    }

    fn table(&mut self, reader: &mut Reader<'_, '_>, table: TableRef<'_>) -> WalkResult<Kind> {
        let kind = match self.walk.enter(reader, table)? {
            Shape::Map => reader.scope(|reader| self.map(reader, table))?,
            Shape::List(length) => self.list(reader, table, length)?,
        };
        self.walk.leave();
        Ok(kind)
    }

    fn list(
        &mut self,
        reader: &mut Reader<'_, '_>,
        table: TableRef<'_>,
        length: usize,
    ) -> WalkResult<Kind> {
        // Check the size before memory is reserved. Each element is counted when it is converted.
        self.size.check_room(length.saturating_mul(VALUE_BYTES))?;

        let mut values = Vec::with_capacity(length);
        for_each_element(reader, table, length, |reader, element| {
            values.push(self.value(reader, element)?);
            Ok(())
        })?;
        Ok(Kind::List(LuaList { values }))
    }

    /// Converts a table whose keys must be strings. The entries are sorted by key.
    fn map(&mut self, reader: &mut Reader<'_, '_>, table: TableRef<'_>) -> WalkResult<Kind> {
        let fields = self
            .walk
            .fields(reader, table, |name| self.size.add(name.len()))?;

        let mut entries = Vec::with_capacity(fields.count());
        fields.for_each(reader, |reader, name, value| {
            entries.push(LuaMapEntry {
                key: Bytes::copy_from_slice(name),
                value: Some(self.value(reader, value)?),
            });
            Ok(())
        })?;
        Ok(Kind::Map(LuaMap { entries }))
    }
}

/// The size of a result so far.
struct Size {
    bytes: usize,
    bytes_max: usize,
}

impl Size {
    /// Fails if the result becomes too large.
    fn add(&mut self, bytes: usize) -> WalkResult<()> {
        self.check_room(bytes)?;
        self.bytes += bytes;
        Ok(())
    }

    /// Fails if this many more bytes would make the result too large.
    fn check_room(&self, more_bytes: usize) -> WalkResult<()> {
        let bytes = self.bytes.saturating_add(more_bytes);
        if bytes > self.bytes_max {
            let failure =
                Failure::too_large(Reason::ResultTooLarge, "result", bytes, self.bytes_max);
            return Err(Box::new(WalkError::Failure(failure)));
        }
        Ok(())
    }
}
