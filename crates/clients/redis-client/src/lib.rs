//! A client of Redis's protocol, for `cirrus import redis`, the benchmark and the tests.
//!
//! It hides nothing. A [`Connection`] sends any bytes, and returns each [`Reply`] as it has
//! arrived, in RESP2 or RESP3. Errors and pushes are replies, too. Connecting, TLS, logging in,
//! timeouts and retries are left to the caller.
//!
//! The crate `redis` would not do: it merges RESP2's two nulls, parses doubles, sends only
//! well-formed commands, and does not limit a reply's length. This client shares the node's codec,
//! so only tests with a real Redis or other clients find a mistake that it makes in both
//! directions.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod connection;
mod framer;

use std::io;

use bytes::Bytes;
pub use cirrus_redis_commands::Reply;
pub use connection::Connection;

/// Maximum length of a reply. It is twice that of Redis's longest string.
pub const REPLY_BYTES_MAX: usize = 1 << 30;

/// Why there is no reply. The connection is of no further use.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The stream has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The stream has ended before the reply was complete.
    #[error("the connection is closed")]
    Closed,
    /// The reply is longer than [`REPLY_BYTES_MAX`].
    #[error("a reply exceeds {} bytes", REPLY_BYTES_MAX)]
    TooLarge,
    /// These bytes have arrived in place of a reply.
    #[error("the server does not speak Redis's protocol")]
    Malformed(Bytes),
}
