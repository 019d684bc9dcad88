//! Configures `cirrus-memcached`.

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::Gateway;
use cirrus_memcached::{Service, Settings};

use crate::config::ServerConfig;

pub(crate) fn service(gateway: &Arc<Gateway>, config: &ServerConfig) -> Arc<Service> {
    let settings = Settings {
        user: config.memcached.user.clone(),
        allows_flush: config.memcached.allow_flush,
        buffer_bytes: config.limits.answer_bytes,
        transfer_timeout: Duration::from_millis(config.limits.answer_idle_ms),
    };
    Service::new(gateway.clone(), settings)
}
