//! The public side of a node: gRPC and HTTP listeners, configuration, metrics and probes.
//!
//! This crate owns the network interfaces: the services of `cirrus.v1`, the service `Node`
//! for requests between nodes, reflection and health. Only links, the connections on which nodes send each other Raft messages, belong to
//! `cirrus-replication`. This crate also owns the limits on requests ([`config`]), and the order in which a node starts and stops
//! ([`serve`]).
//!
//! ```text
//! connection ─► connections, places (bounded) ─► TLS ─► HTTP/2 ─► gate ─► service ─► edge: admission, deadline, validation,
//!     rights, routing, span, metrics ─► ClusterNode ─► answer, with the leader's address where the request was forwarded
//! ```
//!
//! Invariants:
//! - Everything that a peer can make the node hold in memory is limited: connections, streams on each connection, running requests,
//!   requests and bytes of one pipeline, a scan's pages, waiting answers. A client that exceeds a limit is refused with a retry delay, or
//!   slowed down.
//! - A connection is closed if its client begins a request and does not finish it, or does not read its answers.
//! - No request is read before the gate has found out who sends it.
//! - A request is validated before it is routed, so that an invalid one never takes up space in a shard's mailbox, the queue of its
//!   commands.
//! - A request that another node forwarded is not forwarded again.
//! - Requests on one pipeline to the same shard take effect in the order in which they were sent.
//! - Tracing and metrics cost a request only a few atomic operations, unless the operator has enabled spans.
//!
//! Read in this order: [`serve`], `edge`, `key_value`, `scan`, `pipeline`.
//!
//! Next stop on a request's path: `cirrus-cluster`, which finds the shard's leader.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a handler contains the futures of all layers below it. Such deeply nested types exceed the default limit.
#![recursion_limit = "256"]

mod admission;
mod answers;
mod backups;
mod changes;
mod cluster;
pub mod config;
mod connections;
mod deadline;
mod edge;
mod front;
mod grpc;
mod handlers;
mod history;
mod http;
mod incoming;
mod key_value;
mod logging;
mod logs;
mod node;
mod observation;
mod pipeline;
mod places;
mod procedures;
mod readiness;
mod scan;
mod security;
pub mod serve;
mod simulated;
mod sql;
mod stop;
mod supervisor;
mod traces;
mod transit;
mod turns;
mod validation;
mod verify;
mod whole_messages;

pub use cirrus_cluster::{DATA_FORMAT, doctor};
pub use config::{ConfigError, Flags, Scheduling, ServerConfig};
pub use http::fuzz_address;
pub use security::fuzz_audit_file;
pub use serve::{ServeError, run};
pub use simulated::SimulatedNode;
