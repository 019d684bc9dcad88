//! Configures, starts and stops a node, and attaches the features and protocols to its kernel.
//!
//! ```text
//!                              ┌─► cirrus-grpc, -http, -redis, -memcached ─► cirrus-gateway ─► the cluster
//! socket ─► cirrus-listener ───┤
//!           limits, TLS        └─► peers/ ───────────────────────────────────────────────────► the cluster, for its own nodes only
//! ```
//!
//! | module | what it does |
//! | --- | --- |
//! | [`serve`], `lifecycle`, `simulated` | start and stop a node |
//! | [`config`] | its settings |
//! | `descriptors` | divides its open files among storage, other nodes and clients |
//! | `telemetry`, `probes` | its log, metrics and traces; `/livez`, `/readyz` and `/metrics` |
//! | `node`, `features` | build the kernel, and attach the features to it |
//! | `peers` | the requests between nodes |
//!
//! Invariant: no body is read before the gateway has found out who sends it, and every body has a
//! deadline.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a handler contains the futures of all layers below it. Such deeply nested types
// exceed the default limit.
#![recursion_limit = "256"]

pub mod config;
mod descriptors;
mod error;
mod features;
mod lifecycle;
mod node;
mod peers;
mod probes;
pub mod serve;
mod simulated;
mod telemetry;

pub use cirrus_control_plane::{directory_owner, doctor};
pub use cirrus_http::console::ConsoleFiles;
pub use cirrus_security_admin::fuzz_audit_file;
pub use config::{ConfigError, Flags, ServerConfig};
pub use error::ServeError;
pub use lifecycle::installed::DataSettings;
pub use node::{ClusterNode, NodeConfig};
pub use serve::{check, http_routes, run};
pub use simulated::{AfterStop, Incoming, SimulatedNode};
pub use telemetry::logging::LogGuard;
