//! The commands for single keys, and `cirrus scan`.

pub(super) mod delete;
pub(super) mod get;
pub(super) mod increment;
pub(super) mod put;
pub(super) mod scan;
