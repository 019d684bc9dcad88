//! gRPC calls to known nodes. Each call names its receiver, and goes by way of a third node if the
//! link to the receiver is broken.
//!
//! An address may lead to the wrong node for a while, for example because a name is stale. A
//! connection that was opened then would stay wrong for good. So it is dropped as soon as its other
//! end says that it is another node. Earlier versions do not say that. Therefore it is also
//! replaced whenever the link to the node is opened again, which only succeeds once the address is
//! right.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cirrus_platform::Connector;
use cirrus_proto::{
    CLUSTER_METADATA, Failure, NODE_METADATA, PASS_TO_METADATA, RECEIVER_METADATA, Reason,
    message_with_causes, was_never_sent,
};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower_service::Service;

use crate::health::contacts::{Contacts, Reachability};
use crate::node::Node;
use crate::transport::channel::{Windows, channel_with};
use crate::transport::peers::Peers;

/// The node for which a call is meant, and where it is expected.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Recipient {
    /// The node's id.
    pub node_id: u64,
    /// Its gRPC address, in the form host:port.
    pub address: Arc<str>,
}

impl Recipient {
    /// Returns the leader that a NOT_LEADER names.
    pub fn leader_in(failure: &Failure) -> Option<Recipient> {
        let address = failure.metadata.get("leader")?;
        if address.is_empty() {
            return None;
        }
        let node_id = failure.metadata.get("leader_node_id")?.parse().ok()?;
        Some(Recipient {
            node_id,
            address: address.as_str().into(),
        })
    }
}

impl From<&Node> for Recipient {
    fn from(node: &Node) -> Recipient {
        Recipient {
            node_id: node.node_id,
            address: node.address.as_str().into(),
        }
    }
}

/// Leaves out the address, since failures that name a recipient also reach end users.
impl std::fmt::Display for Recipient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "node {}", self.node_id)
    }
}

/// One connection to each other node, opened when it is first needed. Clones share the connections.
#[derive(Clone)]
pub struct NodeChannels(Arc<Pool>);

struct Pool {
    peers: Arc<Peers>,
    connector: Connector,
    windows: Windows,
    open: Mutex<BTreeMap<u64, Arc<Connection>>>,
}

struct Connection {
    destination: Destination,
    channel: Channel,
}

/// Where a connection to a node leads. Once a node has another destination, its connections and
/// their streams must be replaced, since they may lead to the wrong node.
#[derive(PartialEq, Eq)]
pub struct Destination {
    address: Arc<str>,
    /// How often the link to the node has been opened.
    link_openings: u64,
}

impl Destination {
    fn of(recipient: &Recipient, contacts: &Contacts) -> Destination {
        Destination {
            address: recipient.address.clone(),
            link_openings: contacts.openings(recipient.node_id),
        }
    }
}

/// What gRPC clients use to call one node. A call that certainly did not arrive fails with
/// NO_LEADER.
#[derive(Clone)]
pub struct NodeChannel {
    pool: Arc<Pool>,
    recipient: Recipient,
    may_detour: bool,
}

impl NodeChannels {
    pub(crate) fn new(peers: Arc<Peers>, connector: Connector, windows: Windows) -> NodeChannels {
        NodeChannels(Arc::new(Pool {
            peers,
            connector,
            windows,
            open: Mutex::default(),
        }))
    }

    /// Returns the channel to a node.
    pub fn to(&self, recipient: &Recipient) -> NodeChannel {
        NodeChannel {
            pool: self.0.clone(),
            recipient: recipient.clone(),
            may_detour: true,
        }
    }

    /// Returns a channel that never goes by way of a third node, so that a call which is passed on
    /// cannot go round in circles.
    ///
    /// # Errors
    /// NO_LEADER if the node is not known.
    pub fn straight_to(&self, node_id: u64) -> Result<NodeChannel, Failure> {
        Ok(NodeChannel {
            pool: self.0.clone(),
            recipient: self.0.recipient(node_id)?,
            may_detour: false,
        })
    }

    /// Returns a node's present destination; `None` while the link to it is known to be broken.
    pub fn direct_destination(&self, recipient: &Recipient) -> Option<Destination> {
        let contacts = self.0.peers.contacts();
        match contacts.reachability_of(recipient.node_id, Instant::now()) {
            Reachability::Direct | Reachability::Unknown => {
                Some(Destination::of(recipient, &contacts))
            }
            Reachability::Through(_) | Reachability::Blocked => None,
        }
    }
}

fn unreached(node: impl std::fmt::Display, problem: &str) -> Failure {
    Failure::new(
        Reason::NoLeader,
        format!("{node} is unreachable ({problem}); check `cirrus status`"),
    )
    .retry_after(Duration::from_millis(100))
}

impl Pool {
    /// Returns a known node with its most likely address.
    fn recipient(&self, node_id: u64) -> Result<Recipient, Failure> {
        let node = self
            .peers
            .node(node_id)
            .ok_or_else(|| unreached(format!("node {node_id}"), "the node's address is unknown"))?;
        Ok(Recipient {
            node_id,
            address: self.peers.addresses(&node).swap_remove(0).into(),
        })
    }

    /// Returns the connection to a node. Replaces it first if the node's destination has changed.
    fn connection(&self, to: &Recipient) -> Result<Arc<Connection>, Failure> {
        let destination = Destination::of(to, &self.peers.contacts());
        let mut open = self.open.lock();
        if let Some(connection) = open.get(&to.node_id)
            && connection.destination == destination
        {
            return Ok(connection.clone());
        }

        let connector = self.connector.to_node(to.node_id);
        let channel = channel_with(&connector, &to.address, self.windows).map_err(|error| {
            Failure::invalid_field("address", format!("{:?}: {error}", to.address))
        })?;
        let connection = Arc::new(Connection {
            destination,
            channel,
        });

        open.retain(|node_id, _| !self.peers.is_removed(*node_id));
        open.insert(to.node_id, connection.clone());
        Ok(connection)
    }

    /// Takes a connection out of the pool, unless it has already been replaced.
    fn discard(&self, connection: &Arc<Connection>) {
        let mut open = self.open.lock();
        open.retain(|_, other| !Arc::ptr_eq(other, connection));
    }

    /// Chooses the node to which a call for `recipient` is sent first, and writes the headers that
    /// name the sender and the receivers.
    fn route(
        &self,
        recipient: Recipient,
        may_detour: bool,
        headers: &mut HeaderMap,
    ) -> Result<Recipient, Failure> {
        // A call that this node passes on still has the header of its first hop.
        headers.remove(PASS_TO_METADATA);
        let next_hop = match self.peers.reachability_of(recipient.node_id) {
            Reachability::Through(other_id) if may_detour => {
                headers.insert(PASS_TO_METADATA, recipient.node_id.into());
                self.recipient(other_id)?
            }
            // The connection may still look open, but a write that vanishes in it has an unknown
            // outcome.
            Reachability::Blocked => {
                let problem = "the node is running, but the connection to it is broken";
                return Err(unreached(&recipient, problem));
            }
            Reachability::Direct | Reachability::Through(_) | Reachability::Unknown => recipient,
        };

        headers.insert(RECEIVER_METADATA, next_hop.node_id.into());
        headers.insert(NODE_METADATA, self.peers.own().node_id.into());
        if let Some(cluster_id) = self.peers.cluster_id() {
            let value = HeaderValue::from_str(cluster_id).map_err(Failure::internal)?;
            headers.insert(CLUSTER_METADATA, value);
        }
        Ok(next_hop)
    }
}

impl NodeChannel {
    /// Returns the same channel, but it never goes by way of a third node.
    #[must_use]
    pub fn without_detour(self) -> NodeChannel {
        NodeChannel {
            may_detour: false,
            ..self
        }
    }

    /// Makes one call, directly or by way of a third node.
    async fn send(self, mut request: Request<Body>) -> Result<Response<Body>, Status> {
        let NodeChannel {
            pool,
            recipient,
            may_detour,
        } = self;
        let next_hop = pool.route(recipient, may_detour, request.headers_mut())?;
        let connection = pool.connection(&next_hop)?;

        let mut channel = connection.channel.clone();
        let sending = async move {
            std::future::poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        };
        let response = match sending.await {
            Ok(response) => response,
            Err(error) => {
                let status = Status::from_error(error.into());
                if was_never_sent(&status) {
                    return Err(unreached(&next_hop, &message_with_causes(&status)).into());
                }
                return Err(status);
            }
        };

        // A connection that leads to the wrong node would do so for good.
        if let Some(status) = Status::from_header_map(response.headers())
            && let Some(failure) = Failure::from_status(&status)
            && matches!(failure.reason, Reason::WrongNode | Reason::WrongCluster)
        {
            pool.discard(&connection);
            return Err(unreached(&next_hop, &failure.message).into());
        }
        Ok(response)
    }
}

impl Service<Request<Body>> for NodeChannel {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        // Which connection must be ready depends on the way, which each call chooses anew.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}
