//! How another crate adds functions to the sandbox.

use std::any::Any;
use std::ops::RangeInclusive;

use mlua::{Lua, Table};

use super::Operation;

/// Functions that scripts can call in addition to those of this crate.
pub struct Extension {
    /// The functions that are written in Rust.
    pub operations: &'static [&'static [Operation]],
    /// The global functions that `install` defines and that check how many arguments they get, with
    /// the numbers that they accept.
    pub scripted: &'static [(&'static str, RangeInclusive<usize>)],
    /// Defines further globals in a new virtual machine. Gets the shared globals, and a table with
    /// the internal operations.
    pub install: fn(&Lua, &Table, Table) -> mlua::Result<()>,
    /// Creates the state for one runtime.
    pub new_state: fn() -> Box<dyn ExtensionState>,
}

/// What an extension keeps in the memory of a runtime. Its operations reach it with
/// [`Access::state`](super::Access::state).
pub trait ExtensionState: Any + Send {
    /// Notes that the running call changes a key, by whichever function.
    fn note_write(&mut self, key: &[u8]);

    /// Drops whatever belongs to the call that has ended.
    fn end_call(&mut self);
}
