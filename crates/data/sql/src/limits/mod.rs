//! Limits and counts the processor time, the memory and the stack of a request.

pub(crate) mod budget;
pub(crate) mod depth;
pub(crate) mod memory;
pub(crate) mod spent;
