//! `[redis]`: the port for Redis's clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[redis]`: the port for Redis's clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RedisSection {
    /// The address on which the node listens for Redis clients, host:port. The usual port is 6379.
    /// Empty: the Redis protocol is disabled.
    pub listen: String,
    /// Whether clients see a Redis Cluster with all keys, instead of 16 databases. The difference
    /// between the Redis port and the gRPC port must then be the same on all nodes.
    pub cluster: bool,
}
