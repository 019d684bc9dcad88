//! The wiring of a node, and its protocols.
//!
//! ```text
//!                          ┌─► grpc/ ─────┐
//! socket ─► listener/ ─────┼─► http/ ─────┼─► cirrus-gateway ─► the cluster
//!           limits, TLS    ├─► sphivedb/ ─┘
//!                          └─► peers/ ──────────────────────────► the cluster, for its own nodes only
//! ```
//!
//! | module | what it does |
//! | --- | --- |
//! | [`serve`], `lifecycle`, `simulated` | start and stop a node |
//! | [`config`], `telemetry` | its settings; its log, metrics and traces |
//! | `listener` | accepts a limited number of connections, and closes those that make no progress |
//! | `grpc`, `http`, `sphivedb` | one protocol each: bytes to operations and back. They get a `Gateway`, and nothing else of the node |
//! | `peers` | the requests between nodes |
//!
//! Invariants:
//! - No body is read before the gateway has found out who sends it, and every body has a deadline.
//! - A connection is closed if its client begins a request and does not finish it, or does not read its answers.
//!
//! Next stop on a request's path: `cirrus-gateway`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a handler contains the futures of all layers below it. Such deeply nested types exceed the default limit.
#![recursion_limit = "256"]

pub mod config;
mod error;
mod grpc;
mod http;
mod lifecycle;
mod listener;
mod memcached;
mod peers;
mod redis;
pub mod serve;
mod simulated;
mod sphivedb;
mod telemetry;

pub use cirrus_control_plane::{DATA_FORMAT, directory_owner, doctor};
pub use cirrus_gateway::TEST_WORKER_ARGUMENT;
pub use cirrus_security_admin::fuzz_audit_file;
pub use config::{ConfigError, Flags, Scheduling, ServerConfig};
pub use error::ServeError;
pub use http::console::ConsoleFiles;
pub use http::fuzz_address;
pub use serve::{http_routes, run};
pub use simulated::{AfterStop, SimulatedNode};
