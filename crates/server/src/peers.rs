//! Connections to the public services of other nodes. Pipelines and SQL streams each have their own [`Peers`], with one connection to each
//! node. A connection is opened when it is first needed.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cirrus_machine::Connector;
use cirrus_proto::Failure;
use tonic::transport::{Channel, Endpoint};

use crate::grpc::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};

/// If a node does not accept a connection within this time, it counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A node that has been silent for this interval gets a ping, and is disconnected if it does not answer within the timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Flow-control window of a forwarded stream: the maximum size of its unread data, in bytes.
const RELAYED_WINDOW_BYTES: u32 = 256 * 1024;

/// Connections by address. Cheap to clone; all clones share the same connections.
#[derive(Clone)]
pub(crate) struct Peers {
    connector: Connector,
    channels: Arc<Mutex<HashMap<String, Channel>>>,
    stream_window_bytes: u32,
    connection_window_bytes: u32,
}

impl Peers {
    /// Creates connections for streams whose readers keep up.
    pub(crate) fn new(connector: Connector) -> Peers {
        Peers {
            connector,
            channels: Arc::default(),
            stream_window_bytes: STREAM_WINDOW_BYTES,
            connection_window_bytes: CONNECTION_WINDOW_BYTES,
        }
    }

    /// Creates connections for at most `streams_max` streams whose readers may stall. Each connection's flow-control window has room for
    /// the unread data of all of them, so that a stalled stream does not block the others.
    pub(crate) fn for_slow_streams(connector: Connector, streams_max: usize) -> Peers {
        let streams_max = u32::try_from(streams_max).unwrap_or(u32::MAX);
        Peers {
            connector,
            channels: Arc::default(),
            stream_window_bytes: RELAYED_WINDOW_BYTES,
            // HTTP/2 allows no larger window.
            connection_window_bytes: RELAYED_WINDOW_BYTES.saturating_mul(streams_max).min((1 << 31) - 1),
        }
    }

    /// Returns the connection to the node at `address` (host:port).
    pub(crate) fn channel(&self, address: &str) -> Result<Channel, Failure> {
        let mut channels = self.channels.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| Failure::internal(format!("a node's address, {address}, is unusable: {error}")))?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.connection_window_bytes);
        let channel = self.connector.channel(&endpoint);
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}
