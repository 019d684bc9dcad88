//! Serves the ports of Redis and memcached, with one task for each connection.

use std::pin::pin;
use std::sync::Arc;

use cirrus_gateway::Transport;
use cirrus_gateway::drain::Drain;
use cirrus_limiter::Tenant;
use cirrus_platform::{Stream, requesters};
use cirrus_tls::{Certificate, Tls};
use futures::StreamExt as _;
use tokio::task::JoinSet;

use super::{ConnectionState, Connections, PortLifetime};

/// Accepts connections until the node closes its ports, and serves them until they have ended.
pub async fn serve_each<F: Future<Output = ()> + Send + 'static>(
    connections: Connections,
    tls: Option<Arc<Tls>>,
    drain: Drain,
    serve: impl Fn(Box<dyn Stream>, Arc<ConnectionState>) -> F,
) {
    let lifetime = PortLifetime::UntilStop(drain.open_port());
    let mut accepted = pin!(connections.into_stream(lifetime, None, tls));
    let mut open = JoinSet::new();
    while let Some(opened) = accepted.next().await {
        // The set keeps finished tasks until they are joined.
        while open.try_join_next().is_some() {}
        let state = opened.state.clone();
        let requester = opened.requester.clone();
        let serving = serve(Box::new(opened), state);
        open.spawn(requesters::scope(vec![requester], serving));
    }

    while open.join_next().await.is_some() {}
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
