//! The catalog: cluster-wide data in shard 0's TABLE_CATALOG, and access to this node's replica of it.
//!
//! | entries | file |
//! | --- | --- |
//! | the cluster, its nodes | `cluster` |
//! | where the replicas should be, the settings | `layout` |
//! | where backups go | `backups` |
//! | past events | `events` |
//! | libraries and their versions | `libraries`, `library_changes` |
//! | schedules | `schedules` |
//! | schemas of databases, SPHiveDB's settings | `schemas` |
//! | roles, secrets, erasures | `security` |
//!
//! `view` waits until this node's replica is new enough; `library_cache` and `schema_cache` keep recently read entries.

mod backups;
mod cluster;
mod events;
mod layout;
pub(crate) mod libraries;
mod library_cache;
pub(crate) mod library_changes;
mod reads;
pub(crate) mod rollouts;
pub(crate) mod schedules;
mod schema_cache;
pub(crate) mod schemas;
mod security;
mod terms;
mod view;

pub use self::backups::backups;
pub(crate) use self::backups::change_backups;
pub use self::cluster::{KnownNode, cluster, nodes};
pub(crate) use self::cluster::{check_level_has_timers, create_cluster, register_node};
pub use self::events::events;
pub(crate) use self::layout::change_layout;
pub use self::layout::layout;
pub(crate) use self::reads::Committed;
pub use self::rollouts::running_rollouts;
pub use self::schedules::schedules;
pub use self::schemas::{is_unchanged, offers_dbfile};
pub(crate) use self::security::replace_record;
pub use self::security::{Record, record};
pub(crate) use self::terms::{Called, Terms};
pub(crate) use self::view::{CATALOG_WAIT, CatalogHandle, Found};
pub use cirrus_proto::CATALOG_SHARD;
