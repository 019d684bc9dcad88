//! Opens gRPC connections to other nodes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use cirrus_platform::{Connector, Http2Backpressure, Stream};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long further attempts to connect fail at once after one has timed out.
const REDIAL_PAUSE: Duration = Duration::from_millis(100);

/// The flow-control windows of a connection: how many bytes the other node may send before this one
/// has read them.
#[derive(Clone, Copy, Debug)]
pub struct Windows {
    /// For each call.
    pub stream_bytes: u32,
    /// For all calls together.
    pub connection_bytes: u32,
}

impl Windows {
    /// For answers that are read at once.
    pub const WIDE: Windows = Windows {
        stream_bytes: 8 << 20,
        connection_bytes: 16 << 20,
    };

    /// For at most `streams_max` streams whose readers may stall. The connection has room for the
    /// unread data of all of them, so that a stalled stream does not block the others.
    pub fn for_slow_streams(streams_max: usize) -> Windows {
        let stream_bytes = 256u32 << 10;
        let streams_max = u32::try_from(streams_max).unwrap_or(u32::MAX);
        // HTTP/2 allows no larger window.
        Windows {
            stream_bytes,
            connection_bytes: stream_bytes.saturating_mul(streams_max).min((1 << 31) - 1),
        }
    }
}

/// Returns a connection to whichever node has `address`, which is opened when it is first used. Its
/// settings limit how long a dead connection can go unnoticed. Calls to a known node use
/// [`NodeChannels`](crate::NodeChannels) instead.
///
/// # Errors
/// If the address does not have the form host:port.
pub fn channel(connector: &Connector, address: &str) -> Result<Channel, tonic::transport::Error> {
    channel_with(connector, address, Windows::WIDE)
}

pub(crate) fn channel_with(
    connector: &Connector,
    address: &str,
    windows: Windows,
) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(2))
        .keep_alive_while_idle(true)
        // Late answers to cancelled calls must not close the connection. h2 counts them over the
        // connection's whole life: as errors if it has forgotten the call, and otherwise as small
        // frames that nobody has read. Only the first of these limits can be lifted here.
        // `Http2Backpressure` takes its place.
        .http2_max_concurrent_reset_streams(0)
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(windows.stream_bytes)
        .initial_connection_window_size(windows.connection_bytes);
    Ok(with_shared_timeout(connector.clone()).channel(&endpoint))
}

/// Limits the time for connecting. tonic makes one attempt for each waiting call, one after the
/// other, so the tenth call to a silent address would wait for ten timeouts. With this connector,
/// all waiting calls fail with the first.
fn with_shared_timeout(connector: Connector) -> Connector {
    let last_timeout: Arc<Mutex<Option<Instant>>> = Arc::default();
    Connector::new(Arc::new(move |address, _| {
        let connector = connector.clone();
        let last_timeout = last_timeout.clone();
        async move { connect_in_time(&connector, &address, &last_timeout).await }.boxed()
    }))
}

/// Connects within [`CONNECT_TIMEOUT`]. Fails at once if another attempt has just timed out.
async fn connect_in_time(
    connector: &Connector,
    address: &str,
    last_timeout: &Mutex<Option<Instant>>,
) -> io::Result<Box<dyn Stream>> {
    let timed_out = || {
        let problem = format!("no connection within {} ms", CONNECT_TIMEOUT.as_millis());
        io::Error::new(io::ErrorKind::TimedOut, problem)
    };

    let timed_out_at = *last_timeout.lock();
    if timed_out_at.is_some_and(|at| at.elapsed() < REDIAL_PAUSE) {
        return Err(timed_out());
    }

    match tokio::time::timeout(CONNECT_TIMEOUT, connector.connect(address)).await {
        Ok(connected) => Ok(Box::new(Http2Backpressure::client(connected?))),
        Err(_elapsed) => {
            *last_timeout.lock() = Some(Instant::now());
            Err(timed_out())
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::StatusRequest;
    use cirrus_proto::v1::cluster_client::ClusterClient;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_to_a_silent_address_all_fail_after_one_timeout() {
        let silent = Connector::new(Arc::new(|_, _| std::future::pending().boxed()));
        let channel = channel(&silent, "node-2:7100").unwrap();
        let began = Instant::now();
        let call = async |_| {
            ClusterClient::new(channel.clone())
                .status(StatusRequest::default())
                .await
                .unwrap_err()
        };
        let refusals = futures::future::join_all((0..20).map(call)).await;
        assert!(
            refusals.iter().all(cirrus_proto::was_never_sent),
            "{refusals:?}"
        );
        assert!(
            began.elapsed() < 2 * CONNECT_TIMEOUT,
            "{:?}",
            began.elapsed()
        );
    }
}
