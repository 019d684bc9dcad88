//! A node's service for SQL: the requests about databases, schemas and their rollouts.
//!
//! | module | what it does |
//! | --- | --- |
//! | `operations`, `dialects` | the operations of `cirrus.v1`, libSQL and SPHiveDB |
//! | `streams` | exports, imports, streamed results, and queries over all users |
//! | `databases` | imports, removes and lists databases, in several steps or shards |
//! | `schemas`, `rollouts` | store a schema's version, and take it to all its databases |
//! | `open_transactions` | lets a stopping node finish the transactions that use it |
//!
//! Next stop on a request's path: the shard's executor, which calls `cirrus-sql-evaluator`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a request contains those of the gateway.
#![recursion_limit = "256"]

mod databases;
mod dialects;
mod open_transactions;
mod operations;
mod request_ids;
mod rollouts;
mod schemas;
mod service;
mod slow_log;
mod streams;
mod trace;

pub use dialects::{LibsqlBatch, LibsqlStatement, SphivedbCall};
pub use open_transactions::{SqlAdmission, SqlTransactions};
pub use rollouts::Rollouts;
pub use schemas::Schemas;
pub use service::SqlService;
pub use slow_log::describe_slow_request;
