//! Tests what commands do to a shard in memory.
#![allow(clippy::unwrap_used)]

mod commands;
mod import_marks;
mod leftovers;
mod model;
mod reads;
mod restored_timers;
mod schedules;
mod sessions;
mod shard;
mod tenants;
mod timer_laws;
mod timer_names;
mod timers;
mod transactions;
mod users;
mod validation;
