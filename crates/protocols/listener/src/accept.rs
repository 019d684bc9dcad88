//! Accepts a limited number of connections.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cirrus_gateway::drain::OpenPort;
use cirrus_platform::requesters::Requester;
use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::tcp;
use cirrus_proto::LINK_FIRST_BYTE;
use cirrus_tls::{Listener, Tls, WebCertificate};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior};

use super::state::ConnectionState;
use super::table::{ConnectionTable, Protocol};
use super::transport::{Handshake, Opened};

/// How long to wait after a connection could not be accepted, for example because the process has
/// no file descriptors left.
const ACCEPT_RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100));

/// Maximum number of connections that have sent their first byte and wait for the gRPC server to
/// take them over.
const ACCEPTED_MAX: usize = 16;

/// A listening socket with a limited number of open connections.
pub struct Connections {
    listener: TcpListener,
    public_listener: Option<TcpListener>,
    web_certificate: Option<Arc<WebCertificate>>,
    table: Arc<ConnectionTable>,
    next_number: u64,
    checks: Interval,
}

/// How long a port accepts connections.
pub enum PortLifetime {
    /// The node's stop closes it, which ends the stream of its connections.
    UntilStop(OpenPort),
    /// It stays open while the node stops, so that probes are answered.
    ThroughStop,
}

/// An accepted connection. It occupies one of the listener's [`ConnectionTable`] until it is
/// dropped.
pub(crate) struct Connection {
    /// Shared only with the rare probes of its [`Requester`].
    stream: Arc<Mutex<TcpStream>>,
    number: u64,
    state: Arc<ConnectionState>,
    table: Arc<ConnectionTable>,
    /// Whether it has arrived at the public port.
    pub(crate) is_public: bool,
}

/// Accepts a connection at an optional port. Without the port, this never returns.
async fn accept_if_open(listener: Option<&TcpListener>) -> io::Result<(TcpStream, SocketAddr)> {
    match listener {
        Some(listener) => listener.accept().await,
        None => std::future::pending().await,
    }
}

impl Connections {
    /// Accepts connections from a listener. The number of slots limits how many are open at the
    /// same time.
    pub fn new(listener: TcpListener, table: impl Into<Arc<ConnectionTable>>) -> Connections {
        let table: Arc<ConnectionTable> = table.into();
        let mut checks = tokio::time::interval(table.timeouts.check_interval);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Connections {
            listener,
            public_listener: None,
            web_certificate: None,
            table,
            next_number: 0,
            checks,
        }
    }

    /// Also accepts connections at a port for end users, if there is one. Both share the slots.
    pub fn with_public_port(mut self, listener: Option<TcpListener>) -> Connections {
        self.public_listener = listener;
        self
    }

    /// Shows end users this certificate instead of the node's: at the public port, or else at the
    /// only one.
    pub fn with_web_certificate(mut self, certificate: Option<Arc<WebCertificate>>) -> Connections {
        self.web_certificate = certificate;
        self
    }

    /// Chooses how to answer a connection's handshake. `None` if its port has no certificate.
    fn handshake(&self, connection: &Connection, tls: Option<&Arc<Tls>>) -> Option<Handshake> {
        let is_for_end_users = connection.is_public || self.public_listener.is_none();
        if is_for_end_users && let Some(certificate) = &self.web_certificate {
            return Some(Handshake::Web(Arc::clone(certificate)));
        }

        let listener = if self.table.protocol == Protocol::Http1 {
            Listener::Http
        } else {
            Listener::Grpc
        };
        Some(Handshake::Node(Arc::clone(tls?), listener))
    }

    /// Accepts the next connection. If no slot is free, closes the new connection immediately, so
    /// that its peer gets an error. If the connection were left in the listener's queue, the node
    /// would seem to hang. While it waits, it regularly closes connections that make no progress.
    pub(crate) async fn next(&mut self) -> (Connection, SocketAddr) {
        let mut retries = ACCEPT_RETRY.start();
        loop {
            let may_accept = self.table.may_accept();
            let public_listener = self.public_listener.as_ref();
            let (accepted, is_public) = tokio::select! {
                accepted = self.listener.accept(), if may_accept => (accepted, false),
                accepted = accept_if_open(public_listener), if may_accept => (accepted, true),
                () = self.table.has_left.notified(), if !may_accept => continue,
                _ = self.checks.tick() => {
                    self.table.check();
                    continue;
                }
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    if !is_of_one_connection(&error) {
                        self.table.accept_failures.record(&error, Instant::now());
                        if retries.attempt() == 1 {
                            tracing::warn!(
                                %error,
                                "this node cannot accept connections, and keeps trying; check \
                                 its limit of open files (ulimit -n) and its free memory"
                            );
                        }
                        retries.pause().await;
                    }
                    continue;
                }
            };

            if let Err(error) = self.configure(&stream) {
                tracing::debug!(%error, %address, "the connection closed before it was served");
                continue;
            }
            let number = self.next_number;
            self.next_number += 1;
            let Some(state) = self.table.take(number, &stream) else {
                continue;
            };
            state.peer.get_or_init(|| address);

            let connection = Connection {
                stream: Arc::new(Mutex::new(stream)),
                number,
                state,
                table: Arc::clone(&self.table),
                is_public,
            };
            return (connection, address);
        }
    }

    /// Makes sure that a connection ends if its client's machine vanishes.
    fn configure(&self, stream: &TcpStream) -> io::Result<()> {
        tcp::configure(stream)?;
        // The kernel must not close a connection whose client may still leave its answers unread.
        if self.table.timeouts.idle <= tcp::SILENCE_MAX {
            tcp::limit_retransmission(stream)?;
        }
        Ok(())
    }

    /// Returns client connections as a stream. Links, the connections on which other nodes send
    /// Raft messages, go to `links` instead. They remain open after the listener has closed, since
    /// a stopping node needs their messages to finish its requests.
    ///
    /// Dropping the stream closes the listener, if `lifetime` has not ended before.
    pub fn into_stream(
        self,
        lifetime: PortLifetime,
        links: Option<mpsc::Sender<Opened>>,
        tls: Option<Arc<Tls>>,
    ) -> impl futures::Stream<Item = Opened> {
        let (clients, accepted) = mpsc::channel(ACCEPTED_MAX);
        let accepting = async move {
            let mut open = JoinSet::new();
            // Declared last, so that the listener is dropped before the connections in `open`.
            let mut connections = self;
            loop {
                // Accept only once `clients` has room, which is all that the reservation is for.
                // Until then, new connections wait in the kernel, where they cannot displace those
                // that the server has not read yet.
                let next = async {
                    drop(clients.reserve().await);
                    connections.next().await
                };
                let connection = tokio::select! {
                    (connection, _) = next => connection,
                    Some(_) = open.join_next() => continue,
                };

                let clients = clients.clone();
                let links = links.clone();
                let handshake = connections.handshake(&connection, tls.as_ref());
                open.spawn(async move {
                    match Opened::of(connection, handshake).await {
                        Ok(opened) => hand_over(opened, clients, links).await,
                        Err(error) => {
                            tracing::debug!(%error, "a connection ended before it was served");
                        }
                    }
                });
            }
        };

        // The stream owns this set. Dropping the stream therefore cancels the task that accepts
        // connections.
        let mut tasks = JoinSet::new();
        match lifetime {
            PortLifetime::UntilStop(port) => tasks.spawn(port.run(accepting)),
            PortLifetime::ThroughStop => tasks.spawn(accepting),
        };
        futures::stream::unfold((accepted, tasks), |(mut accepted, tasks)| async {
            let connection = accepted.recv().await?;
            Some((connection, (accepted, tasks)))
        })
    }
}

impl Connection {
    /// Returns the connection's state, which its requests and answers share.
    pub(crate) fn state(&self) -> &Arc<ConnectionState> {
        &self.state
    }

    /// Returns the connection's client, which does not keep the socket open.
    pub(crate) fn requester(&self) -> Requester {
        let stream = Arc::downgrade(&self.stream);
        Requester::new(move || match stream.upgrade() {
            Some(stream) => has_ended(&stream.lock()),
            None => true,
        })
    }

    /// Waits for the peer's first byte, without removing it from the stream.
    pub(crate) async fn first_byte(&mut self) -> io::Result<u8> {
        let mut first = [0];
        let mut buffer = ReadBuf::new(&mut first);
        match poll_fn(|context| self.stream.lock().poll_peek(context, &mut buffer)).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(first[0]),
        }
    }
}

/// Whether the peer has closed or reset a connection. The kernel reports that even while input is
/// unread, so this also works below TLS, and behind a pipeline.
fn has_ended(stream: &TcpStream) -> bool {
    match stream.ready(Interest::READABLE).now_or_never() {
        Some(Ok(readiness)) => readiness.is_read_closed(),
        Some(Err(_runtime_has_ended)) => true,
        None => false,
    }
}

/// Passes a link on to `links`, if the port accepts links, and any other connection to `clients`.
async fn hand_over(
    opened: Opened,
    clients: mpsc::Sender<Opened>,
    links: Option<mpsc::Sender<Opened>>,
) {
    // Sending fails only if the node has stopped.
    if let Some(links) = links
        && opened.first_byte == LINK_FIRST_BYTE
    {
        opened.state.becomes_link();
        let _ = links.send(opened).await;
    } else {
        let _ = clients.send(opened).await;
    }
}

/// Whether accepting failed because of a single connection, not because of the listening socket.
fn is_of_one_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
    )
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream.lock()).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.lock()).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream.lock()).poll_write_vectored(context, parts)
    }

    /// Returns true for HTTP/1, so that hyper does not copy the parts of an answer, but keeps them
    /// until they are sent. Only such parts can be counted. Returns false for HTTP/2, so that h2
    /// writes all answers that are ready in one system call. Otherwise it would write each payload
    /// of 256 bytes or more separately, to avoid copying it.
    fn is_write_vectored(&self) -> bool {
        self.table.protocol == Protocol::Http1
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream.lock()).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream.lock()).poll_shutdown(context)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.table.leave(self.number);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use cirrus_gateway::Answers;
    use cirrus_gateway::drain::{Drain, Phase};
    use cirrus_limiter::Tenant;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpSocket;

    use super::*;
    use crate::Timeouts;

    /// These times are so long that the tests close no connection by mistake, even on a slow
    /// machine.
    const TIMEOUTS: Timeouts = Timeouts {
        check_interval: Duration::from_millis(10),
        unfinished: Duration::from_secs(600),
        idle: Duration::from_secs(600),
        idle_when_full: Duration::from_secs(600),
    };
    const SOON: Duration = Duration::from_millis(50);
    const WITHIN: Duration = Duration::from_secs(30);

    async fn connections(
        protocol: Protocol,
        most: usize,
        timeouts: Timeouts,
    ) -> (Connections, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let table = ConnectionTable::new(
            "test",
            protocol,
            most,
            timeouts,
            Answers::new(1_000_000, 1_000_000),
        );
        (Connections::new(listener, table), address)
    }

    /// Whether the node has closed its side of the connection.
    async fn is_closed(client: &mut TcpStream) -> bool {
        tokio::time::timeout(WITHIN, client.read(&mut [0; 1]))
            .await
            .expect("it stays open")
            .unwrap_or(0)
            == 0
    }

    #[tokio::test]
    async fn the_kernel_watches_every_connection_for_a_vanished_machine() {
        let timeouts = Timeouts::new(tcp::SILENCE_MAX);
        for protocol in [Protocol::Http1, Protocol::Http2, Protocol::Pooled] {
            let (mut connections, address) = connections(protocol, 1, timeouts).await;
            let _client = TcpStream::connect(address).await.unwrap();
            let (connection, _) = connections.next().await;

            let stream = connection.stream.lock();
            let socket = socket2::SockRef::from(&*stream);
            assert!(socket.keepalive().unwrap());
            assert!(socket.tcp_keepalive_time().unwrap() < tcp::SILENCE_MAX);
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(tcp::SILENCE_MAX));
        }
    }

    #[tokio::test]
    async fn a_port_refuses_clients_before_any_connection_is_told_to_end() {
        let drain = Drain::default();
        let (connections, address) = connections(Protocol::Http2, 1, TIMEOUTS).await;
        let lifetime = PortLifetime::UntilStop(drain.open_port());
        let _accepted = connections.into_stream(lifetime, None, None);
        let watch = drain.watch();

        let reconnect = async {
            watch.reached(Phase::Closing).await;
            // This blocks, so that no other task can close the port in the meantime.
            std::net::TcpStream::connect(address)
        };
        let ((), reconnected) = tokio::join!(drain.close_ports(), reconnect);

        let error = reconnected.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn a_connection_above_the_bound_is_closed_at_once() {
        let (mut connections, address) = connections(Protocol::Http2, 1, TIMEOUTS).await;
        let _first_client = TcpStream::connect(address).await.unwrap();
        let (first, _) = connections.next().await;
        first.state().received_request();
        let mut second_client = TcpStream::connect(address).await.unwrap();
        let refusing = tokio::spawn(async move { connections.next().await.1 });
        assert!(is_closed(&mut second_client).await, "the second is closed");
        drop(first);
        let third_client = TcpStream::connect(address).await.unwrap();
        assert_eq!(
            refusing.await.unwrap(),
            third_client.local_addr().unwrap(),
            "there is room again"
        );
    }

    #[tokio::test]
    async fn who_has_sent_no_whole_request_makes_way_the_oldest_first() {
        let (mut connections, address) = connections(Protocol::Http1, 4, TIMEOUTS).await;
        let mut clients = Vec::new();
        let mut served = Vec::new();
        for _ in 0..4 {
            clients.push(TcpStream::connect(address).await.unwrap());
            served.push(connections.next().await.0);
        }
        served[0].state().received_request();
        served[1].state().received_request();
        served[1].state().answered();
        served[2].state().begins_body();
        // Half of the slots have no whole request, so the node first closes the oldest of these,
        // which has sent half a body. Once they are fewer, an idle connection goes before them. The
        // node never closes a connection that waits for an answer.
        for displaced in [2, 1, 3] {
            clients.push(TcpStream::connect(address).await.unwrap());
            let (newest, _) = connections.next().await;
            newest.state().received_request();
            served.push(newest);
            assert!(
                is_closed(&mut clients[displaced]).await,
                "connection {displaced} makes way"
            );
        }
        let mut refused = TcpStream::connect(address).await.unwrap();
        let _refusing = tokio::spawn(async move { connections.next().await.1 });
        assert!(
            is_closed(&mut refused).await,
            "all others wait for their answers"
        );
        assert!(
            tokio::time::timeout(SOON, clients[0].read(&mut [0; 1]))
                .await
                .is_err()
        );
    }

    /// Returns a port for gRPC with this many slots for clients, and three reserved ones.
    async fn with_reserve(clients_max: usize) -> (Connections, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let answers = Answers::new(1_000_000, 1_000_000);
        let table = ConnectionTable::new("test", Protocol::Http2, clients_max, TIMEOUTS, answers);
        let connections = Connections::new(listener, table.with_reserved_slots(3));
        (connections, address)
    }

    #[tokio::test]
    async fn a_flood_from_one_machine_interrupts_no_handshake_of_another() {
        let (mut connections, address) = with_reserve(1).await;
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let mut peer = socket.connect(address).await.unwrap();
        let (mut served_peer, _) = connections.next().await;

        let mut flood = Vec::new();
        for _ in 0..8 {
            let stranger = TcpStream::connect(address).await.unwrap();
            flood.push((stranger, connections.next().await));
        }
        assert!(is_closed(&mut flood[0].0).await);
        served_peer.write_all(b"x").await.unwrap();
        assert!(!is_closed(&mut peer).await);
    }

    #[tokio::test]
    async fn clients_give_way_when_their_slots_become_fewer() {
        let (mut connections, address) = with_reserve(2).await;
        let mut clients = Vec::new();
        let mut served = Vec::new();
        for _ in 0..3 {
            clients.push(TcpStream::connect(address).await.unwrap());
            let (connection, _) = connections.next().await;
            connection.state().received_request();
            served.push(connection);
        }
        served[0].state().admit_client(Tenant::NONE).unwrap();
        served[1].state().admit_client(Tenant::NONE).unwrap();
        served[2].state().admit_peer();

        connections.table.set_connections_max(1);
        connections.table.check();
        assert!(is_closed(&mut clients[1]).await);
        for stays in [0, 2] {
            served[stays].write_all(b"x").await.unwrap();
            assert!(!is_closed(&mut clients[stays]).await);
        }
    }

    #[tokio::test]
    async fn a_port_uses_the_slots_that_another_one_does_not_need() {
        let pool = crate::SlotPool::new(crate::PoolSize {
            total: 4,
            share_min: 1,
            share_max: 4,
        });
        let other_port = pool.add_share();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let answers = Answers::new(1_000_000, 1_000_000);
        let table = ConnectionTable::new("test", Protocol::Pooled, 1, TIMEOUTS, answers);
        let mut connections = Connections::new(listener, table.with_share(pool.add_share()));

        let mut clients = Vec::new();
        let mut served = Vec::new();
        for _ in 0..3 {
            clients.push(TcpStream::connect(address).await.unwrap());
            let (connection, _) = connections.next().await;
            connection.state().received_request();
            served.push(connection);
        }
        assert_eq!(other_port.available(), 1);

        let table = connections.table.clone();
        let mut refused = TcpStream::connect(address).await.unwrap();
        let _refusing = tokio::spawn(async move { connections.next().await.1 });
        assert!(is_closed(&mut refused).await, "the last slot is reserved");

        drop(served);
        table.check();
        assert_eq!(other_port.available(), 3);
    }

    #[tokio::test]
    async fn who_does_not_finish_what_it_began_is_closed() {
        let impatient = Timeouts {
            unfinished: SOON,
            ..TIMEOUTS
        };
        for (protocol, sent) in [
            (Protocol::Http1, &b""[..]),
            (Protocol::Http1, b"GET /livez HTTP/1.1\r\nHost: x"),
            (Protocol::Http2, b"PRI * HTTP"),
        ] {
            let (mut connections, address) = connections(protocol, 10, impatient).await;
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(sent).await.unwrap();
            let (connection, _) = connections.next().await;
            let looking = tokio::spawn(async move { connections.next().await.1 });
            let mut received = Vec::new();
            let read = async {
                // A silent client's connection is closed before its first byte.
                if let Ok(mut opened) = Opened::of(connection, None).await {
                    opened.read_to_end(&mut received).await.unwrap();
                }
            };
            tokio::time::timeout(WITHIN, read)
                .await
                .expect("it stays open");
            assert_eq!(received, sent);
            assert!(is_closed(&mut client).await);
            looking.abort();
        }
    }

    #[tokio::test]
    async fn who_spoke_may_be_silent() {
        let impatient = Timeouts {
            unfinished: SOON,
            idle: SOON,
            ..TIMEOUTS
        };
        let (mut connections, address) = connections(Protocol::Http2, 10, impatient).await;
        let mut client = TcpStream::connect(address).await.unwrap();
        client
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await
            .unwrap();
        let (connection, _) = connections.next().await;
        let mut connection = Opened::of(connection, None).await.unwrap();
        connection.read_exact(&mut [0; 24]).await.unwrap();
        let _looking = tokio::spawn(async move { connections.next().await.1 });
        assert!(
            tokio::time::timeout(8 * SOON, connection.read(&mut [0; 1]))
                .await
                .is_err(),
            "it stays open"
        );
    }
}
