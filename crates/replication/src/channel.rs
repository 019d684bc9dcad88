//! Opens gRPC connections to other nodes.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use cirrus_machine::{Connector, Socket};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint};
use tower_service::Service;

/// Returns a connection to the node at `address`, which is opened when it is first used. Its settings limit how long a dead connection can
/// go unnoticed.
///
/// # Errors
/// If the address does not have the form host:port.
pub fn channel(connector: &Connector, address: &str) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(Duration::from_secs(1))
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(2))
        .keep_alive_while_idle(true)
        .initial_stream_window_size(8 * 1024 * 1024)
        .initial_connection_window_size(16 * 1024 * 1024);
    Ok(connect_lazily(connector, &endpoint))
}

/// Like [`channel`], but with other settings.
pub fn connect_lazily(connector: &Connector, endpoint: &Endpoint) -> Channel {
    match connector.is_plain_tcp() {
        true => endpoint.connect_lazy(),
        false => endpoint.connect_with_connector_lazy(Dial(connector.clone())),
    }
}

/// Lets tonic use a connector.
struct Dial(Connector);

impl Service<Uri> for Dial {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, address: Uri) -> Self::Future {
        let address = address.authority().map(ToString::to_string).unwrap_or_default();
        let connector = self.0.clone();
        async move { connector.connect(&address).await.map(TokioIo::new) }.boxed()
    }
}
