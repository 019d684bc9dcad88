//! SQLite databases whose pages are stored as key-value pairs. Every user can have a tiny database, which is replicated together with the
//! user's keys.
//!
//! This crate owns everything about SQLite: its setup, the file system that it sees, the actions and resources that statements are allowed,
//! the cache of open databases, and the format in which they are stored (`keys.rs`, `page.rs`). It also owns the schemas for all databases
//! of a dbname ([`Schema`]), and the part of SPHiveDB's protocol that needs no I/O ([`json_rpc`], [`SphivedbConfig`]). It accesses a shard
//! through a [`Transaction`](cirrus_engine::Transaction) or a [`View`](cirrus_engine::View), and does not depend on Raft or gRPC.
//!
//! ```text
//! Request ─► entry in TABLE_SQL ─► connection, kept or opened             databases.rs, cache.rs, connection.rs
//!   the request is lent to SQLite's callbacks:                            running.rs
//!     pages, current time │ may it go on? │ may it do this?               vfs.rs, file.rs │ budget.rs │ gate.rs
//!   PRAGMA foreign_keys, schema upgrade, BEGIN, statements, COMMIT        session.rs, schema/
//! ─► pages that differ, and the entry ─► Transaction                      stored.rs
//! ```
//!
//! Invariants:
//! - A request's statements run as one SQLite transaction. The request's effects are the pages that differ from the stored ones, and the
//!   database's entry, which records its size and versions. A failed request writes nothing.
//! - A connection is only used if the stored database has the same generation as the connection's pages. Every change to a page creates a
//!   new random generation. After an abandoned transaction, a lost proposal, another leader's writes or an import, the stored database
//!   therefore has a generation that no connection has. After a failed request, the connection is only kept if SQLite has undone everything
//!   in memory, including a schema upgrade before the request.
//! - SQLite sees only one file, that of the running request. Journals, sorters and temporary tables stay in memory, and no file on the
//!   machine is opened.
//! - Every request ends: CPU time, memory, results, values and the size of the database are limited, and another thread can end it with a
//!   kill flag. Built-in functions cannot be interrupted, but take at most linear time.
//! - A request leaves nothing on its connection for the next one: no temporary tables, foreign key setting or last row id.
//! - No statement, file or body can make this crate panic. If the code around SQLite panicked all the same, only the request would fail,
//!   and its connection would be closed.
//!
//! SQL's current time comes from the caller (`Transaction::now_ms`). `random()` is allowed, since only the leader evaluates requests.
//!
//! Read in this order: [`DatabaseId`], `keys.rs`, [`Databases::execute`], `session.rs`, [`Schema`]. For users: docs/sql.md.
//!
//! Next stop on a request's path: the executor proposes the transaction's effects to Raft (`cirrus-replication`).

mod budget;
mod cache;
mod changes;
mod comparison;
mod connection;
mod conversion;
mod databases;
mod file;
mod functions;
mod gate;
mod id;
pub mod json_rpc;
mod keys;
mod library;
mod listing;
mod memory;
mod page;
mod page_sets;
mod percentile;
mod removal;
mod running;
mod schema;
mod session;
mod spent;
mod sphivedb_config;
mod statement;
mod statistics;
mod stored;
mod transfer;
mod trouble;
mod vfs;

pub use changes::{Change, changed_databases};
pub use databases::{Databases, Executed, Request};
pub use id::DatabaseId;
pub use keys::{database_of_entry, database_of_page, page_key, page_prefix, prefixes_of, slot_of_key};
pub use library::initialize;
pub use listing::{DatabaseInfo, Description, ListFilter, ListPage, SchemaObject, UpgradeFailure, list};
pub use page::fuzz_page;
pub use page_sets::{has_contents_of, is_live, sweep_page_sets};
pub use removal::Removal;
pub use schema::{Migration, Schema};
pub use spent::Spent;
pub use sphivedb_config::SphivedbConfig;
pub use statement::{Cell, Column, Parameters, Part, ResultSet, Statement, TakeParts};
pub use statistics::Statistics;
pub use stored::{Stored, decode_entry};
pub use transfer::{GENERATION, IDLE_MS, Import, ImportPart, export, page_bytes};
