//! Limits and counts the processor time, the memory and the stack of a request, and the size of
//! its database.

pub(crate) mod budget;
pub(crate) mod depth;
pub(crate) mod encoded;
pub(crate) mod memory;
pub(crate) mod size;
pub(crate) mod spent;
mod watch;
