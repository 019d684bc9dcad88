//! Sends unary gRPC calls straight through an HTTP/2 connection, as `cirrus-client` does.
//!
//! tonic's channel would pass each call through two more tasks. On a machine that the load
//! generator shares with the servers, that time would be taken from etcd, and flatter Cirrus.

use bytes::Bytes;
use cirrus_platform::Connector;
use cirrus_proto::codec::framing::{self, OneMessage};
use h2::client::SendRequest;
use http::header::{CONTENT_TYPE, TE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Uri};
use prost::Message;
use tokio::sync::Mutex;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Code, Status};

/// The flow-control windows, for one answer and for the whole connection, as in `cirrus-client`.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// A connection to one member, for any number of concurrent calls. It is opened when it is first
/// used, and again after it breaks.
pub(super) struct Connection {
    address: String,
    /// The scheme and authority of every request.
    origin: Uri,
    requests: Mutex<Option<SendRequest<Bytes>>>,
}

impl Connection {
    /// Fails unless `address` is host:port.
    pub(super) fn new(address: &str) -> anyhow::Result<Connection> {
        Ok(Connection {
            address: address.to_owned(),
            origin: format!("http://{address}").parse()?,
            requests: Mutex::new(None),
        })
    }

    /// Calls the method with this path once, and returns its answer, whatever its size.
    pub(super) async fn call<A: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, Status> {
        let mut requests = self.ready().await?;
        let ends_with_headers = false;
        let (answer, mut stream) = requests.send_request(self.head(path), ends_with_headers)?;
        stream.send_data(framing::encode(request)?, true)?;

        let (head, mut body) = answer.await?.into_parts();
        check_status(&head.headers)?;

        let mut message = OneMessage::new(usize::MAX);
        while let Some(part) = body.data().await.transpose()? {
            body.flow_control().release_capacity(part.len())?;
            message.push(&part)?;
        }
        if let Some(trailers) = body.trailers().await? {
            check_status(&trailers)?;
        }
        framing::decode(message.finish()?)
    }

    /// Returns a handle that can send a request.
    async fn ready(&self) -> Result<SendRequest<Bytes>, Status> {
        let mut current = self.requests.lock().await;
        if let Some(requests) = current.clone()
            && let Ok(requests) = requests.ready().await
        {
            return Ok(requests);
        }

        let requests = Box::pin(self.open()).await?;
        *current = Some(requests.clone());
        Ok(requests)
    }

    async fn open(&self) -> Result<SendRequest<Bytes>, Status> {
        let connector = Connector::default();
        let socket = connector
            .connect(&self.address)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;

        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake::<_, Bytes>(socket)
            .await?;
        // If the connection fails, its calls report that.
        tokio::spawn(connection);
        Ok(requests)
    }

    /// Returns the method, the URI and the headers that gRPC prescribes for a request.
    fn head(&self, path: &'static str) -> Request<()> {
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(path));

        let mut head = Request::new(());
        *head.uri_mut() =
            Uri::from_parts(uri).expect("invariant: an origin has a scheme and an authority");
        *head.method_mut() = Method::POST;

        let headers = head.headers_mut();
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers.insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        head
    }
}

/// Fails if headers or trailers have a gRPC status other than OK.
fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    let has_failed = headers
        .get(Status::GRPC_STATUS)
        .is_some_and(|code| code != "0");
    if !has_failed {
        return Ok(());
    }
    let status = Status::from_header_map(headers);
    Err(status.unwrap_or_else(|| Status::new(Code::Unknown, "a malformed status")))
}
