//! Lets tonic's clients use a [`Connector`].

use std::io;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};
use tower_service::Service;

use crate::{Connector, Socket};

impl Connector {
    /// Returns a gRPC channel that connects when it is first used, and again after its connection
    /// breaks.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        if self.is_plain_tcp() {
            return endpoint.connect_lazy();
        }

        let dial = Dial {
            connector: self.clone(),
        };
        endpoint.connect_with_connector_lazy(dial)
    }
}

/// A connector in the form in which tonic takes it.
struct Dial {
    connector: Connector,
}

impl Service<Uri> for Dial {
    type Response = TokioIo<Socket>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let address = uri.authority().map(ToString::to_string).unwrap_or_default();
        let connector = self.connector.clone();
        async move { connector.connect(&address).await.map(TokioIo::new) }.boxed()
    }
}
