//! The format in which databases are stored in a shard: their keys, their pages, and their entries.

pub(crate) mod changes;
pub(crate) mod delta;
pub(crate) mod page;
pub(crate) mod page_sets;
pub(crate) mod stored;

pub(crate) use cirrus_kv::tables::database_keys as keys;
