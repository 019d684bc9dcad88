//! The Rust client of Cirrus: the first stop on a request's path.
//!
//! This crate chooses the node for each request, keeps the connections to the nodes, decides whether to send a failed request again, and
//! creates the request ids that make that safe. It depends only on the public protocol (`cirrus_proto::v1`), not on the server's crates.
//!
//! ```text
//! Client::put ─► request id ─► Router: key → shard → leader's node ─► Connection (HTTP/2) ─► node
//!      ▲                                   ▲                                             │
//!      └── policy: send again, or give up ─┴── hints, Cluster.Status ◄───────────────────┘
//! ```
//!
//! Invariants:
//! - A mutating request without a request id is sent only once, unless its failure proves that nothing happened. If it is unknown whether
//!   it took effect, [`ClientError::outcome_unknown`] says so.
//! - A request that is sent again keeps its request id and its contents. There is one exception: if a shard refuses the time in the id, and
//!   no attempt can have taken effect, the request gets a new id. Therefore this machine's clock may be wrong.
//! - `acknowledged_below`, which lets shards forget old replies, never passes a request that is still waiting for its reply.
//! - No lock is held while waiting for the network, except the one that lets a single caller dial a node.
//! - Every request with a single answer ends within the caller's timeout. The methods that return or read a stream document what the
//!   timeout means for them.
//!
//! Modules: `client` contains the loop that retries requests, `policy` decides whether and where to retry, `router` chooses nodes,
//! `request_ids` makes writes take effect exactly once, and `connection` talks to a node.
//!
//! Next stop on a request's path: `cirrus-server` receives it.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod attempt;
mod backups;
mod changes;
mod client;
mod cluster;
mod cluster_time;
mod config;
mod connection;
mod credentials;
mod error;
mod key_value;
mod logs;
mod node;
mod pipeline;
mod policy;
mod procedures;
mod request;
mod request_ids;
mod router;
mod scan;
mod security;
mod shard_map;
mod sql;
mod sql_parts;
mod streams;
mod verify;

pub use changes::Changes;
pub use client::Client;
pub use config::ClientConfig;
pub use credentials::{Authorization, Credentials};
pub use error::ClientError;
pub use logs::{LogEvent, Logs};
pub use pipeline::{PipelineReceiver, PipelineSender};
pub use scan::Scan;
pub use sql_parts::SqlParts;

pub use cirrus_proto::{Advice, Failure, Reason, json, v1};
