//! Leaves the arguments of a Rust function on Luau's stack. mlua would make a handle for each.

use std::ffi::c_int;

use bytes::Bytes;
use cirrus_proto::small_bytes;
use mlua::state::RawLua;
use mlua::{FromLuaMulti, Lua, MultiValue, Value, ffi};

use super::{Item, Reader, Stack, protect};
use crate::text::text;

/// The arguments of the Rust function that Lua is calling. Positions are counted from 0.
///
/// Its methods panic if that function is no longer the running one.
pub struct Passed {
    /// The thread whose stack has them. It is only compared, and keeps this from being `Send`.
    state: *mut ffi::lua_State,
    /// The index of the first.
    first: c_int,
    count: usize,
}

impl FromLuaMulti for Passed {
    fn from_lua_multi(_: MultiValue, _: &Lua) -> mlua::Result<Self> {
        unreachable!("a function gets its arguments on the stack")
    }

    #[inline]
    unsafe fn from_stack_multi(count: c_int, raw: &RawLua) -> mlua::Result<Self> {
        let top = Stack::new(raw).top;
        Ok(Passed {
            state: raw.state(),
            first: top - count + 1,
            count: count as usize,
        })
    }
}

impl Passed {
    /// Returns the number of arguments.
    #[inline]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Removes the first argument, and returns it if it is a whole number that is not negative.
    #[inline]
    pub(crate) fn take_index(&mut self, lua: &Lua) -> Option<usize> {
        let index = self.read(lua, 0, |item| match item {
            Item::Integer(index) => usize::try_from(index).ok(),
            _ => None,
        })?;
        self.first += 1;
        self.count -= 1;
        Some(index)
    }

    /// Converts an argument like [`text`]. Returns `None` for one that is missing.
    #[inline]
    pub fn text(&self, lua: &Lua, position: usize) -> mlua::Result<Option<Bytes>> {
        let string = self.read(lua, position, |item| match item {
            Item::String(string) => Some(small_bytes::copy(string)),
            _ => None,
        });
        match string {
            Some(string) => Ok(Some(string)),
            None => text(lua, &self.value(lua, position)?),
        }
    }

    /// Returns an argument, or nil for one that is missing.
    #[inline]
    pub fn value(&self, lua: &Lua, position: usize) -> mlua::Result<Value> {
        if position >= self.count {
            return Ok(Value::Nil);
        }
        lua.exec_raw_lua(|raw| {
            let mut stack = Stack::new(raw);
            let index = self.index(&stack, position);
            protect(raw, || stack.copy_to_handle(index))?
        })
    }

    /// Returns all arguments.
    pub fn values(&self, lua: &Lua) -> mlua::Result<Vec<Value>> {
        let mut values = Vec::with_capacity(self.count);
        lua.exec_raw_lua(|raw| {
            let mut stack = Stack::new(raw);
            protect(raw, || {
                for position in 0..self.count {
                    let index = self.index(&stack, position);
                    values.push(stack.copy_to_handle(index)?);
                }
                Ok(values)
            })?
        })
    }

    /// Shows an argument to `convert`, unless it is missing. This pushes nothing, so Luau cannot
    /// raise an error.
    #[inline]
    fn read<T>(
        &self,
        lua: &Lua,
        position: usize,
        convert: impl FnOnce(Item<'_>) -> Option<T>,
    ) -> Option<T> {
        if position >= self.count {
            return None;
        }
        lua.exec_raw_lua(|raw| {
            let mut stack = Stack::new(raw);
            let index = self.index(&stack, position);
            convert(Reader(&mut stack).item(index))
        })
    }

    /// Returns the index of an argument, which is valid on this stack.
    #[inline]
    fn index(&self, stack: &Stack<'_>, position: usize) -> c_int {
        let index = self.first + position as c_int;
        assert!(stack.state == self.state && (1..=stack.top).contains(&index));
        index
    }
}
