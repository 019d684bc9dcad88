//! Receives a client's request over HTTP: checks its site, authenticates it, admits it for its
//! caller, and only then reads its body.

use std::sync::{Arc, OnceLock};

use axum::extract::Request;
use axum::extract::connect_info::ConnectInfo;
use axum::http::{HeaderMap, Uri};
use bytes::Bytes;
use cirrus_gateway::trace::TraceParent;
use cirrus_gateway::{Gateway, RequestHead, RequestPermit, drain};
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_listener::{HeaderCredentials, SlotShare};
use cirrus_proto::{Failure, Reason};

use super::hosts::HttpHosts;
use super::{HttpConnection, LateConnection, PublicConnection, whole_bodies};

/// What all handlers for clients share. It exists before the node has started.
pub struct Ingress {
    gateway: OnceLock<Arc<Gateway>>,
    hosts: HttpHosts,
    requests: Limiter,
    subscriptions: SubscriptionSlots,
}

/// The slots of live queries and watches, each of which keeps a connection.
#[derive(Clone)]
pub struct SubscriptionSlots {
    limiter: Limiter,
    share: SlotShare,
}

impl SubscriptionSlots {
    /// Creates slots that come from a pool.
    pub fn new(share: SlotShare) -> SubscriptionSlots {
        SubscriptionSlots {
            limiter: Limiter::with_metric("subscriptions over HTTP", share.available()),
            share,
        }
    }

    /// Returns what counts the subscriptions.
    pub fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    /// Gives the slots of ended subscriptions back to the pool, and follows the pool's size.
    pub fn adjust(&self) {
        self.share.claim(self.limiter.in_use());
        self.limiter.set_capacity(self.share.available());
    }

    /// Admits a subscription if the pool has a slot, and the tenant's share of these allows it.
    fn try_acquire(&self, tenant: Tenant) -> Result<Permit, Failure> {
        self.share.claim(self.limiter.in_use() + 1);
        self.limiter.set_capacity(self.share.available());
        self.limiter.try_acquire(tenant)
    }
}

/// A complete request of a known client, which no web page from another site has sent.
pub struct Received {
    /// The gateway that serves the request.
    pub gateway: Arc<Gateway>,
    /// The authenticated client, and what else the gateway needs to know about the request.
    pub head: RequestHead,
    /// The request's headers.
    pub headers: HeaderMap,
    pub(crate) uri: Uri,
    /// The whole body.
    pub body: Bytes,
}

impl Ingress {
    /// `requests` must allow fewer than the listener's maximum number of connections. Otherwise,
    /// clients that wait for their answers could occupy all connections, and probes would fail.
    pub fn new(hosts: HttpHosts, requests: Limiter, subscriptions: SubscriptionSlots) -> Ingress {
        Ingress {
            gateway: OnceLock::new(),
            hosts,
            requests,
            subscriptions,
        }
    }

    /// Lets requests in, once the node has started.
    pub fn open(&self, gateway: Arc<Gateway>) {
        self.gateway.get_or_init(|| gateway);
    }

    /// Receives a request, which keeps its permit until it has been answered. `bytes_max` returns
    /// the maximum length of its body.
    pub async fn receive(
        &self,
        request: Request,
        bytes_max: impl FnOnce(&Gateway) -> usize,
    ) -> Result<Received, Failure> {
        let (parts, body) = request.into_parts();
        let ConnectInfo(HttpConnection(connection)) = parts
            .extensions
            .get()
            .ok_or_else(|| Failure::bug("the request has no connection"))?;

        self.hosts.admit(&parts.headers, connection.certificate())?;
        let gateway = self
            .gateway
            .get()
            .ok_or_else(|| {
                Failure::new(
                    Reason::NotReady,
                    "the node is starting; retry shortly, or use another node",
                )
            })?
            .clone();

        let credentials = HeaderCredentials {
            headers: &parts.headers,
            connection: Some(connection),
        };
        let path = parts.uri.path();
        let client = if parts.extensions.get::<PublicConnection>().is_some() {
            gateway.authenticate_end_user(&credentials, path).await?
        } else {
            gateway.authenticate(&credentials, path).await?
        };

        let permit = if is_subscription(parts.uri.path()) {
            self.subscriptions.try_acquire(client.tenant())?
        } else {
            self.requests.try_acquire(client.tenant())?
        };
        // The connection keeps the permit, since the answer is sent after the handler has returned.
        *connection.permit.lock() = Some(permit);
        connection.belongs_to(client.tenant());

        let body = whole_bodies::read(body, bytes_max(&gateway), gateway.bodies(), client.tenant())
            .await?;
        connection.received_request();

        // This comes after the body was read, since unread input could destroy the refusal. A
        // stream of events refuses in a way of its own.
        let is_late = parts.extensions.get::<LateConnection>().is_some();
        if is_late && !has_events(parts.uri.path()) {
            return Err(drain::refusal());
        }

        let mut memory = RequestPermit::default();
        gateway.resize_permit(&client, &mut memory, body.len())?;

        let trace = TraceParent::read(|name| parts.headers.get(name)?.to_str().ok());
        let head = RequestHead {
            protocol: "HTTP",
            client,
            timeout: None,
            is_forwarded: false,
            // HTTP/1 answers one request at a time, so all its requests have the number 0.
            origin: Some(connection.origin(0)),
            trace,
            memory,
            is_parsing_counted: false,
        };
        Ok(Received {
            gateway,
            head,
            headers: parts.headers,
            uri: parts.uri,
            body,
        })
    }
}

/// Whether a path is answered with server-sent events.
pub(super) fn has_events(path: &str) -> bool {
    let Some(below_v1) = path.strip_prefix("/v1/") else {
        return false;
    };
    let mut segments = below_v1.split('/');
    match segments.next() {
        Some("watch") => segments.next().is_none(),
        // `call/{procedure}/live`
        Some("call") => segments.skip(1).eq(["live"]),
        // `sql/{user}/{dbname}/live`
        Some("sql") => segments.skip(2).eq(["live"]),
        _ => false,
    }
}

/// Whether a path opens a long-lived stream, such as a watch. Such requests have a separate limit,
/// so that they cannot use up the permits of other requests.
fn is_subscription(path: &str) -> bool {
    match path
        .strip_prefix("/cirrus.v1.")
        .and_then(|name| name.split_once('/'))
    {
        Some((_service, method)) => matches!(
            method,
            "Subscribe" | "Watch" | "Follow" | "FollowLogs" | "FollowAudit"
        ),
        None => has_events(path),
    }
}
