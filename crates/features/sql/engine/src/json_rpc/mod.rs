//! Implements the protocol of SPHiveDB, a server for SQLite databases, so that its clients work
//! unchanged. It is JSON-RPC over HTTP.
//!
//! ```text
//! body ─parse─► Incoming: calls, each of one database ─► executed, each on its shard ─► Incoming::join ─► body
//! ```
//!
//! The answers always have HTTP status 200, even if a call failed. One thing differs from SPHiveDB:
//! a SELECT without rows still returns the names of its columns. Three things are new: an array of
//! requests gets an array of answers in the same order, row ids are not cut to 32 bits, and
//! statements other than SELECT, such as `INSERT … RETURNING`, can return rows.

mod request;
mod response;

pub use request::{Call, Incoming, not_offered};
pub use response::Answer;

/// Maximum number of calls in the body of one HTTP request.
pub const BATCH_CALLS_MAX: usize = 100;

/// The body is not JSON, or has no method or no params.
const INVALID_REQUEST: i64 = -32600;
/// The method does not exist.
const METHOD_NOT_FOUND: i64 = -32601;
/// A parameter is missing, or has the wrong type.
const INVALID_PARAMS: i64 = -32602;
/// The call failed; `data` contains the reason.
const INTERNAL_ERROR: i64 = -32603;
