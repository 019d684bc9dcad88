//! The Rust client of Cirrus: the first stop on a request's path.
//!
//! [`Client`] has the everyday API: keys, transactions, scans, watches, procedures and SQL.
//! docs/clients/rust.md is its guide. [`Client::admin`] manages the cluster, and [`Client::raw`]
//! sends the protocol's own messages.
//!
//! This crate chooses the node for each request, keeps the connections to the nodes, decides
//! whether to send a failed request again, and creates the request ids that make that safe. It
//! depends only on the public protocol (`cirrus_proto::v1`), not on the server's crates.
//!
//! ```text
//! Client::put ─► request id ─► Router: key → shard → leader's node ─► Connection (HTTP/2) ─► node
//!      ▲                                   ▲                                             │
//!      └── policy: send again, or give up ─┴── hints, Cluster.Status ◄───────────────────┘
//! ```
//!
//! Invariants:
//! - A mutating request without a request id is sent only once, unless its failure proves that
//!   nothing happened. If it is unknown whether it took effect, [`ClientError::outcome_unknown`]
//!   says so.
//! - A request that is sent again keeps its request id and its contents. There is one exception: if
//!   a shard refuses the time in the id, and no attempt can have taken effect, the request gets a
//!   new id. Therefore this machine's clock may be wrong.
//! - `acknowledged_below`, which lets shards forget old replies, never passes a request that is
//!   still waiting for its reply.
//! - No lock is held while waiting for the network, except the one that lets a single caller dial a
//!   node.
//! - Every request with a single answer ends within the caller's timeout. The methods that return
//!   or read a stream document what the timeout means for them.
//!
//! Modules: the files next to this one turn Rust's types into messages. `raw` contains the loop
//! that retries them. In `transport`, `policy` decides whether and where to retry, `router` chooses
//! nodes, `request_ids` makes writes take effect exactly once, `connection` talks to a node, and
//! `pipelining` lets concurrent requests share a stream.
//! The examples in the doc comments are run against a node by the test
//! `the_rust_client_serves_programs`.
//!
//! Next stop on a request's path: `cirrus-grpc` receives it.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod admin;
mod batch;
mod call;
mod client;
mod config;
mod conversion;
mod credentials;
mod delete_range;
mod entry;
mod error;
mod keys;
mod live;
mod lua_value;
mod options;
mod params;
mod range;
pub mod raw;
mod scan;
pub mod sql;
mod transaction;
mod transport;
mod users;
mod watch;

pub use batch::{Batch, BatchResult};
pub use bytes::Bytes;
pub use call::{Call, CallOptions};
pub use cirrus_proto::{Advice, Failure, Reason, json, v1};
pub use client::Client;
pub use config::ClientConfig;
pub use credentials::{Authorization, Credentials};
pub use delete_range::DeleteRange;
pub use entry::Entry;
pub use error::{ClientError, Result};
pub use live::Live;
pub use lua_value::LuaValue;
pub use options::{Condition, Consistency, PutOptions};
pub use params::Params;
pub use scan::{Page, Scan};
pub use transaction::{Compare, Operation, OperationResult, Transaction, TransactionOutcome};
pub use users::DeletedUser;
pub use watch::{Event, Watch};
