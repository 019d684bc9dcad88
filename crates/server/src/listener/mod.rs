//! What all protocols share below their requests.
//!
//! ```text
//! accept ─► table: is there room, and who makes way? ─► transport: TLS ─► a protocol, with the connection's state
//! ```

mod accept;
mod counted_body;
mod credentials;
mod pooled;
mod state;
mod table;
mod transport;

pub(crate) use self::accept::Connections;
pub(crate) use self::counted_body::CountedBody;
pub(crate) use self::credentials::HeaderCredentials;
pub(crate) use self::state::{ConnectionState, RequestInfo};
pub(crate) use self::table::{ConnectionTable, Protocol, Timeouts};
pub(crate) use self::transport::Opened;
pub(crate) use pooled::serve_each;
