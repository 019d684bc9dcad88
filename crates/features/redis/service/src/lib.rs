//! RESP2 and RESP3, as a codec on the gateway.
//!
//! ```text
//! socket ─► connection ─┬─► pipeline ─► lanes: one request for many connections ─► Backend ─► the shard's leader
//!                       ├─► blocking ◄─ waiters ◄──────┐
//!                       ├─► subscriptions ◄─ channels ◄┴─ feeds ◄─ Backend ◄─ the shards' logs
//!                       ├─► pubsub, scripts, client_commands, config ─► peers ─► other nodes
//!                       └─► keyspace, cluster, introspection: answered by this node
//! ```
//!
//! Invariants:
//! - A connection's commands take effect in their order, and at most once. If an outcome stays
//!   unknown, the connection is closed.
//! - A request that is too large is skipped and gets an error. Its connection goes on.
//! - A connection's state is on its own node, so a change of leader only delays it.
//! - A stopping node closes a connection only between two commands, after all replies. A client
//!   that is blocked then has popped nothing.
//! - A subscriber gets every message after its confirmation, or is disconnected.
//! - Credentials and quotas are checked before this node works for a command, and the work is
//!   charged to its caller.
//! - Beyond small buffers, whatever a connection holds counts towards a limit, and towards its
//!   caller's share of it.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a request contains those of the gateway.
#![recursion_limit = "256"]

mod attempts;
mod backend;
mod blocking;
mod channels;
mod client;
mod client_commands;
mod cluster;
mod command;
mod config;
mod connection;
mod feeds;
mod handshake;
mod introspection;
mod keyspace;
mod lanes;
mod large_reply;
mod listeners;
mod matching;
mod metering;
mod operations;
mod peer_client;
mod peer_work;
mod peers;
mod pipeline;
mod port;
mod profiles;
mod pubsub;
mod quorum;
mod refusal;
mod script_cache;
mod scripts;
mod service;
mod session;
mod slow_log;
mod socket;
mod subscriptions;
mod tenant;
mod time;
mod totals;
mod transaction;
mod waiters;

pub use backend::{Backend, Login};
pub use connection::serve;
pub use operations::register;
pub use peer_client::{AbsentNodes, RedisAnswers, RedisPeers};
pub use port::Port;
pub use service::{Service, Settings};
pub use slow_log::describe_slow_request;
