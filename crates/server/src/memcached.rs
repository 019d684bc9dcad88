//! Passes the connections of memcached's port to `cirrus-memcached`.

use std::sync::Arc;
use std::time::Duration;

use cirrus_frontend::{Frontend, Share};
use cirrus_memcached::{Service, Settings, Transport};
use cirrus_tls::{Certificate, Tls};
use futures::StreamExt as _;
use tokio::task::JoinSet;

use crate::config::ServerConfig;
use crate::listener::{ConnectionState, Connections};

pub(crate) fn service(frontend: &Arc<Frontend>, config: &ServerConfig) -> Arc<Service> {
    let settings = Settings {
        user: config.memcached.user.clone(),
        allows_flush: config.memcached.allow_flush,
        buffer_bytes: config.limits.answer_bytes,
        transfer_timeout: Duration::from_millis(config.limits.answer_idle_ms),
    };
    Service::new(frontend.clone(), settings)
}

/// Serves connections until the future is dropped.
pub(crate) async fn serve(service: Arc<Service>, connections: Connections, tls: Option<Arc<Tls>>) {
    let (mut accepted, mut open) = (Box::pin(connections.into_stream(None, tls)), JoinSet::new());
    while let Some(Ok(opened)) = accepted.next().await {
        while open.try_join_next().is_some() {}
        let (service, state) = (service.clone(), opened.state.clone());
        open.spawn(async move { cirrus_memcached::serve(&service, Box::new(opened), &*state).await });
    }
}

impl Transport for ConnectionState {
    fn is_encrypted(&self) -> bool {
        self.tls.get().is_some()
    }

    fn certificate(&self) -> Option<&Certificate> {
        ConnectionState::certificate(self)
    }

    fn authenticated(&self, share: Share) {
        self.belongs_to(share);
    }
}
