//! Builds and reads Lua values directly on Luau's stack. mlua would make a protected call and a
//! handle for each string and field, which costs more than the value itself.
//!
//! This module has all unsafe code of the conversions. Its interface is safe for these reasons:
//! - **Errors.** Luau throws a C++ exception when the memory or the time runs out. It unwinds the
//!   conversion's Rust frames, runs their destructors, and is caught in [`protect`]. So any method
//!   here may end the conversion instead of returning. A `catch_unwind` within a conversion would
//!   abort the process.
//! - **Panics.** [`protect`] adds no frame to Luau's call stack, so a panic can pass through it.
//! - **Garbage collection.** Values stay on the stack while they are used. A [`Builder`] lends no
//!   memory, and a [`Reader`] pops a value only when its lifetime has ended.
//! - **Space.** Each push reserves its slot, which counts towards the call's memory.
//! - **Other users of the stack.** Luau refuses to call functions during a conversion. Conversions
//!   must be `Send`, and these types are not, so a nested conversion cannot use the outer one's.
//!
//! Luau must never be built with `longjmp`, which runs no destructors. This module uses methods
//! that mlua hides from its documentation, so review it after each update of mlua.
#![allow(unsafe_code)]

mod passed;

use std::ffi::{c_int, c_void};
use std::marker::PhantomData;
use std::{ptr, slice};

use mlua::state::RawLua;
use mlua::{
    FromLua, Function, IntoLua, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value, ffi,
};

pub use self::passed::Passed;
use crate::api::pure::Returned;
use crate::errors::OUT_OF_MEMORY;
use crate::text::{EXACT_INTEGER_MAX, type_name};

#[cfg(not(panic = "unwind"))]
compile_error!("Luau's errors must be able to unwind Rust's frames");

/// The most slots that one operation adds to the stack, even for a moment.
const OPERATION_SLOTS: c_int = 2;

/// The number of slots that are reserved at once.
const RESERVED_SLOTS: c_int = 16;

type Protected = unsafe extern "C-unwind" fn(*mut ffi::lua_State, *mut c_void);

unsafe extern "C-unwind" {
    /// From `patches/`. Calls `run`, and returns the status of the error that has ended it, if any.
    /// It then pops all that `run` has pushed, and leaves the message of a runtime error.
    fn cirrus_protect(state: *mut ffi::lua_State, run: Protected, data: *mut c_void) -> c_int;

    /// From `patches/`.
    fn cirrus_tableslots(state: *mut ffi::lua_State, index: c_int) -> usize;

    /// From `patches/`. Fills the new table on top of the stack, which then replaces all values
    /// from the index `result` on.
    fn cirrus_filltable(
        state: *mut ffi::lua_State,
        keys: c_int,
        values: c_int,
        stride: c_int,
        count: c_int,
        result: c_int,
    );
}

/// Runs a conversion to Lua. Fails with a memory error if Luau refuses an allocation.
#[inline]
pub(crate) fn build<T, E: From<mlua::Error>>(
    lua: &Lua,
    convert: impl FnOnce(&mut Builder<'_>) -> Result<T, E> + Send,
) -> Result<T, E> {
    lua.exec_raw_lua(|raw| {
        let mut builder = Builder(Stack::new(raw));
        protect(raw, || convert(&mut builder))?
    })
}

/// Runs a conversion of a Lua value. Fails with a memory error if the stack cannot grow.
#[inline]
pub(crate) fn read<T, E: From<mlua::Error>>(
    lua: &Lua,
    value: &Value,
    convert: impl FnOnce(&mut Reader<'_, '_>, Item<'_>) -> Result<T, E> + Send,
) -> Result<T, E> {
    lua.exec_raw_lua(|raw| {
        let mut stack = Stack::new(raw);
        protect(raw, || {
            let mut reader = Reader(&mut stack);
            let item = reader.root(value)?;
            convert(&mut reader, item)
        })?
    })
}

/// Creates a Lua string, at less cost than [`Lua::create_string`] under a memory limit.
pub fn create_string(lua: &Lua, bytes: &[u8]) -> mlua::Result<LuaString> {
    build(lua, |builder| {
        builder.push_string(bytes);
        builder.pop()
    })
}

/// What a function has returned.
pub(crate) struct Results {
    /// Nil if it has returned nothing.
    pub(crate) first: Value,
    /// Usually empty, and then without an allocation.
    pub(crate) others: MultiValue,
}

/// Calls a function with all values that `push_arguments` leaves on the stack.
#[inline]
pub(crate) fn call(
    function: &Function,
    push_arguments: impl FnOnce(&mut Builder<'_>) -> mlua::Result<()> + Send,
) -> mlua::Result<Results> {
    let (first, others) = function.call(Arguments(push_arguments))?;
    Ok(Results { first, others })
}

struct Arguments<F>(F);

impl<F: FnOnce(&mut Builder<'_>) -> mlua::Result<()>> IntoLuaMulti for Arguments<F> {
    fn into_lua_multi(self, _: &Lua) -> mlua::Result<MultiValue> {
        unreachable!("`Function::call` pushes its arguments")
    }

    #[inline]
    unsafe fn push_into_stack_multi(self, raw: &RawLua) -> mlua::Result<c_int> {
        let Arguments(push_arguments) = self;
        let mut builder = Builder(Stack::new(raw));
        protect(raw, || push_arguments(&mut builder))??;

        // The values now belong to the call, so they must not be popped.
        let count = builder.0.top - builder.0.base;
        std::mem::forget(builder);
        Ok(count)
    }
}

/// Runs `work`, and catches Luau's errors.
#[inline]
fn protect<T>(raw: &RawLua, work: impl FnOnce() -> T) -> mlua::Result<T> {
    /// # Safety
    /// `data` must point to a `&mut dyn FnMut()`, which nothing else is using.
    unsafe extern "C-unwind" fn enter(_: *mut ffi::lua_State, data: *mut c_void) {
        // SAFETY: the caller guarantees this.
        unsafe { (*data.cast::<&mut dyn FnMut()>())() }
    }

    let mut work = Some(work);
    let mut outcome = None;
    let mut run: &mut dyn FnMut() = &mut || outcome = work.take().map(|work| work());
    // SAFETY: `raw` is locked, and `run` is what `enter` expects. All functions between a `throw`
    // and its `catch` have an ABI that allows unwinding.
    let status = unsafe { cirrus_protect(raw.state(), enter, (&raw mut run).cast()) };

    match outcome {
        Some(outcome) => Ok(outcome),
        // SAFETY: with this status, Luau has pushed a message.
        None if status == ffi::LUA_ERRRUN => Err(mlua::Error::RuntimeError(unsafe { raw.pop() }?)),
        // Without calls, there is no third kind of error.
        None => Err(mlua::Error::MemoryError(OUT_OF_MEMORY.to_owned())),
    }
}

/// The part of the running thread's stack that belongs to a conversion: the indices above `base`,
/// up to `top`. It only grows within [`protect`], and is popped when it is dropped.
struct Stack<'l> {
    raw: &'l RawLua,
    state: *mut ffi::lua_State,
    base: c_int,
    top: c_int,
    /// The highest index for which there is known to be space.
    reserved: c_int,
}

impl<'l> Stack<'l> {
    #[inline]
    fn new(raw: &'l RawLua) -> Self {
        let state = raw.state();
        // SAFETY: the state is alive and locked for as long as `raw` is borrowed.
        let top = unsafe { ffi::lua_gettop(state) };
        Stack {
            raw,
            state,
            base: top,
            top,
            reserved: top,
        }
    }

    /// Makes room for [`OPERATION_SLOTS`] more values.
    #[inline(always)]
    fn reserve(&mut self) {
        if self.top + OPERATION_SLOTS > self.reserved {
            // SAFETY: errors are caught. The stack may move, but we only keep indices into it.
            unsafe { ffi::lua_rawcheckstack(self.state, RESERVED_SLOTS) };
            self.reserved = self.top + RESERVED_SLOTS;
        }
    }

    /// Makes room, and runs `push`, which must add exactly one value.
    #[inline(always)]
    fn push_with(&mut self, push: impl FnOnce(*mut ffi::lua_State)) -> Slot {
        self.reserve();
        push(self.state);
        self.top += 1;
        Slot(self.top)
    }

    #[inline]
    fn push_handle(&mut self, handle: impl IntoLua) -> mlua::Result<Slot> {
        self.reserve();
        // SAFETY: there is room. mlua checks that the handle belongs to this virtual machine.
        unsafe { self.raw.push(handle) }?;
        self.top += 1;
        Ok(Slot(self.top))
    }

    /// Hands a value of the running function over to mlua. It may be below `base`.
    #[inline]
    fn copy_to_handle(&mut self, index: c_int) -> mlua::Result<Value> {
        assert!(0 < index && index <= self.top);
        // SAFETY: there is room, and the index is valid.
        self.push_with(|state| unsafe { ffi::lua_pushvalue(state, index) });
        self.pop()
    }

    #[inline]
    fn pop<T: FromLua>(&mut self) -> mlua::Result<T> {
        assert!(self.base < self.top);
        self.reserve();
        // SAFETY: the value is ours, and there is room. After an error, it is still on the stack.
        let value = unsafe { self.raw.pop() }?;
        self.top -= 1;
        Ok(value)
    }

    /// Pops all values above the index `top`.
    #[inline]
    fn truncate(&mut self, top: c_int) {
        assert!(self.base <= top && top <= self.top);
        // SAFETY: this only pops our own values, and cannot fail.
        unsafe { ffi::lua_settop(self.state, top) };
        self.top = top;
    }
}

impl Drop for Stack<'_> {
    #[inline]
    fn drop(&mut self) {
        self.truncate(self.base);
    }
}

/// The place of a value in a [`Builder`].
#[derive(Clone, Copy)]
pub(crate) struct Slot(c_int);

/// A table that is copied to create tables with the same keys. These are on the stack below it.
#[derive(Clone, Copy)]
pub(crate) struct Template {
    table: Slot,
    key_count: c_int,
}

/// Creates values on a stack. Its methods panic if their operands are not on that stack.
pub(crate) struct Builder<'l>(Stack<'l>);

impl Builder<'_> {
    #[inline]
    pub(crate) fn push_nil(&mut self) -> Slot {
        // SAFETY: there is room.
        self.0.push_with(|state| unsafe { ffi::lua_pushnil(state) })
    }

    /// Pushes `json.null`.
    #[inline]
    pub(crate) fn push_null(&mut self) -> Slot {
        self.0.push_with(|state| {
            // SAFETY: there is room.
            unsafe { ffi::lua_pushlightuserdata(state, ptr::null_mut()) }
        })
    }

    #[inline]
    pub(crate) fn push_boolean(&mut self, boolean: bool) -> Slot {
        self.0.push_with(|state| {
            // SAFETY: there is room.
            unsafe { ffi::lua_pushboolean(state, boolean.into()) }
        })
    }

    #[inline]
    pub(crate) fn push_number(&mut self, number: f64) -> Slot {
        self.0.push_with(|state| {
            // SAFETY: there is room.
            unsafe { ffi::lua_pushnumber(state, number) }
        })
    }

    /// Pushes an ordinary number if a double holds all digits, and otherwise Luau's `integer`.
    #[inline]
    pub(crate) fn push_integer(&mut self, integer: i64) -> Slot {
        if integer.unsigned_abs() <= EXACT_INTEGER_MAX.unsigned_abs() {
            return self.push_number(integer as f64);
        }
        self.0.push_with(|state| {
            // SAFETY: there is room.
            unsafe { ffi::lua_pushinteger64(state, integer) }
        })
    }

    #[inline]
    pub(crate) fn push_string(&mut self, bytes: &[u8]) -> Slot {
        self.0.push_with(|state| {
            // SAFETY: there is room, and Luau copies the bytes.
            unsafe { ffi::lua_pushlstring_(state, bytes.as_ptr().cast(), bytes.len()) }
        })
    }

    /// Pushes an empty table with room for this many elements.
    #[inline]
    pub(crate) fn push_list(&mut self, capacity: usize) -> Slot {
        self.0.push_with(|state| {
            // SAFETY: there is room, and the size is not negative.
            unsafe { ffi::lua_createtable(state, to_int(capacity), 0) }
        })
    }

    /// Pushes an empty table with room for this many fields.
    #[inline]
    pub(crate) fn push_map(&mut self, capacity: usize) -> Slot {
        self.0.push_with(|state| {
            // SAFETY: there is room, and the size is not negative.
            unsafe { ffi::lua_createtable(state, 0, to_int(capacity)) }
        })
    }

    /// Pushes a value that is on the stack once more.
    #[inline]
    pub(crate) fn push_copy(&mut self, Slot(index): Slot) -> Slot {
        assert!(self.0.base < index && index <= self.0.top);
        self.0.push_with(|state| {
            // SAFETY: there is room, and the index is valid.
            unsafe { ffi::lua_pushvalue(state, index) }
        })
    }

    /// Pushes an object for which mlua has a handle. Fails for one that mlua must first create.
    #[inline]
    pub(crate) fn push_handle(&mut self, handle: impl IntoLua) -> mlua::Result<Slot> {
        self.0.push_handle(handle)
    }

    /// Pops a value and the key below it, and stores them in a table.
    #[inline]
    pub(crate) fn set_field(&mut self, table: Slot) {
        self.assert_table_below(table, 2);
        // SAFETY: the operands were just checked.
        unsafe { ffi::lua_rawset(self.0.state, table.0) };
        self.0.top -= 2;
    }

    /// Pops a value, and stores it in a table. Positions are counted from 1.
    #[inline]
    pub(crate) fn set_element(&mut self, table: Slot, position: usize) {
        self.assert_table_below(table, 1);
        // SAFETY: the operands were just checked.
        unsafe { ffi::lua_rawseti_(self.0.state, table.0, to_int(position)) };
        self.0.top -= 1;
    }

    pub(crate) fn set_metatable(&mut self, table: Slot, metatable: &Table) -> mlua::Result<()> {
        self.push_handle(metatable)?;
        self.assert_table_below(table, 1);
        // SAFETY: both operands are tables.
        unsafe { ffi::lua_setmetatable(self.0.state, table.0) };
        self.0.top -= 1;
        Ok(())
    }

    /// Replaces the last `count` values with a table that has them as its elements.
    pub(crate) fn collect_list(&mut self, count: usize) -> Slot {
        let first = self.first_of_last(count);
        self.push_list(count);
        // SAFETY: the table moves below `count` of our values, and each turn pops one of them.
        unsafe {
            ffi::lua_insert(self.0.state, first);
            for position in (1..=to_int(count)).rev() {
                ffi::lua_rawseti_(self.0.state, first, position);
            }
        }
        self.0.top = first;
        Slot(first)
    }

    /// Replaces the last `count` pairs of a key and a value with a table that has them as its
    /// fields. Of equal keys, the last one counts.
    pub(crate) fn collect_map(&mut self, count: usize) -> Slot {
        let first = self.first_of_last(count.saturating_mul(2));
        self.push_map(count);
        // SAFETY: all pairs are ours, and the table above them is new.
        unsafe { cirrus_filltable(self.0.state, first, first + 1, 2, to_int(count), first) };
        self.0.top = first;
        Slot(first)
    }

    /// Pushes a template whose keys are the last `count` values.
    pub(crate) fn push_template(&mut self, count: usize) -> Template {
        let keys = self.first_of_last(count);
        let key_count = to_int(count);
        let table = self.push_map(count);
        // SAFETY: all keys are ours, and the table above them is new. They also serve as values.
        unsafe { cirrus_filltable(self.0.state, keys, keys, 1, key_count, table.0) };
        Template { table, key_count }
    }

    /// Replaces the last values, one for each key of the template, with a table of these fields.
    pub(crate) fn collect_like(&mut self, Template { table, key_count }: Template) -> Slot {
        self.assert_table_below(table, key_count);
        let keys = table.0 - key_count;
        let values = self.0.top - key_count + 1;
        assert!(self.0.base < keys);

        self.0.reserve();
        // SAFETY: the operands were just checked, and there is room for the copy, which is new.
        unsafe {
            ffi::lua_clonetable(self.0.state, table.0);
            cirrus_filltable(self.0.state, keys, values, 1, key_count, values);
        }
        self.0.top = values;
        Slot(values)
    }

    /// Pops all values that were pushed after this one.
    #[inline]
    pub(crate) fn pop_above(&mut self, Slot(index): Slot) {
        self.0.truncate(index);
    }

    /// Pops a value, and hands it over to mlua, which cannot tell an `integer` from a number.
    #[inline]
    pub(crate) fn pop<T: FromLua>(&mut self) -> mlua::Result<T> {
        self.0.pop()
    }

    /// Pops a value that may be an `integer`.
    pub(crate) fn pop_exact(&mut self) -> mlua::Result<Returned> {
        let index = self.first_of_last(1);
        // SAFETY: the index is valid.
        let is_integer = unsafe { ffi::lua_type(self.0.state, index) } == ffi::LUA_TINTEGER;
        match self.pop()? {
            Value::Integer(integer) if is_integer => Ok(Returned::Integer(integer)),
            value => Ok(Returned::Value(value)),
        }
    }

    /// Returns the index at which the last `count` values begin.
    #[inline]
    fn first_of_last(&self, count: usize) -> c_int {
        let below = self.0.top - to_int(count);
        assert!(self.0.base <= below);
        below + 1
    }

    /// Asserts that the slot has a table, with at least `operands` values above it.
    #[inline(always)]
    fn assert_table_below(&self, Slot(index): Slot, operands: c_int) {
        assert!(self.0.base < index && index <= self.0.top - operands);
        // SAFETY: the index is valid.
        let kind = unsafe { ffi::lua_type(self.0.state, index) };
        assert!(kind == ffi::LUA_TTABLE);
    }
}

/// Converts a size or a position. Luau refuses tables long before the result saturates.
#[inline(always)]
fn to_int(number: usize) -> c_int {
    c_int::try_from(number).unwrap_or(c_int::MAX)
}

/// A value that stays on the stack during `'s`.
#[derive(Clone, Copy)]
pub(crate) enum Item<'s> {
    Nil,
    /// `json.null`.
    Null,
    Boolean(bool),
    /// An `integer`, or a whole number up to 2^53, other than negative zero.
    Integer(i64),
    /// A whole number beyond 2^53 that fits, and is no `integer`.
    LargeNumber(i64),
    Number(f64),
    String(&'s [u8]),
    Table(TableRef<'s>),
    /// The name of any other type.
    Other(&'static str),
}

/// A table that stays on the stack during `'s`.
#[derive(Clone, Copy)]
pub(crate) struct TableRef<'s> {
    index: c_int,
    /// The pointer keeps it from being `Send`.
    scope: PhantomData<&'s *const ()>,
}

/// A place in the iteration over a table. The default is the beginning.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor(c_int);

/// An entry of a table.
pub(crate) struct Entry<'s> {
    pub(crate) key: Item<'s>,
    pub(crate) value: Item<'s>,
    /// Where to look for the next entry.
    pub(crate) next: Cursor,
}

/// Reads tables, ignoring their metamethods. All that it returns stays on the stack during `'s`, so
/// the turns of a long loop need a [`scope`](Self::scope). Reading never runs the garbage
/// collector.
pub(crate) struct Reader<'s, 'l>(&'s mut Stack<'l>);

impl<'s, 'l> Reader<'s, 'l> {
    /// Runs `work`, and pops what it has read.
    #[inline]
    pub(crate) fn scope<T>(&mut self, work: impl FnOnce(&mut Reader<'_, 'l>) -> T) -> T {
        let top = self.0.top;
        let outcome = work(&mut Reader(self.0));
        self.0.truncate(top);
        outcome
    }

    /// Returns a table's address, like [`Table::to_pointer`].
    #[inline]
    pub(crate) fn address(&self, table: TableRef<'_>) -> usize {
        // SAFETY: the table is on this stack.
        unsafe { ffi::lua_topointer(self.0.state, table.index) }.addr()
    }

    /// Returns the address of a table's metatable; 0 if it has none.
    #[inline]
    pub(crate) fn metatable_address(&self, table: TableRef<'_>) -> usize {
        // SAFETY: the table is on this stack.
        unsafe { ffi::lua_getmetatablepointer(self.0.state, table.index) }.addr()
    }

    /// Returns the number of slots that an iteration passes, including the empty ones.
    #[inline]
    pub(crate) fn capacity(&self, table: TableRef<'_>) -> usize {
        // SAFETY: the table is on this stack.
        unsafe { cirrus_tableslots(self.0.state, table.index) }
    }

    /// Returns what `rawlen` would.
    #[inline]
    pub(crate) fn length(&self, table: TableRef<'_>) -> usize {
        // SAFETY: the table is on this stack.
        unsafe { ffi::lua_objlen(self.0.state, table.index) }
    }

    /// Returns the element at a position, counted from 1.
    #[inline]
    pub(crate) fn element(&mut self, table: TableRef<'_>, position: usize) -> Item<'s> {
        let Slot(index) = self.0.push_with(|state| {
            // SAFETY: the table is on this stack, and there is room.
            unsafe { ffi::lua_rawgeti_(state, table.index, to_int(position)) };
        });
        self.item(index)
    }

    /// Returns the first entry at or after the cursor, in the order of `pairs`.
    #[inline(always)]
    pub(crate) fn entry(&mut self, table: TableRef<'_>, cursor: Cursor) -> Option<Entry<'s>> {
        self.0.reserve();
        // SAFETY: the table is on this stack, and there is room. No cursor is negative, and Luau
        // compares it with the table's size.
        let next = unsafe { ffi::lua_rawiter(self.0.state, table.index, cursor.0) };
        if next < 0 {
            return None;
        }

        self.0.top += 2;
        Some(Entry {
            key: self.item(self.0.top - 1),
            value: self.item(self.0.top),
            next: Cursor(next),
        })
    }

    #[inline]
    fn root(&mut self, value: &Value) -> mlua::Result<Item<'s>> {
        match value {
            // mlua would push this as a double.
            Value::Integer(integer) => Ok(Item::Integer(*integer)),
            // mlua would need a call to push this.
            Value::Error(_) => Ok(Item::Other(type_name(value))),
            _ => {
                let Slot(index) = self.0.push_handle(value)?;
                Ok(self.item(index))
            }
        }
    }

    /// Returns a value that this reader has pushed, or an argument of the running function.
    #[inline(always)]
    fn item(&self, index: c_int) -> Item<'s> {
        let state = self.0.state;
        // SAFETY: the index is valid, and each value is read as its own type. A string neither
        // changes nor moves, and its slot keeps it alive until `'s` ends.
        unsafe {
            match ffi::lua_type(state, index) {
                ffi::LUA_TSTRING => {
                    let mut length = 0;
                    let bytes = ffi::lua_tolstring(state, index, &raw mut length);
                    Item::String(slice::from_raw_parts(bytes.cast(), length))
                }
                ffi::LUA_TNUMBER => number_item(ffi::lua_tonumber(state, index)),
                ffi::LUA_TINTEGER => {
                    Item::Integer(ffi::lua_tointeger64(state, index, ptr::null_mut()))
                }
                ffi::LUA_TBOOLEAN => Item::Boolean(ffi::lua_toboolean(state, index) != 0),
                ffi::LUA_TTABLE => Item::Table(TableRef {
                    index,
                    scope: PhantomData,
                }),
                ffi::LUA_TNIL => Item::Nil,
                ffi::LUA_TLIGHTUSERDATA if ffi::lua_tolightuserdata(state, index).is_null() => {
                    Item::Null
                }
                ffi::LUA_TFUNCTION => Item::Other("function"),
                ffi::LUA_TTHREAD => Item::Other("thread"),
                ffi::LUA_TBUFFER => Item::Other("buffer"),
                ffi::LUA_TVECTOR => Item::Other("vector"),
                _ => Item::Other("userdata"),
            }
        }
    }
}

/// Tells whole numbers from others, as mlua does.
#[inline(always)]
fn number_item(number: f64) -> Item<'static> {
    // The cast saturates, so 2^63 would seem to fit.
    let integer = number as i64;
    if (integer as f64).to_bits() != number.to_bits() || integer == i64::MAX {
        Item::Number(number)
    } else if integer.unsigned_abs() <= EXACT_INTEGER_MAX.unsigned_abs() {
        Item::Integer(integer)
    } else {
        Item::LargeNumber(integer)
    }
}

#[cfg(test)]
mod tests;
