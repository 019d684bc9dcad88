//! Tests databases on a shard's state in memory.

#![allow(clippy::unwrap_used)]

mod basics;
mod bounded;
mod connections;
mod copies;
mod deltas;
mod functions;
mod generated;
mod hostile;
mod json_rpc;
mod kept_connections;
mod limits;
mod migration_folders;
mod migrations;
mod model;
mod one_shots;
mod parts;
mod prepared;
mod quotes;
mod rebuilds;
mod schemas;
mod search_indexes;
mod seed_rows;
mod shard;
mod shared_connections;
mod streams;
mod versioned;
mod whole;
mod withdrawals;
