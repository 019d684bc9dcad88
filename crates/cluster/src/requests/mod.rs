//! Requests that need more than one command or query, because they involve the catalog and all shards, several shards, or all nodes.

mod database_list;
mod databases;
mod layout_changes;
mod libraries;
mod logs;
mod nodes;
mod reconciliation;
mod recovery;
mod running_calls;
mod schedules;
mod schemas;
mod settings;
mod status;
mod verify;
mod warnings;

use cirrus_proto::Failure;

pub use self::schemas::MigrationProgress;

/// Creates the failure that reports a shard's unexpected answer.
fn unexpected(answer: impl std::fmt::Debug) -> Failure {
    Failure::internal(format!("a shard answered with {answer:?}"))
}
