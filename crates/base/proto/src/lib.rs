//! Defines what clients and nodes must agree on: messages, limits, and the reasons of failures.
//!
//! This crate owns the code generated from `proto/` ([`v1`] for clients, [`internal`] for messages
//! between nodes and for files), the [`limits`] that every layer enforces, the [`routing`] rule
//! that maps a key to its hash slot, and [`Failure`]. `Failure` is the only error type: each layer
//! passes a request's failure on to the client unchanged.
//!
//! Invariants:
//! - The number of a released field never gets another meaning.
//! - The name of a released [`Reason`] never changes, since clients compare it.
//! - The slot of a key never changes, since it determines where data is stored.
//!
//! Next stop on a request's path: `cirrus-client` sends it, `cirrus-grpc` receives it.

mod backfills;
mod caller;
mod causes;
pub mod change_json;
pub mod cipher;
pub mod codec;
mod counted;
mod enum_names;
mod envelopes;
pub mod failure;
mod failure_classes;
mod failure_status;
pub mod feature_level;
mod hex;
pub mod history;
mod jobs;
pub mod json;
mod key_count;
pub mod latency_counts;
pub mod limits;
pub mod merge;
pub mod name;
pub mod parts;
pub mod reason;
mod redis_batch;
pub mod releases;
mod request_shape;
pub mod routing;
mod rpc;
mod schema;
mod security_records;
pub mod settings;
mod shard_map;
mod slots;
pub mod small_bytes;
pub mod sql_tokens;
pub mod status;
mod time;
mod unsent;
pub mod value;
mod watch;

pub use caller::{OwnedPrincipal, Principal};
pub use causes::{message_with_causes, with_causes};
pub use counted::{counted, size};
pub use envelopes::{mismatched_reply, unexpected_reply};
pub use failure::{Failure, refused};
pub use hex::{from_hex, hex};
pub use reason::{Advice, PROCEDURE_CODES, Reason, code_name};
pub use redis_batch::is_redis_batch;
pub use request_shape::{check_link_message, expect_operations};
pub use rpc::{ListedRpc, PipelineFields, RPCS, Rpc};
pub use shard_map::{CATALOG_SHARD, SHARDS_MAX, ShardMap};
pub use time::{time, time_with_ms};
pub use unsent::was_never_sent;

/// The public API, package `cirrus.v1`.
#[allow(missing_docs, clippy::all, clippy::pedantic)]
pub mod v1 {
    tonic::include_proto!("cirrus.v1");
}

/// Node-to-node messages and disk formats, package `cirrus.internal.v1`.
pub mod internal {
    /// Version 1.
    #[allow(missing_docs, clippy::all, clippy::pedantic)]
    pub mod v1 {
        tonic::include_proto!("cirrus.internal.v1");
    }
}

/// The public API's descriptors, for server reflection.
pub const PUBLIC_FILE_DESCRIPTOR_SET: &[u8] =
    include_bytes!(concat!(env!("OUT_DIR"), "/cirrus_v1.bin"));

/// Metadata key that marks a request as forwarded. Such a request is not forwarded again.
pub const FORWARDED_METADATA: &str = "cirrus-forwarded";

/// Metadata key of an answer to a forwarded request. Its value is the gRPC address of the shard's
/// leader, so that the client can ask the leader directly.
pub const LEADER_METADATA: &str = "cirrus-leader";

/// Metadata key of a pipeline's answer, which says that the node serves unordered requests.
pub const UNORDERED_METADATA: &str = "cirrus-unordered";

/// Metadata key of a request. Its value is the id of the cluster for which the request is meant.
/// Nodes of any other cluster refuse the request.
pub const CLUSTER_METADATA: &str = "cirrus-cluster";

/// Metadata key of a refusal. Its value is the number of shards that a current shard map has at
/// least.
pub const SHARD_COUNT_METADATA: &str = "shard_count";

/// Metadata key of a node's own requests. Its value is the node's id.
pub const NODE_METADATA: &str = "cirrus-node";
/// The newest version of the data directory's format.
pub const DATA_FORMAT: u32 = 3;
/// A node starts its own program with this one argument. The program must then follow
/// `test_worker.proto` on its standard input and output.
pub const TEST_WORKER_ARGUMENT: &str = "--test-worker";

/// Metadata key of a call between nodes. Its value is the id of the node for which the call is
/// meant. Any other node refuses it.
pub const RECEIVER_METADATA: &str = "cirrus-receiver";

/// Metadata key of a call that its receiver should pass on, because the sender's own link is
/// broken. Its value is the next node's id.
pub const PASS_TO_METADATA: &str = "cirrus-pass-to";

/// Metadata key of a request that a node forwards. Its value is the encoded `Caller`. It counts
/// only if a member of the cluster sends it.
pub const CALLER_METADATA: &str = "cirrus-caller-bin";

/// Metadata key that stands in for `authorization` if the value is one of the cluster's tokens.
/// HTTP/2 libraries send `authorization` in full with every request, but other headers only once.
/// Compression would help an attacker to guess a password, but not a token.
pub const TOKEN_METADATA: &str = "cirrus-authorization";

/// Header of a refusal over gRPC-Web. It repeats the reason from the error's details, which a
/// browser's tools and `curl` cannot show.
pub const REASON_METADATA: &str = "cirrus-reason";

/// First byte of a link, a connection on which another node sends Raft's messages. HTTP connections
/// never begin with it.
pub const LINK_FIRST_BYTE: u8 = 0;

/// Every token of a cluster begins with this, so that scanners for leaked secrets can find it.
pub const TOKEN_PREFIX: &str = "cirrus_token_";
