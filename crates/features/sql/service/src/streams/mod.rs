//! The requests that are answered by a stream, or arrive as one.

pub(crate) mod databases;
pub(crate) mod fleet;
pub(crate) mod import;
pub(crate) mod migration;
mod shape_sample;
