//! Evaluates commands: reads a shard's state, and returns the changes.
//!
//! This crate owns the key-value commands, expiry, conditions, the sessions that make a request
//! with an id take effect exactly once, and the [`Transaction`] through which all commands (and
//! procedures) read and change a shard. A command is *evaluated* once, on the shard's leader, and
//! produces *effects*. Replicas only apply the effects, and never evaluate the command again.
//!
//! ```text
//!   command ──► validate ──► mailbox ──► sessions::admit ──► evaluate ──► sessions::remember ──► finish
//!               (no state)               └───────────── one Transaction ──────────────────┘       │
//!                                                                              effects + new head
//!   reads of a Transaction:  its own writes  ⊕  Overlay (in-flight effects)  ⊕  View (applied
//!   state)
//! ```
//!
//! Invariants:
//! - The crate is pure: no clock, no randomness, no async, and no I/O except reads through
//!   [`View`]. The time and a request's seed are parameters, and a shard's clock never goes
//!   backwards ([`ShardHead::advance_to`]).
//! - A command that fails leaves its transaction as it found it.
//! - An expired value is treated as missing everywhere: in reads, conditions, comparisons and
//!   increments.
//! - `TABLE_EXPIRY` has exactly one key for each value with an expiry, and
//!   [`ShardHead::expiring_values`] counts them. If the count is 0, an unconditional put reads
//!   nothing, unless the shard has [`collections`] with pages. After a [`split`], the first part
//!   only holds for the shard's own slots, and the count may be too high.
//! - Every written value gets the shard's next revision as its version, so no two writes to a key
//!   have the same version. That also holds for writes that a restore or a recovery has lost
//!   ([`revisions`]), and for those of other shards' [`transactions`].
//! - A request with an id takes effect at most once while the client's session is kept
//!   ([`sessions`]).
//! - Each scheduled call runs at most once ([`schedules`]).
//! - The effects from [`Transaction::finish`] do not store the head, which is the shard's clock and
//!   counters. The proposer adds [`ShardHead::effect`] once to each proposal. It may do the same
//!   for the sessions ([`sessions::OpenSessions`]).
//!
//! What the rest of a node must know about a command, a query or a table is written down once: see
//! [`describe`], [`describe_query`] and [`tables`].
//!
//! Read in this order: [`View`], [`Overlay`], [`Transaction`], [`evaluate`], [`sessions`], and then
//! the reads that do not go through the executor, [`get`] and [`shard_scan`]. Tests, here and in
//! other crates, run their transactions on a [`MemoryShard`].
//!
//! Next, read the shard executor in `cirrus-replication`, which proposes the effects.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod archiving;
pub mod backfill_marks;
pub mod collections;
mod commands;
pub mod erasures;
mod evaluate;
pub mod key_counts;
mod key_range;
mod key_scope;
mod number;
pub mod page_sets;
mod queries;
mod reads;
pub mod restoring;
pub mod schedules;
pub mod sessions;
pub mod split;
pub mod staged_changes;
pub mod stash;
mod state;
mod sweep;
pub mod tables;
pub mod timers;
pub mod transactions;
pub mod users;
mod validate;

pub use commands::batch::{RunSql, evaluate_batch, has_sql};
pub use commands::delete_range::delete_range;
pub use commands::description::{
    Cost, Description, Dispatch, MayRead, Properties, QuotaRule, Require, Right, Shards, Space,
};
pub use commands::record::record_of;
pub use commands::scope::Scope;
pub use commands::sql::{named_database, statements};
pub use commands::transact::may_write;
pub use commands::{databases, describe, keys, slots_of_command};
pub use evaluate::{evaluate, try_evaluate};
pub use key_range::{KeyRange, check_bound, common_prefix};
pub use key_scope::{AnyKey, KeyScope};
pub use number::parse_integer;
pub use queries::{QueryDescription, Source, describe_query, footprint_of_query, slots_of_query};
pub use reads::{filter_page, get, shard_scan};
pub use state::bounds::check_key;
pub use state::deferral::{Deferral, Preparation, StartOffload, WaitLimit, Work};
pub use state::expiry::ExpiryCheck;
pub use state::head::{Guard, Moment, ShardHead};
pub use state::memory::MemoryView;
pub use state::memory_shard::MemoryShard;
pub use state::overlay::{Overlaid, Overlay};
pub use state::scheduling::Scheduling;
pub use state::transaction::{Savepoint, Transaction};
pub use state::value::Value;
pub use state::view::{View, ViewError, Visit};
pub use state::{effect, revisions};
pub use validate::validate;
