//! `[memcached]`: the port for memcached's clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `[memcached]`: the port for memcached's clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct MemcachedSection {
    /// The address on which the node listens for memcached clients, host:port. The usual port is
    /// 11211. Empty: the memcached protocol is disabled.
    pub listen: String,
    /// The user to whom all items belong: the key `k` is stored as `{user}k`, so all items are in
    /// one shard. Empty: memcached clients use the same keys as gRPC clients.
    #[serde(deserialize_with = "super::text_or_number")]
    pub user: String,
    /// Lets `flush_all` delete the items that were stored through this protocol. To find these
    /// items, `flush_all` scans the keys of `user`, or else all keys of the cluster.
    pub allow_flush: bool,
}
