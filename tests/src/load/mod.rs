//! Clients that put a load on a cluster, and the checks of what they saw.

pub mod bank;
pub mod checker;
pub mod history;
pub mod pinned_clients;
pub mod post;
pub mod steady_load;
pub mod workload;
pub mod writers;
