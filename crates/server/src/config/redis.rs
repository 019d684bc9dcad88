//! `[redis]`: the port for Redis's clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[redis]`: the port for Redis's clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RedisSection {
    /// The address on which the node listens, host:port. The usual port is 6379. Empty: it does
    /// not.
    pub listen: String,
    /// Whether clients see a Redis Cluster with all keys, instead of 16 databases. The port must
    /// then be equally far from the port for gRPC on all nodes.
    pub cluster: bool,
}
