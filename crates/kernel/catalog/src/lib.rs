//! The catalog: cluster-wide data in shard 0's TABLE_CATALOG, and access to this node's replica of
//! it.
//!
//! | entries | file |
//! | --- | --- |
//! | the cluster, its nodes | `cluster` |
//! | where the replicas should be, the settings | `layout` |
//! | where backups go | `backups` |
//! | past events | `events` |
//! | libraries and their versions | `libraries`, `library_changes`, `library_modules` |
//! | projects, their releases and shadows | `releases` |
//! | schedules | `schedules` |
//! | the jobs that restore users | `user_restores` |
//! | the jobs that call a procedure for each user | `backfills` |
//! | schemas of databases, SPHiveDB's settings | `schemas` |
//! | roles, secrets, erasures | `security` |
//!
//! `evaluator` passes each command and query to one of these files.
//!
//! `view` waits until this node's replica is new enough, and `known_versions` notices if it is not.
//! Requests read one `snapshot` of it. SQL attaches through `schema_engine`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod backfills;
mod backups;
mod cluster;
pub mod erasure_times;
mod evaluator;
mod events;
mod known_versions;
mod layout;
pub mod libraries;
pub mod library_changes;
pub mod library_modules;
mod reads;
pub mod releases;
pub mod rollouts;
mod runnable;
pub mod schedules;
mod schema_engine;
pub mod schemas;
mod security;
mod snapshot;
mod terms;
pub mod user_restores;
mod view;

pub use backups::backups;
pub use cirrus_proto::CATALOG_SHARD;
pub use cluster::{KnownNode, cluster, nodes};
pub use evaluator::CatalogEvaluator;
pub use events::events;
pub use known_versions::{KnownSchemaVersions, VersionsByDbname};
pub use layout::layout;
pub use reads::{Committed, Reads, decode};
pub use rollouts::running_rollouts;
pub use runnable::{Found, Runnable};
pub use schedules::schedules;
pub use schema_engine::{CompiledSchema, SchemaEngine, WithoutSql};
pub use schemas::offers_dbfile;
pub use security::{Record, access, record};
pub use snapshot::CatalogSnapshot;
pub use terms::{Called, Terms};
pub use view::{ANY_INDEX, CATALOG_WAIT, CatalogHandle};
