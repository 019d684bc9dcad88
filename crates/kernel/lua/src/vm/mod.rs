//! The Luau virtual machine: its sandbox, and its limits on time and memory.

pub(crate) mod budget;
mod gate;
pub(crate) mod heap;
pub(crate) mod inputs;
mod interrupt;
pub(crate) mod machine;
mod raised;
pub(crate) mod requirable;
pub(crate) mod value_stack;
