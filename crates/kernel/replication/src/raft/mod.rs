//! What openraft needs from us: its types, and its traits for the log, the state machine and the
//! network.
//!
//! The other files contain what these traits share with the rest of a replica, such as the applied
//! index and the lease.

pub(crate) mod append_window;
pub(crate) mod applied_index;
pub(crate) mod completions;
pub(crate) mod convert;
pub(crate) mod election_pace;
pub(crate) mod elections;
pub(crate) mod group;
mod head_start;
pub(crate) mod lease;
pub(crate) mod log;
pub(crate) mod network;
pub(crate) mod positions;
pub(crate) mod quorum;
pub(crate) mod replica_ids;
pub(crate) mod splits;
pub(crate) mod state_hash;
pub(crate) mod state_machine;
#[cfg(test)]
mod storage_suite;
pub(crate) mod types;
