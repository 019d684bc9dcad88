//! Tests what the crate promises to its callers: the results of its calls, and recovery after power
//! cuts.
#![allow(clippy::unwrap_used)]

mod fixture;
mod hung_disk;
mod log_contract;
mod log_damage;
mod log_format;
mod log_power_cut;
mod log_process;
mod log_segments;
mod replica_power_cut;
mod state_contract;
mod state_damage;
mod state_deletions;
mod state_leftovers;
mod state_power_cut;
mod state_stores;
mod state_write_amplification;
