//! Evaluates everything that a shard runs: commands and queries, procedures, SQL, and the catalog's
//! own commands.
//!
//! This crate owns the evaluator that every shard's executor calls (`evaluator`), procedure calls
//! (`calls`) and their admission (`governor`), databases (`databases`) and private copies of them
//! (`sql_transactions`), and reads of a replica (`reads`). The catalog's entries are in
//! `cirrus-catalog`. This crate also decides whether a caller may run a request (`rights`), and
//! when (`quotas`). The rest of the node uses [`Evaluators`]. This crate knows nothing about other
//! nodes or who leads.
//!
//! Invariants:
//! - A request whose id was already answered gets the same answer again, even if the governor would
//!   now refuse the call.
//! - No request is decided by older rights than its shard's log requires.
//! - No call uses an older catalog than its shard's log requires, or parts of two releases.
//!
//! On a request's path, the executor of `cirrus-replication` calls this crate. The next stops are
//! `cirrus-kv`, `cirrus-lua` and `cirrus-sql`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a connection's request contains those of all its steps. Such deeply nested types
// come close to the default limit.
#![recursion_limit = "256"]

mod call_metrics;
mod caller_scope;
mod calls;
pub mod databases;
mod erasures;
mod evaluator;
mod evaluators;
mod governor;
mod hot_names;
mod page_sweep;
mod pool;
mod procedure_settings;
mod quotas;
mod reads;
mod redis;
mod rights;
mod sql_transactions;
mod staging;
mod token_bucket;

pub use calls::read_recorder::READ_USERS_MAX;
pub use calls::test_roles::test_roles;
pub use calls::{CallId, ErrorGroups, ShadowTally, Shadows, last_of};
pub use cirrus_lua::lua_heap_bytes;
pub use erasures::Erasures;
pub use evaluators::{EvaluatorSettings, Evaluators};
pub use page_sweep::sweep_pages;
pub use procedure_settings::ProcedureSettings;
pub use quotas::{Claim, Running, Shares, StoredBytes, Turn};
pub use reads::{KillOnDrop, ReadOutcome, ReadRun, SnapshotRead};
pub use reads::{await_consistency, check_user, export_database};
pub use redis::{LargeUnits, ReplyReader};
pub use rights::{Rights, RightsSettings};
pub use sql_transactions::{SqlConnections, only_refuses_one_shot};
