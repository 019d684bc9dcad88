//! Keeps this node's stream to each other node.
//!
//! No request waits for a stream. The first one has it opened in the background, and gets a call of
//! its own meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_proto::internal::v1::node_client::NodeClient;
use cirrus_replication::{Destination, MESSAGE_BYTES_MAX, NodeChannel, NodeChannels, Recipient};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::sender::RequestSender;

/// The minimum time between two attempts to open a stream to the same node.
const OPENING_INTERVAL: Duration = Duration::from_secs(1);

/// The streams to other nodes. Dropping the pool closes them.
pub(crate) struct StreamPool {
    channels: NodeChannels,
    by_node: Mutex<BTreeMap<u64, PooledStream>>,
}

/// A stream, which is replaced whenever its connection is.
struct PooledStream {
    sender: Arc<RequestSender>,
    destination: Destination,
    opened_at: Instant,
}

impl Drop for PooledStream {
    fn drop(&mut self) {
        self.sender.close();
    }
}

impl StreamPool {
    pub(crate) fn new(channels: NodeChannels) -> StreamPool {
        StreamPool {
            channels,
            by_node: Mutex::default(),
        }
    }

    /// Returns the stream to a node. If there is no usable one, begins to open one for later
    /// requests. While the link to the node is broken, there is none: the way around it may change
    /// from one request to the next.
    pub(crate) fn to(&self, recipient: &Recipient) -> Option<Arc<RequestSender>> {
        let destination = self.channels.direct_destination(recipient)?;

        let mut by_node = self.by_node.lock();
        if let Some(stream) = by_node.get(&recipient.node_id) {
            if stream.destination == destination && !stream.sender.is_closed() {
                return Some(stream.sender.clone());
            }
            if !stream.may_be_replaced() {
                return None;
            }
        }

        // This forgets the nodes that have left the cluster.
        by_node.retain(|_, stream| !(stream.sender.is_closed() && stream.may_be_replaced()));

        let sender = Arc::new(RequestSender::default());
        let channel = self.channels.to(recipient).without_detour();
        tokio::spawn(open_and_receive(channel, sender.clone()));
        let stream = PooledStream {
            sender,
            destination,
            opened_at: Instant::now(),
        };
        by_node.insert(recipient.node_id, stream);
        None
    }
}

impl PooledStream {
    fn may_be_replaced(&self) -> bool {
        self.opened_at.elapsed() >= OPENING_INTERVAL
    }
}

/// Runs a stream until it has ended.
async fn open_and_receive(channel: NodeChannel, sender: Arc<RequestSender>) {
    let mut client = NodeClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    match client.execute_stream(sender.batches()).await {
        Ok(responses) => sender.receive(responses.into_inner()).await,
        Err(status) => {
            tracing::debug!(%status, "cannot open a stream of requests to another node");
            sender.close();
        }
    }
}
