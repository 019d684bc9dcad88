//! Brings a request to the node that can serve it: finds its shard and the shard's leader, and
//! forwards it there.
//!
//! | module | part | what it does |
//! | --- | --- | --- |
//! | `request_path` | [`RequestPath`] | builds and holds the parts below `top` |
//! | `calls`, `top` | [`Calls`], [`Top`] | requests that concern all nodes, such as lists |
//! | `replica_reader` | [`ReplicaReader`] | reads a shard's log and state from any replica |
//! | `router` | [`Router`] | the shard map, leaders, forwarding and its retries |
//! | `view` | [`ClusterView`] | what this node has read from the catalog |
//! | `peers` | [`PeerClient`] | calls to other nodes |
//! | `fan_out` | [`ask_all`] | puts one question to several nodes at once |
//! | `request_stream` | [`RequestReceiver`] | carries requests between two nodes in batches |
//!
//! No part uses one in a row above it. `cirrus-control-plane` decides where shards belong, and
//! keeps the view current.
//!
//! Invariant: a command is retried only if its failure proves that nothing happened, or if its
//! request id prevents a second effect.
//!
//! Next stop on a request's path: `cirrus-replication`, whose executor calls `cirrus-evaluator`.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod calls;
mod fan_out;
mod forwarded_streams;
mod peers;
mod replica_reader;
mod request_path;
mod request_stream;
mod router;
mod top;
mod trace_context;
mod view;

pub use calls::Calls;
pub use fan_out::{Answers, ask_all};
pub use forwarded_streams::{BrokenStream, Opening, PeerMessages, opening};
pub use peers::{ANY_SHARD, PeerClient};
pub use replica_reader::{REQUEST_TIMEOUT, ReplicaReader, StateScan, check_cursor, read_page};
pub use request_path::RequestPath;
pub use request_stream::{RequestHandler, RequestReceiver};
pub use router::{MAY_FORWARD, Queued, Route, Routed, Router, may_read};
pub use top::Top;
pub use view::{ClusterInfo, ClusterSnapshot, ClusterView, no_catalog};
