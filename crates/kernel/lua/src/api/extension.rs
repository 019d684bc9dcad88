//! How another crate adds functions to the sandbox.

use std::any::Any;
use std::fmt;
use std::ops::RangeInclusive;

use mlua::{Lua, Table};

use super::{Operation, registry};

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
    /// Creates the state for one runtime, if the extension has any.
    pub new_state: Option<fn() -> Box<dyn ExtensionState>>,
}

impl fmt::Debug for Extension {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Extension").finish_non_exhaustive()
    }
}

/// The extensions of a sandbox. A library must be inspected with those that its calls will have.
pub type Extensions = &'static [&'static Extension];

/// What an extension keeps in the memory of a runtime. Its operations reach it with
/// [`Access::state`](super::Access::state).
pub trait ExtensionState: Any + Send {
    /// Notes that the running call changes a key, by whichever function.
    fn note_write(&mut self, key: &[u8]);

    /// Drops whatever belongs to the call that has ended.
    fn end_call(&mut self);
}

/// The extensions of one runtime, with their states.
pub struct ActiveExtensions {
    pub(crate) list: Extensions,
    /// [All operations](registry::operations), by their positions.
    pub(super) operations: Vec<&'static Operation>,
    pub(super) states: Vec<Box<dyn ExtensionState>>,
}

impl ActiveExtensions {
    /// Creates the state of each extension that has one.
    pub fn new(list: Extensions) -> Self {
        let constructors = list.iter().filter_map(|extension| extension.new_state);
        let states = constructors.map(|new_state| new_state()).collect();
        ActiveExtensions {
            list,
            operations: registry::operations(list).collect(),
            states,
        }
    }

    /// Tells all of them that the running call changes a key.
    #[inline]
    pub fn note_write(&mut self, key: &[u8]) {
        for state in &mut self.states {
            state.note_write(key);
        }
    }

    pub(crate) fn end_call(&mut self) {
        for state in &mut self.states {
            state.end_call();
        }
    }
}
