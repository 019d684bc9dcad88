//! SQLite databases whose pages are stored as key-value pairs. Every user can have a tiny database,
//! which is replicated together with the user's keys.
//!
//! This crate owns everything about SQLite: its setup, the file system that it sees, the actions
//! and resources that statements are allowed, the pool of open databases, and the format in which
//! they are stored (`storage/`). It also owns the schemas for all databases of a dbname
//! ([`Schema`]), and the part of SPHiveDB's protocol that needs no I/O ([`json_rpc`],
//! [`SphivedbConfig`]). It accesses a shard through a [`Transaction`](cirrus_kv::Transaction) or a
//! [`View`](cirrus_kv::View), and does not depend on Raft or gRPC.
//!
//! ```text
//! Request ─► entry in TABLE_OBJECTS ─► connection, kept or opened             databases.rs, pool/, sqlite/connection.rs
//!   the request is lent to SQLite's callbacks:                            sqlite/running.rs
//!   pages, current time │ may it go on? │ may it do this?               sqlite/vfs.rs │ limits/ │
//!   sqlite/authorizer.rs PRAGMA foreign_keys, schema upgrade, BEGIN, statements, COMMIT
//!   sqlite/session.rs, schema/ ─► pages that differ, and the entry ─► Transaction
//!   storage/stored.rs
//! ```
//!
//! A transaction that spans requests, and a change that is too large for one log entry, run on a
//! [`PrivateCopy`] instead. A connection's transaction that arrives whole needs none
//! (`one_shot.rs`).
//!
//! Invariants:
//! - A request's statements run as one SQLite transaction. The request's effects are the pages that
//!   differ from the stored ones, and the database's entry, which records its size and versions. A
//!   failed request writes nothing.
//! - A connection's pages are only used if the stored database has their generation, and its schema
//!   only if nothing but rows has changed, or if it was parsed from the same bytes (`pool/`).
//!   Every change to a page creates a new random generation. After an abandoned transaction, a lost
//!   proposal, another leader's writes or an import, the stored database therefore has a generation
//!   that no connection has. After a failed request, the connection is only kept if SQLite has
//!   undone everything in memory, including a schema upgrade before the request.
//! - SQLite sees only one file, that of the running request. Journals, sorters and temporary tables
//!   stay in memory, and no file on the machine is opened.
//! - Every request ends: CPU time, memory, results, values and the size of the database are
//!   limited, and another thread can end it with a kill flag. It can be stopped at any instruction,
//!   and within one (`limits/memory.rs`).
//! - SQLite runs and closes on the large stack of `cirrus-guarded-stack`, of which a request may
//!   use only a small part (`limits/depth.rs`).
//! - A request sees nothing of the one before it on the same connection. A connection with
//!   temporary tables is closed, and each request resets the foreign key setting and the last row
//!   id.
//! - No statement, file or body can make this crate panic. If the code around SQLite panicked all
//!   the same, only the request would fail, and its connection would be closed.
//!
//! SQL's current time and its random numbers come from the caller (`Transaction::request_time_ms`
//! and `Transaction::next_generator`). They are allowed, since only the leader evaluates requests.
//!
//! Read in this order: [`DatabaseId`], `storage/`, [`Databases::execute`],
//! `sqlite/session.rs`, [`Schema`]. For users: docs/sql/databases.md.
//!
//! Next stop on a request's path: the executor proposes the transaction's effects to Raft
//! (`cirrus-replication`).

mod change_counts;
mod comparison;
mod copy;
mod databases;
mod execution;
mod functions;
pub mod json_rpc;
mod limits;
mod listing;
mod migration_folder;
mod one_shot;
mod pool;
mod prepared;
mod removal;
mod request;
mod schema;
mod sphivedb_config;
mod sqlite;
mod statement;
mod statistics;
mod storage;
mod summary;
pub mod text;
mod transfer;

pub use change_counts::CommandChanges;
pub use cirrus_kv::tables::DatabaseId;
pub use cirrus_kv::tables::database_keys::{
    database_of_entry, database_of_page, entry_key, prefixes_of, slot_of_key,
};
pub use comparison::Rowids;
pub use copy::{
    Described, PendingChange, PrivateCopy, StagedChange, StagedContents, TemporaryTables,
};
pub use databases::{Databases, Executed};
pub use limits::memory::allocated_bytes;
pub use limits::spent::Spent;
pub use listing::{ListFilter, ListPage, list};
pub use migration_folder::{FolderFiles, FolderRole, MigrationFolder, plain_migration};
pub use one_shot::{OneShotOutcome, allows_one_shot};
pub use pool::{ConnectionPool, IdleConnection, Opening, PoolUsage, Visibility};
pub use prepared::Prepared;
pub use removal::Removal;
pub use request::{Request, Staging};
pub use schema::failure::blame_upgrade;
pub use schema::{
    LARGE_FROM_BYTES, NewVersion, Schema, SchemaVersions, in_stored_order, next_version,
};
pub use sphivedb_config::SphivedbConfig;
pub use sqlite::quotes::DoubleQuotes;
pub use sqlite::setup::initialize;
pub use statement::{Cell, Column, Parameters, Part, ResultSet, Statement, TakeParts};
pub use statistics::Statistics;
pub use storage::changes::{Change, changed_databases};
pub use storage::delta::merge_delta;
pub use storage::page::fuzz_page;
pub use storage::page_sets::{discard_page_set, has_contents_of, is_live, sweep_page_sets};
pub use storage::stored::{Stored, decode_entry};
pub use summary::Summary;
pub use transfer::{
    ExportMark, GENERATION, IDLE_MS, Import, ImportPart, export, last_migration_of_file, page_bytes,
};
