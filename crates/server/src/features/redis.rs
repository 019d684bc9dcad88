//! Configures `cirrus-redis`.

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::Gateway;
use cirrus_redis::{Port, Settings};

use super::Features;
use crate::config::ServerConfig;
use crate::node::ClusterNode;

/// `port_offset` is the distance from the node's port for gRPC to its port for Redis.
pub(crate) fn port(
    node: &ClusterNode,
    features: &Features,
    gateway: &Arc<Gateway>,
    config: &ServerConfig,
    port_offset: i32,
) -> Port {
    let settings = Settings {
        is_cluster: config.redis.cluster,
        port_offset,
        transfer_timeout: Duration::from_millis(config.limits.answer_idle_ms),
    };
    let surveyor = &node.control().surveyor;
    Port::new(gateway, &features.redis_peers, surveyor, settings)
}
