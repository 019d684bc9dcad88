//! Carries one node's requests to another in batches, on one stream.
//!
//! A gRPC call of its own costs both nodes more than most requests do. On the stream, all requests
//! that are ready share one message, and so do all responses. They are matched by id, in any order,
//! so a get does not wait for the commit of an earlier put:
//!
//! ```text
//! sender                                                        receiver
//!   ─► [1: put, 2: get, 3: page of a scan] ────────────────────►  one task for each
//!   ◄─ [2: last part, 3: part] ◄────────────────────────────────
//!   ─► [cancel 1, 4: get] ─────────────────────────────────────►  the task of 1 is aborted
//!   ◄─ [3: last part, 4: last part] ◄───────────────────────────
//! ```
//!
//! | file | does |
//! | --- | --- |
//! | `pool` | opens and replaces this node's stream to each other node |
//! | `sender` | queues requests, and gives each its response |
//! | `receiver` | runs the requests that arrive, and sends their responses |
//!
//! The stream is only a shortcut. A request that it cannot carry is [`Outcome::NotRun`], and then
//! gets a call of its own, which also finds the right error if there is one.
//!
//! Invariants:
//! - A request is sent at most once, and is `NotRun` only if the receiver never runs it.
//! - Neither side has more than [`REQUESTS_MAX`] unanswered requests.

mod pool;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;

pub(crate) use self::pool::StreamPool;
pub use self::receiver::{RequestHandler, RequestReceiver};
pub(crate) use self::sender::Outcome;

/// Maximum number of unanswered requests on one stream.
const REQUESTS_MAX: usize = 1024;

/// Maximum size of a request on a stream, in bytes. A larger one would hold up those behind it,
/// while HTTP/2 sends calls of their own in turns.
const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// A larger response is sent in parts of this many bytes, which take turns with other responses.
const PART_BYTES_MAX: usize = 32 * 1024;

/// A batch takes nothing more once it has this many bytes. So a batch of requests stays below the
/// size from which a node's limit on arriving bodies could refuse it.
const BATCH_BYTES_TARGET: usize = 32 * 1024;
