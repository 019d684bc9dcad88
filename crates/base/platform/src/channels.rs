//! Lets tonic's clients use a [`Connector`].

use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

use crate::Connector;

impl Connector {
    /// Returns a gRPC channel that connects when it is first used, and again after its connection
    /// breaks.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        if self.is_plain_tcp() {
            return endpoint.connect_lazy();
        }

        let connector = self.clone();
        let dial = service_fn(move |uri: Uri| {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            let connector = connector.clone();
            async move { connector.connect(&address).await.map(TokioIo::new) }
        });
        endpoint.connect_with_connector_lazy(dial)
    }
}
