//! Connections to other nodes, and what this node knows about its peers.
//!
//! ```text
//! Raft messages of all shards ─► links ─► link (one for each peer) ─► outbox ─► wire
//! gRPC calls ─► node_channels ─► channel
//! ```

pub(crate) mod channel;
pub(crate) mod leaders;
pub(crate) mod link;
pub(crate) mod links;
pub(crate) mod node_channels;
pub(crate) mod outbox;
pub(crate) mod peer_records;
pub(crate) mod peers;
pub(crate) mod timeouts;
pub(crate) mod wire;
