//! Snapshots: how they are taken and sent to followers, and how much of the log they replace.

pub(crate) mod budget;
pub(crate) mod followers;
pub(crate) mod quiet;
pub(crate) mod retention;
pub(crate) mod source;
pub(crate) mod transfer;
pub(crate) mod window;
