//! What the nodes of a cluster say to each other. The gateway has checked that the sender is a
//! node. A forwarded command carries its caller, and its shard decides again.

mod forwarder;
mod service;
mod streams;
mod transit;

use std::sync::Arc;

use cirrus_gateway::{Gateway, Peer};
use cirrus_replication::Replication;
use http::HeaderMap;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub(crate) use self::forwarder::GrpcForwarder;
pub(crate) use self::service::service;
pub(crate) use self::transit::PeerTransit;
use cirrus_listener::{HeaderCredentials, Opened};

/// Serves links, the connections on which other nodes send Raft messages. Dropping the future
/// closes them.
pub(crate) async fn serve_links(
    replication: Arc<Replication>,
    gateway: Arc<Gateway>,
    mut accepted: mpsc::Receiver<Opened>,
) {
    let mut open = JoinSet::new();
    loop {
        tokio::select! {
            Some(link) = accepted.recv() => if is_from_peer(&gateway, &link) {
                let certificate = link.state.certificate();
                let certified_id = certificate.and_then(|certificate| certificate.node_id());
                open.spawn(replication.serve_link(link, certified_id));
            },
            Some(_) = open.join_next() => {}
            // The listener and all links are closed.
            else => return,
        }
    }
}

/// Returns whether a link was opened by a current or removed node of this cluster. A link has no
/// headers, so only its connection is authenticated.
fn is_from_peer(gateway: &Gateway, link: &Opened) -> bool {
    let credentials = HeaderCredentials {
        headers: &HeaderMap::new(),
        connection: Some(&link.state),
    };
    gateway
        .authenticate_peer(&credentials, Peer::MemberOrRemoved, "a link")
        .is_ok()
}
