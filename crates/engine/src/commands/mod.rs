//! The commands.

pub(crate) mod batch;
pub(crate) mod record;
pub(crate) mod scope;
pub(crate) mod single_key;
pub(crate) mod transact;
