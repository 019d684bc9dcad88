//! Tests what commands do to a shard in memory.
#![allow(clippy::unwrap_used)]

mod commands;
mod leftovers;
mod model;
mod queues;
mod reads;
mod schedules;
mod sessions;
mod shard;
mod sharing;
mod tenants;
mod transactions;
mod users;
mod validation;
