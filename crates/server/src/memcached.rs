//! Configures `cirrus-memcached`.

use std::sync::Arc;
use std::time::Duration;

use cirrus_gateway::Frontend;
use cirrus_memcached::{Service, Settings};

use crate::config::ServerConfig;

pub(crate) fn service(frontend: &Arc<Frontend>, config: &ServerConfig) -> Arc<Service> {
    let settings = Settings {
        user: config.memcached.user.clone(),
        allows_flush: config.memcached.allow_flush,
        buffer_bytes: config.limits.answer_bytes,
        transfer_timeout: Duration::from_millis(config.limits.answer_idle_ms),
    };
    Service::new(frontend.clone(), settings)
}
