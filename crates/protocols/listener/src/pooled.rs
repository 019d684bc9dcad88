//! Serves the ports of Redis and memcached, with one task for each connection.

use std::sync::Arc;

use cirrus_gateway::Transport;
use cirrus_limiter::Tenant;
use cirrus_platform::Stream;
use cirrus_tls::{Certificate, Tls};
use futures::StreamExt as _;
use tokio::task::JoinSet;

use super::{ConnectionState, Connections};

/// Serves connections until the future is dropped.
pub async fn serve_each<F: Future<Output = ()> + Send + 'static>(
    connections: Connections,
    tls: Option<Arc<Tls>>,
    serve: impl Fn(Box<dyn Stream>, Arc<ConnectionState>) -> F,
) {
    let mut accepted = Box::pin(connections.into_stream(None, tls));
    let mut open = JoinSet::new();
    while let Some(Ok(opened)) = accepted.next().await {
        // The set keeps finished tasks until they are joined.
        while open.try_join_next().is_some() {}
        let state = opened.state.clone();
        open.spawn(serve(Box::new(opened), state));
    }
}

impl Transport for ConnectionState {
    fn is_encrypted(&self) -> bool {
        self.tls.get().is_some()
    }

    fn certificate(&self) -> Option<&Certificate> {
        ConnectionState::certificate(self)
    }

    fn authenticated(&self, tenant: Tenant) {
        self.belongs_to(tenant);
    }
}
