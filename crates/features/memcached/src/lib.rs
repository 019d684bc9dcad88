//! memcached's text and meta protocols, as a codec on the gateway.
//!
//! ```text
//! socket: a line ─► request: what it asks ─► connection ─► store: the gateway, with retries ─► reply ─► socket
//! ```
//!
//! Invariants:
//! - A connection's commands take effect in their order, and at most once. If an outcome stays
//!   unknown, the connection is closed.
//! - A write that wants no reply runs even if its client has disconnected during a failover.
//! - Writes that have arrived together share commits. A connection never waits for input while it
//!   holds a command that has not run.
//! - A stopping node closes a connection only between two commands, after all replies.
//! - The bytes of a value are never read as commands: if its length is in doubt, the connection is
//!   closed.
//! - Beyond a small buffer, whatever a connection holds while it waits for its client counts
//!   towards a limit, and towards a share of it.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a connection contains those of the gateway.
#![recursion_limit = "256"]

mod connection;
mod read_budget;
mod read_buffer;
mod reply;
mod request;
mod service;
mod socket;
mod statistics;
mod store;

pub use connection::serve;
pub use request::fuzz_line;
pub use service::{Service, Settings};
