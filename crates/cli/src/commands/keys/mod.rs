//! The commands for keys and ranges of keys.

pub(super) mod delete;
mod delete_range;
pub(super) mod expiry;
pub(super) mod get;
pub(super) mod increment;
pub(super) mod put;
pub(super) mod scan;
pub(super) mod users;
