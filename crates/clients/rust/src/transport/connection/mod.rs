//! Opens an HTTP/2 connection to a node, pings the node, and notices when the connection is lost.
//!
//! tonic only encodes and decodes streams here; this module transports the messages. tonic's own
//! channel would pass every request to a worker task, which passes it to hyper's connection task,
//! which spawns a task that waits for the answer. Here, the caller's task writes into the
//! connection's send buffer, and the answer wakes it directly.
//!
//! Each connection has one task, which drives the socket and sends pings. The task ends when the
//! peer closes the connection, when a ping is not answered in time, or when the last handle is
//! dropped. Every request in flight then fails immediately.

mod body;
mod duplex;
mod exchange;
mod socket;
mod unary;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use cirrus_platform::Http2Backpressure;
use cirrus_proto::CLUSTER_METADATA;
pub(crate) use duplex::Duplex;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, PingPong, SendStream};
use http::{HeaderName, HeaderValue, Request, Uri};
use socket::Socket;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::{Authorization, ClientConfig};

/// Flow-control windows: bytes that a node may send before a caller has read them, for one answer
/// and for the whole connection.
const STREAM_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Number of requests that may be sent before the node has announced its limit on concurrent
/// requests.
const INITIAL_STREAMS: usize = 200;

/// A handle to an open connection; cheap to clone.
#[derive(Clone)]
pub(crate) struct Connection {
    requests: SendRequest<Bytes>,
    /// The scheme and authority of every request: `http://host:port`.
    origin: Uri,
    cluster: ClusterName,
    authorization: Authorization,
    ended: Arc<AtomicBool>,
}

/// The cluster's id, sent with every request once it is known.
pub(crate) type ClusterName = Arc<OnceLock<HeaderValue>>;

impl Connection {
    /// Connects, and waits until the node has answered a ping. Without the ping, a frozen process
    /// would seem to be running, since the kernel still accepts connections for it. `silent` is set
    /// when a later ping is not answered.
    pub(crate) async fn open(
        address: &str,
        config: &ClientConfig,
        cluster: &ClusterName,
        silent: &Arc<AtomicBool>,
    ) -> Result<Connection, String> {
        let origin: Uri = format!("http://{address}")
            .parse()
            .map_err(|error| format!("invalid address: {error}"))?;
        let dialing = Self::dial(address, origin, config, cluster, silent);
        match timeout(config.connect_timeout, dialing).await {
            Ok(dialed) => dialed,
            Err(_) => Err(format!(
                "connecting timed out after {} ms",
                config.connect_timeout.as_millis()
            )),
        }
    }

    /// Like [`Connection::open`], without a time limit. Starts the connection's task.
    async fn dial(
        address: &str,
        origin: Uri,
        config: &ClientConfig,
        cluster: &ClusterName,
        silent: &Arc<AtomicBool>,
    ) -> Result<Connection, String> {
        let socket = config
            .connector
            .connect(address)
            .await
            .map_err(|error| error.to_string())?;

        let arrivals = Arc::new(AtomicU64::new(0));
        let (requests, mut connection) = h2::client::Builder::new()
            .enable_push(false)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(INITIAL_STREAMS)
            // Late answers to cancelled calls count towards these two limits over the connection's
            // whole life, and would close it. The windows and `Http2Backpressure` still limit what
            // a node can send.
            .max_local_error_reset_streams(None)
            .data_frame_budget(usize::MAX)
            .handshake::<_, Bytes>(Socket {
                stream: Http2Backpressure::client(socket),
                arrivals: Arc::clone(&arrivals),
            })
            .await
            .map_err(|error| error.to_string())?;

        // The ping makes progress only while the connection is polled.
        let mut pings = connection
            .ping_pong()
            .expect("invariant: ping_pong is taken once");
        tokio::select! {
            ended = &mut connection => {
                return Err(match ended {
                    Ok(()) => "the node closed the connection".to_owned(),
                    Err(error) => error.to_string(),
                });
            }
            answer = pings.ping(Ping::opaque()) => {
                answer.map_err(|error| error.to_string())?;
            }
        }

        let ended = Arc::new(AtomicBool::new(false));
        let keepalive = Keepalive {
            interval: config.keepalive_interval,
            timeout: config.keepalive_timeout,
            arrivals,
            silent: Arc::clone(silent),
        };
        tokio::spawn(drive(
            connection,
            pings,
            keepalive,
            Arc::clone(&ended),
            address.to_owned(),
        ));
        Ok(Connection {
            requests,
            origin,
            cluster: Arc::clone(cluster),
            authorization: config.authorization.clone(),
            ended,
        })
    }

    /// Returns the scheme and authority for requests on this connection.
    pub(crate) fn origin(&self) -> Uri {
        self.origin.clone()
    }

    pub(crate) fn authorization(&self) -> &Authorization {
        &self.authorization
    }

    /// Sends a request's headers, with the cluster's id and the credentials. `end_of_stream` means
    /// that no body follows.
    fn open_stream(
        &mut self,
        mut request: Request<()>,
        end_of_stream: bool,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), h2::Error> {
        if let Some(cluster) = self.cluster.get() {
            request.headers_mut().insert(
                const { HeaderName::from_static(CLUSTER_METADATA) },
                cluster.clone(),
            );
        }
        if let Some((name, value)) = self.authorization.header() {
            request.headers_mut().insert(name, value);
        }
        self.requests
            .send_request(request, end_of_stream)
            .inspect_err(|error| {
                // The node is closing the connection, so the next request needs a new one.
                if error.is_go_away() {
                    self.ended.store(true, Ordering::Release);
                }
            })
    }

    /// Whether the connection can still take new requests.
    pub(crate) fn is_open(&self) -> bool {
        !self.ended.load(Ordering::Acquire)
    }

    /// Like [`Connection::is_open`], but also finds out whether the node has announced that it will
    /// close the connection.
    pub(crate) fn accepts_streams(&mut self) -> bool {
        let readiness = self
            .requests
            .poll_ready(&mut Context::from_waker(Waker::noop()));
        if matches!(readiness, Poll::Ready(Err(_))) {
            self.ended.store(true, Ordering::Release);
        }
        self.is_open()
    }
}

struct Keepalive {
    interval: Duration,
    timeout: Duration,
    arrivals: Arc<AtomicU64>,
    /// Whether a ping was not answered, because the node has stopped or is unreachable.
    silent: Arc<AtomicBool>,
}

/// The connection's task: drives the socket, and pings the node, until the connection is lost.
async fn drive(
    mut connection: h2::client::Connection<Socket, Bytes>,
    mut pings: PingPong,
    keepalive: Keepalive,
    has_ended: Arc<AtomicBool>,
    address: String,
) {
    let mut ticks = interval(keepalive.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The first tick comes at once, but the node has just answered a ping.
    ticks.tick().await;

    loop {
        tokio::select! {
            biased;
            ended = &mut connection => {
                let error = ended.err().map(tracing::field::display);
                tracing::debug!(address, error, "connection ended");
                break;
            }
            _ = ticks.tick() => {}
        }

        let mut ping = pin!(pings.ping(Ping::opaque()));
        let is_alive = loop {
            let arrivals = keepalive.arrivals.load(Ordering::Relaxed);
            tokio::select! {
                biased;
                _ = &mut connection => break false,
                answer = timeout(keepalive.timeout, &mut ping) => match answer {
                    Ok(answer) => break answer.is_ok(),
                    // The answer to the ping arrives after all data that the node sent earlier. A
                    // caller that reads slowly, such as a pager, delays it, so keep the connection
                    // as long as data keeps arriving.
                    Err(_) if keepalive.arrivals.load(Ordering::Relaxed) != arrivals => {}
                    Err(_) => {
                        tracing::debug!(address, "connection closed: a ping was not answered");
                        keepalive.silent.store(true, Ordering::Relaxed);
                        break false;
                    }
                },
            }
        };
        if !is_alive {
            break;
        }
    }

    // Set this before the requests in flight fail, so that retries do not pick this connection.
    has_ended.store(true, Ordering::Release);
    drop(connection);
}
