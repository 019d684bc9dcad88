//! Converts typed arguments and results between the API's [`LuaValue`] and Lua's values.

use std::collections::BTreeMap;

use bytes::Bytes;
use cirrus_lua::extension::type_name;
use cirrus_lua::sandbox::{Returned, ScriptError};
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{LuaList, LuaMap, LuaMapEntry, LuaNil, LuaValue};
use cirrus_proto::value::VALUE_DEPTH_MAX;
use cirrus_proto::{Failure, Reason};
use mlua::{Lua, Table, Value};

use super::path::{Step, shortened};
use super::walk::{Shape, Walk, is_list_position};
use super::{Context, from_integer};

/// Number of bytes that each value adds to the size of a result, in addition to the contents of
/// strings.
const VALUE_BYTES: usize = 8;

/// Converts an argument to Lua.
pub(crate) fn to_lua(context: &Context, lua: &Lua, value: &LuaValue) -> mlua::Result<Returned> {
    Writer::new(context, lua).value(value)
}

/// Converts values to Lua.
pub(crate) struct Writer<'a> {
    context: &'a Context,
    lua: &'a Lua,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(context: &'a Context, lua: &'a Lua) -> Self {
        Writer { context, lua }
    }

    pub(crate) fn value(&mut self, value: &LuaValue) -> mlua::Result<Returned> {
        let converted = match &value.kind {
            None | Some(Kind::Nil(_)) => Value::Nil,
            Some(Kind::Boolean(boolean)) => Value::Boolean(*boolean),
            Some(Kind::Int64(integer)) => return Ok(from_integer(*integer)),
            Some(Kind::Double(number)) => Value::Number(*number),
            Some(Kind::Bytes(bytes)) => Value::String(self.lua.create_string(bytes)?),
            Some(Kind::List(list)) => Value::Table(self.list(list)?),
            Some(Kind::Map(map)) => Value::Table(self.map(map)?),
        };
        Ok(Returned::Value(converted))
    }

    fn list(&mut self, list: &LuaList) -> mlua::Result<Table> {
        let table = self.lua.create_table_with_capacity(list.values.len(), 0)?;
        for (index, value) in list.values.iter().enumerate() {
            let element = self.element(value)?;
            self.context.set(&table, index + 1, element)?;
        }

        // The mark keeps the table a list even if it is empty.
        table.set_metatable(Some(self.context.array.clone()))?;
        Ok(table)
    }

    fn map(&mut self, map: &LuaMap) -> mlua::Result<Table> {
        let nil = LuaValue::default();
        let table = self.lua.create_table_with_capacity(0, map.entries.len())?;
        for entry in &map.entries {
            let key = self.lua.create_string(&entry.key)?;
            let element = self.element(entry.value.as_ref().unwrap_or(&nil))?;
            self.context.set(&table, key, element)?;
        }
        Ok(table)
    }

    /// Converts a value inside a list or a map. Nil becomes `json.null`, since Lua tables cannot
    /// contain nil.
    fn element(&mut self, value: &LuaValue) -> mlua::Result<Returned> {
        match self.value(value)? {
            Returned::Value(Value::Nil) => Ok(Returned::Value(Value::NULL)),
            other => Ok(other),
        }
    }
}

/// Converts a result. Its size must not exceed `bytes_max`: each value counts as 8 bytes, plus the
/// length if it is a string.
///
/// Fails with [`Reason::ResultTooLarge`], and with [`Reason::ProcedureFailed`] for values that
/// cannot be converted, such as functions.
pub(crate) fn from_lua(
    context: &Context,
    value: &Value,
    bytes_max: usize,
) -> Result<LuaValue, ScriptError> {
    let mut reader = Reader {
        walk: Walk::new(context, VALUE_DEPTH_MAX),
        bytes: 0,
        bytes_max,
    };
    reader.value(value)
}

/// Converts a Lua value, and adds up its size.
struct Reader<'a> {
    walk: Walk<'a>,
    bytes: usize,
    bytes_max: usize,
}

impl Reader<'_> {
    fn value(&mut self, value: &Value) -> Result<LuaValue, ScriptError> {
        self.count(VALUE_BYTES)?;
        let kind = match value {
            Value::Nil => Kind::Nil(LuaNil {}),
            value if value.is_null() => Kind::Nil(LuaNil {}),
            Value::Boolean(boolean) => Kind::Boolean(*boolean),
            Value::Integer(integer) => Kind::Int64(*integer),
            Value::Number(number) => Kind::Double(*number),
            Value::String(string) => Kind::Bytes(self.bytes(&string.as_bytes())?),
            Value::Table(table) => self.table(table)?,
            other => {
                return Err(self.refused(format!(
                    "a {} cannot be converted; use only tables, strings, numbers and booleans",
                    type_name(other)
                )));
            }
        };
        Ok(LuaValue { kind: Some(kind) })
    }

    fn table(&mut self, table: &Table) -> Result<Kind, ScriptError> {
        let kind = match self.walk.enter(table) {
            Ok(Shape::Map) => self.map(table)?,
            Ok(Shape::List(length)) => self.list(table, length)?,
            Err(problem) => return Err(self.refused(problem)),
        };
        self.walk.leave();
        Ok(kind)
    }

    fn list(&mut self, table: &Table, length: usize) -> Result<Kind, ScriptError> {
        self.check_list_keys(table, length)?;
        // Check the size before memory is reserved. Each element is counted when it is converted.
        self.check_room(length.saturating_mul(VALUE_BYTES))?;

        let mut values = Vec::with_capacity(length);
        for position in 1..=length {
            self.walk.path.push(Step::Element(position));
            let element: Value = table.raw_get(position)?;
            values.push(self.value(&element)?);
            self.walk.path.pop();
        }
        Ok(Kind::List(LuaList { values }))
    }

    /// Fails unless the table's keys are exactly the numbers from 1 to `length`.
    fn check_list_keys(&mut self, table: &Table, length: usize) -> Result<(), ScriptError> {
        let mut key_count = 0;
        for pair in table.pairs::<Value, Value>() {
            let (key, _) = pair?;
            if !is_list_position(&key, length) {
                return Err(self.unexpected_key(&key, "a list"));
            }
            key_count += 1;
        }

        if key_count != length {
            return Err(self.refused("the list contains nil; use json.null instead of nil"));
        }
        Ok(())
    }

    /// Converts a table whose keys must be strings. The entries are sorted by key.
    fn map(&mut self, table: &Table) -> Result<Kind, ScriptError> {
        let mut sorted = BTreeMap::new();
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            let Value::String(key) = key else {
                return Err(self.unexpected_key(&key, "a map"));
            };
            sorted.insert(self.bytes(&key.as_bytes())?, value);
        }

        let mut entries = Vec::with_capacity(sorted.len());
        for (key, value) in sorted {
            self.walk.path.push(Step::Field(key.to_vec()));
            entries.push(LuaMapEntry {
                key,
                value: Some(self.value(&value)?),
            });
            self.walk.path.pop();
        }
        Ok(Kind::Map(LuaMap { entries }))
    }

    fn bytes(&mut self, bytes: &[u8]) -> Result<Bytes, ScriptError> {
        self.count(bytes.len())?;
        Ok(Bytes::copy_from_slice(bytes))
    }

    /// Adds a value to the result's size. Fails if the result is too large.
    fn count(&mut self, bytes: usize) -> Result<(), ScriptError> {
        self.check_room(bytes)?;
        self.bytes += bytes;
        Ok(())
    }

    /// Fails if this many more bytes would make the result too large.
    fn check_room(&self, more_bytes: usize) -> Result<(), ScriptError> {
        let bytes = self.bytes.saturating_add(more_bytes);
        if bytes > self.bytes_max {
            return Err(Failure::too_large(
                Reason::ResultTooLarge,
                "result",
                bytes,
                self.bytes_max,
            )
            .into());
        }
        Ok(())
    }

    /// Returns the error for a key that is not allowed in this kind of table.
    fn unexpected_key(&self, key: &Value, kind: &str) -> ScriptError {
        let key = match key {
            Value::String(name) => format!("the key {:?}", shortened(&name.as_bytes())),
            Value::Integer(number) => format!("the key {number}"),
            other => format!("a key that is a {}", type_name(other)),
        };
        self.refused(format!(
            "the table would be {kind}, but has {key}; use only the keys 1 to n, or only strings"
        ))
    }

    /// Returns the error for a value that cannot be converted, with the path to that value.
    fn refused(&self, problem: impl std::fmt::Display) -> ScriptError {
        let message = format!(
            "the procedure's result is not supported: {}: {problem}",
            self.walk.path
        );
        Failure::new(Reason::ProcedureFailed, message).into()
    }
}
