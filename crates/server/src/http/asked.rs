//! A request to the public API over HTTP, after its whole body has arrived, and the services that answer it.

use std::sync::{Arc, OnceLock};

use axum::body::Bytes;
use axum::extract::connect_info::ConnectInfo;
use axum::extract::{FromRequest, FromRequestParts as _, Request};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use cirrus_cluster::trace_context;
use cirrus_node::ClusterNode;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Failure, Reason};

use super::Asking;
use super::hosts::HttpHosts;
use super::parameters::{Parameters, segment};
use super::problem::Problem;
use super::whole_bodies::WholeBodies;
use crate::key_value::KeyValueService;
use crate::places::{Origin, Place};
use crate::procedures::ProceduresService;
use crate::security::Gate;

/// A write with this header takes effect only once, however often the client sends it.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The services that answer requests. They exist once the node has started.
pub(crate) struct Services {
    pub(crate) node: Arc<ClusterNode>,
    pub(crate) gate: Arc<Gate>,
    pub(crate) key_value: Arc<KeyValueService>,
    pub(crate) procedures: Arc<ProceduresService>,
}

pub(crate) struct Gateway {
    pub(crate) services: Arc<OnceLock<Services>>,
    pub(crate) hosts: HttpHosts,
    /// The limits on bodies until the node has started.
    pub(crate) bodies: WholeBodies,
}

impl Gateway {
    fn services(&self) -> Result<&Services, Failure> {
        self.services.get().ok_or_else(|| Failure::new(Reason::NotReady, "the node is starting"))
    }

    /// Returns the current limits on bodies, which follow the cluster's settings.
    fn bodies(&self) -> WholeBodies {
        let limits = self.services.get().map(|services| services.node.cluster().limits());
        let bytes_max = limits.map_or(self.bodies.bytes_max, |limits| limits.value_bytes.max(limits.write_set_bytes));
        WholeBodies { bytes_max, incoming: Arc::clone(&self.bodies.incoming) }
    }
}

/// A complete request that was not sent by a web page from another site (see [`HttpHosts`]).
pub(super) struct Asked {
    pub(super) gateway: Arc<Gateway>,
    pub(super) headers: HeaderMap,
    pub(super) parameters: Parameters,
    pub(super) body: Bytes,
    caller: Caller,
    uri: Uri,
    place: Arc<Place>,
}

impl FromRequest<Arc<Gateway>> for Asked {
    type Rejection = Problem;

    async fn from_request(request: Request, gateway: &Arc<Gateway>) -> Result<Asked, Problem> {
        let (mut parts, body) = request.into_parts();
        gateway.hosts.check(&parts.headers).map_err(|problem| Failure::new(Reason::OriginNotAllowed, problem))?;
        let asking = ConnectInfo::<Asking>::from_request_parts(&mut parts, gateway).await;
        let ConnectInfo(Asking(place)) = asking.map_err(|error| Failure::internal(error.body_text()))?;
        let gate = &gateway.services()?.gate;
        let caller = gate.authenticate(Some(&place), &parts.headers, parts.uri.path()).await?;
        let body = gateway.bodies().read(body).await?;
        place.asked();
        let parameters = Parameters::of(parts.uri.query())?;
        Ok(Asked {
            gateway: Arc::clone(gateway),
            headers: parts.headers,
            parameters,
            body,
            caller,
            uri: parts.uri,
            place,
        })
    }
}

impl Asked {
    /// Returns the services.
    ///
    /// # Errors
    /// NOT_READY if the node is still starting.
    pub(super) fn services(&self) -> Result<&Services, Failure> {
        self.gateway.services()
    }

    /// Returns the path's third segment, for example the key in `/v1/keys/{key}`.
    pub(super) fn name(&self) -> Result<Bytes, Failure> {
        segment(self.uri.path(), 2)
    }

    /// Wraps a message in a gRPC request from this connection.
    pub(super) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        for name in trace_context::HEADERS {
            if let Some(value) = self.headers.get(name).and_then(|value| value.as_bytes().try_into().ok()) {
                request.metadata_mut().insert(name, value);
            }
        }
        request.extensions_mut().insert(Origin { place: Arc::clone(&self.place), number: 0 });
        request.extensions_mut().insert(self.caller.clone());
        request
    }

    /// Converts the header `Idempotency-Key` to a request id. The header's text becomes the id of a client session with only this one
    /// request.
    ///
    /// # Errors
    /// INVALID_FIELD if the header is empty, or longer than a client's id may be.
    pub(super) fn request_id(&self) -> Result<Option<RequestId>, Failure> {
        let Some(given) = single(&self.headers, &IDEMPOTENCY_KEY)? else { return Ok(None) };
        // The draft standard for this header requires quotes around the text, but many clients omit them.
        let text = given.as_bytes();
        let text = text.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\"")).unwrap_or(text);
        if !(1..=64).contains(&text.len()) {
            return Err(Failure::invalid_field(
                IDEMPOTENCY_KEY.as_str(),
                format!("{} bytes, must be 1 to 64", text.len()),
            ));
        }
        let client_id = Bytes::copy_from_slice(text);
        // HTTP clients do not state when they first sent a request, so `sent_at_ms` stays 0.
        Ok(Some(RequestId { client_id, sequence: 1, ..RequestId::default() }))
    }
}

/// Returns a header's value.
///
/// # Errors
/// INVALID_FIELD if the header is given more than once, since only one of the values could take effect.
pub(super) fn single<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a HeaderValue>, Failure> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.count()) {
        (first, 0) => Ok(first),
        (_, more) => Err(Failure::invalid_field(name.as_str(), format!("given {} times, may be given once", more + 1))),
    }
}
