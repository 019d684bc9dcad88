//! Conversions that use only mlua's safe interface. They are slow, and have no limits on time and
//! memory here, but they define the right values and messages. Delete one when the real conversion
//! changes on purpose.

pub(super) mod decode;
pub(super) mod encode;
mod path;
pub(super) mod values;
mod walk;

use cirrus_lua::sandbox::Returned;
use mlua::{Function, IntoLua, Table, Value};

const DEPTH_MAX: usize = 64;

pub(crate) struct Context {
    /// The metatable of arrays.
    pub(super) array: Table,
    /// `place(table, key, digits)` stores an `integer`, which mlua would convert to a double.
    pub(super) place: Function,
}

impl Context {
    pub(super) fn set(
        &self,
        table: &Table,
        key: impl IntoLua,
        value: Returned,
    ) -> mlua::Result<()> {
        match value {
            Returned::Value(value) => table.raw_set(key, value),
            Returned::Integer(integer) => self.place.call((table, key, integer.to_string())),
        }
    }
}

fn from_integer(integer: i64) -> Returned {
    if integer.unsigned_abs() <= 1 << 53 {
        Returned::Value(Value::Integer(integer))
    } else {
        Returned::Integer(integer)
    }
}
