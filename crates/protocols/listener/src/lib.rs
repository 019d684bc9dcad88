//! Accepts a limited number of connections for a protocol, and closes those that make no progress.
//!
//! ```text
//! accept ─► table: is there room, and who makes way? ─► transport: TLS ─► a protocol, with the connection's state
//! ```
//!
//! Invariant: a connection is closed if its client begins a request and does not finish it, or does
//! not read its answers.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod accept;
mod counted_body;
mod credentials;
mod failures;
mod pooled;
mod slot_pool;
mod state;
mod table;
mod transport;

pub use accept::{Connections, PortLifetime};
pub use counted_body::CountedBody;
pub use credentials::HeaderCredentials;
pub use failures::AcceptFailures;
pub use pooled::serve_each;
pub use slot_pool::{PoolSize, SlotPool, SlotShare};
pub use state::{ConnectionState, RequestInfo};
pub use table::{ConnectionTable, Protocol, Timeouts};
pub use transport::Opened;
