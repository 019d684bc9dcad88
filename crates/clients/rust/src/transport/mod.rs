//! How a request reaches a node: the choice of the node, the connections, request ids, and what
//! follows a failed attempt.

pub(crate) mod attempt;
mod cluster_time;
mod concurrency_limit;
pub(crate) mod connection;
pub(crate) mod node;
mod pipelining;
pub(crate) mod policy;
pub(crate) mod request;
pub(crate) mod request_ids;
pub(crate) mod router;
mod shard_map;
pub(crate) mod throttle;
