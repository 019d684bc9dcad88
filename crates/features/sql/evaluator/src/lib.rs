//! Attaches users' SQLite databases to a node's shards.
//!
//! | module | what it does |
//! | --- | --- |
//! | `feature`, `shard` | implement the traits of `cirrus-evaluator`, for a node and for a shard |
//! | `context` | holds what all of these modules share |
//! | `databases` | runs commands and procedures' statements in the executor, and checks schemas |
//! | `yielding` | moves slow statements to another thread |
//! | `transactions` | runs clients' connections and large changes on private copies |
//! | `reads` | answers queries on any replica |
//!
//! `cirrus-sql` runs the statements themselves, and knows neither shards nor the catalog.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a connection's request contains those of all its steps. Such deeply nested types
// come close to the default limit.
#![recursion_limit = "256"]

mod context;
mod databases;
mod feature;
mod reads;
mod shard;
mod transactions;
mod yielding;

pub use databases::{
    SchemaChange, SchemaCorrection, SchemasByDbname, SqliteSchemas, database_id, database_message,
    databases_for_shadow, databases_in_memory, result_sets, results, schema_of, statements,
};
pub use feature::SqlFeature;
pub use reads::{check_user, export_database};
pub use transactions::only_refuses_one_shot;
