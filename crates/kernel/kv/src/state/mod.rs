//! A shard's state, and the transaction through which a command reads and changes it.

pub(crate) mod bounds;
pub(crate) mod deferral;
pub mod effect;
mod emptied_ranges;
pub(crate) mod encoding;
pub(crate) mod expiry;
pub(crate) mod head;
pub(crate) mod isolated;
pub(crate) mod memory;
pub(crate) mod memory_shard;
pub(crate) mod overlay;
pub(crate) mod per_table;
pub mod revisions;
pub(crate) mod scheduling;
pub(crate) mod transaction;
pub(crate) mod value;
pub(crate) mod view;
mod write_set;
