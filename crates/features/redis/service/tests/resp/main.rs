//! Real connections and real commands, on one shard in memory.
#![allow(clippy::unwrap_used)]

mod answers;
mod blocked;
mod client;
mod connections;
mod differential;
mod large;
mod limits;
mod memory;
mod nodes;
mod quorum;
mod refusals;
mod scripts;
mod stopping;
