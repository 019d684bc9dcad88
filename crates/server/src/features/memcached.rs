//! Configures `cirrus-memcached`.

use std::sync::Arc;

use cirrus_gateway::Gateway;
use cirrus_memcached::{Service, Settings};

use crate::config::ServerConfig;

pub(crate) fn service(gateway: &Arc<Gateway>, config: &ServerConfig) -> Arc<Service> {
    let settings = Settings {
        user: config.memcached.user.clone(),
        allows_flush: config.memcached.allow_flush,
    };
    Service::new(gateway.clone(), settings)
}
