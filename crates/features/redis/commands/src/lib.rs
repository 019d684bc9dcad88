//! Redis's commands, evaluated on a [`Transaction`](cirrus_kv::Transaction).
//!
//! ```text
//! request      ─► Runner: units, watches ─► table: the command's row ─► commands/* ─► Context: keys, rights, work ─► Transaction
//!                 a procedure's or a script's redis.call ─┘                  └─► tree: a collection's pages ─┘
//! ```
//!
//! Invariants:
//! - A command that answers with one of Redis's errors has changed nothing. After an
//!   [`Error::Failure`], the caller must roll back.
//! - Every key passes the [`Context`], which checks the rights to it.
//! - A command's work is counted, which bounds its memory. Each step also asks a [`TimeLimit`],
//!   which measures its time.
//!
//! `cirrus-lua-redis` adds scripts, and `cirrus-redis` serves connections. Replies and error texts
//! are those of Redis 7.0.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod arguments;
mod audience;
mod blocked;
mod commands;
mod context;
mod cursors;
mod error;
pub mod inspection;
pub mod large;
pub mod names;
pub mod number;
pub mod pattern;
mod ranks;
mod reply;
pub mod request;
mod runner;
mod skipper;
mod spec;
pub mod table;
mod time_limit;
mod tree;
mod unit_scripts;
mod watches;

pub use blocked::{POSTPONEMENT_MAX, Postponement, RENEWAL_PERIOD, rank_of_job};
pub use commands::scan::ScanOptions;
pub use context::Context;
pub use cursors::Cursors;
pub use error::{Error, Result, fail};
pub use reply::Reply;
pub use runner::{
    RunMode, Runner, SCRIPT_CPU_FACTOR, Scope, ScriptOwner, ScriptSupervisor, Scripts, Unsupervised,
};
pub use skipper::Skipper;
pub use spec::{Keys, Kind, Spec};
pub use time_limit::TimeLimit;
pub use tree::CollectionReader;
