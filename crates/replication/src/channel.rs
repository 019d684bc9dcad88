//! Opens gRPC connections to other nodes.

use std::time::Duration;

use cirrus_machine::Connector;
use tonic::transport::{Channel, Endpoint};

/// Returns a connection to the node at `address`, which is opened when it is first used. Its settings limit how long a dead connection can
/// go unnoticed.
///
/// # Errors
/// If the address does not have the form host:port.
pub fn channel(connector: &Connector, address: &str) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(Duration::from_secs(1))
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(2))
        .keep_alive_while_idle(true)
        .initial_stream_window_size(8 * 1024 * 1024)
        .initial_connection_window_size(16 * 1024 * 1024);
    Ok(connector.channel(&endpoint))
}
