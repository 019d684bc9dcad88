//! The node's background work: joins or creates a cluster, and maintains the shards that the node leads.

pub(crate) mod attempts;
pub(crate) mod bootstrap;
mod founding;
mod hand_overs;
pub(crate) mod identity;
pub(crate) mod layout;
pub(crate) mod leftovers;
pub(crate) mod new_replicas;
pub(crate) mod placement;
pub(crate) mod planner;
pub(crate) mod registration;
pub(crate) mod removal;
pub(crate) mod schedule_metrics;
pub(crate) mod schedule_runner;
pub(crate) mod split_reasons;
pub(crate) mod state_metrics;
pub(crate) mod sweep;
pub(crate) mod trends;
