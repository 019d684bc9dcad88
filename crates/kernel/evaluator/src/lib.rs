//! Evaluates a shard's commands and queries: keys, procedures and schedules.
//!
//! This crate owns the evaluator that every shard's executor calls (`evaluator`), procedure calls
//! (`calls`) and their admission (`governor`), and reads of a replica (`reads`). It also decides
//! whether a caller may run a request (`rights`), and when (`quotas`). The catalog's commands are
//! in `cirrus-catalog`, and all others belong to a [`Feature`] or a [`StatelessFeature`]. The rest
//! of the node uses [`Evaluators`]. This crate knows nothing about other nodes or who leads.
//!
//! Invariants:
//! - A request whose id was already answered gets the same answer again, even if the governor would
//!   now refuse the call.
//! - No request is decided by older rights than its shard's log requires.
//! - No call uses an older catalog than its shard's log requires, or parts of two releases.
//! - Writes count towards a quota only after all checks have passed.
//!
//! On a request's path, the executor of `cirrus-replication` calls this crate. The next stops are
//! `cirrus-kv` and `cirrus-lua`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod call_metrics;
mod caller_scope;
mod calls;
mod context;
mod erasures;
mod evaluator;
mod evaluators;
mod features;
mod governor;
pub mod hot_names;
mod pool;
mod procedure_settings;
mod quotas;
mod reads;
mod rights;
mod staging;
#[cfg(test)]
mod tests;
mod token_bucket;

pub use caller_scope::CallerScope;
pub use calls::read_recorder::READ_USERS_MAX;
pub use calls::test_roles::test_roles;
pub use calls::{CallId, CallRunner, Callee, ErrorGroups, Origin, last_of, not_read_only};
pub use cirrus_lua::lua_heap_bytes;
pub use context::{EvaluatorSettings, NodeContext};
pub use erasures::Erasures;
pub use evaluator::{ShardEvaluator, evaluated, failure_reply};
pub use evaluators::Evaluators;
pub use features::{
    Answer, AttachedDatabases, Attachments, CallObserver, DatabaseEngine, Feature, ShardFeature,
    StatelessFeature,
};
pub use pool::ReadPool;
pub use procedure_settings::ProcedureSettings;
pub use quotas::{Claim, Growth, Running, Shares, StoredBytes, Turn, growth_since};
pub use reads::{
    CommandRead, KillOnDrop, ReadOutcome, ReadRun, SnapshotRead, await_consistency, check_rights,
};
pub use rights::{Rights, RightsSettings};
pub use staging::{pause_after_part, without_effect};
pub use token_bucket::TokenBucket;
