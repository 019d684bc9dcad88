//! Settings of a client.

use std::time::Duration;

use cirrus_platform::{Connector, SystemClock};

use crate::Authorization;

/// Settings that determine how a [`Client`](crate::Client) finds a cluster and talks to it.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// gRPC addresses, host:port, of some nodes of the cluster. One reachable node is enough, since
    /// it reports the addresses of all others.
    pub endpoints: Vec<String>,
    /// Maximum time that a request may take, including all its attempts.
    pub timeout: Duration,
    /// The id of the expected cluster. Nodes of any other cluster refuse every request. `None`: use
    /// the cluster of the first node that answers.
    pub cluster_id: Option<String>,
    /// After this time without an answer, a request moves to another node, unless its own says that
    /// it is ready. A slow request on a healthy node has all of `timeout`. This only applies to
    /// requests that may be sent again: reads, and writes with a request id.
    pub attempt_timeout: Duration,
    /// Maximum time for connecting to a node, including the answer to the first ping.
    pub connect_timeout: Duration,
    /// Time between pings on an open connection.
    pub keepalive_interval: Duration,
    /// Maximum time for the answer to a ping. After that the connection is closed, since the node
    /// has stopped or is unreachable.
    pub keepalive_timeout: Duration,
    /// Whether to add a request id to every mutating request without one, so that it can be sent
    /// again safely.
    pub request_ids: bool,
    /// Number of HTTP/2 connections to each node.
    pub connections_per_node: usize,
    /// The pause before the second attempt. It doubles for each further attempt.
    pub backoff_min: Duration,
    /// Maximum pause between attempts.
    pub backoff_max: Duration,
    /// Minimum time between requests for the shard map.
    pub refresh_interval_min: Duration,
    /// A request that finds the shard map older than this refreshes it in the background. So the
    /// client learns of new nodes while those that it knows still answer.
    pub refresh_interval_max: Duration,
    /// The token or the password. [`ClientConfig::with_credentials`] sets it.
    pub authorization: Authorization,
    /// Opens the connections. The default uses plain TCP, and [`ClientConfig::with_credentials`]
    /// adds TLS.
    pub connector: Connector,
    /// The clock for the time that request ids state. It may be wrong.
    pub clock: SystemClock,
}

impl ClientConfig {
    /// Returns the default settings, for a cluster with these nodes.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Self {
        ClientConfig {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            ..ClientConfig::default()
        }
    }
}

impl Default for ClientConfig {
    fn default() -> Self {
        ClientConfig {
            endpoints: vec!["127.0.0.1:7100".to_owned()],
            timeout: Duration::from_secs(10),
            cluster_id: None,
            attempt_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
            keepalive_interval: Duration::from_millis(500),
            keepalive_timeout: Duration::from_millis(1500),
            request_ids: true,
            connections_per_node: 1,
            backoff_min: Duration::from_millis(5),
            backoff_max: Duration::from_millis(200),
            refresh_interval_min: Duration::from_millis(100),
            refresh_interval_max: Duration::from_secs(30),
            authorization: Authorization::default(),
            connector: Connector::default(),
            clock: SystemClock::default(),
        }
    }
}
