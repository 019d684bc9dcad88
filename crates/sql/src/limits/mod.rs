//! Limits and counts the processor time and the memory of a request.

pub(crate) mod budget;
pub(crate) mod memory;
pub(crate) mod spent;
