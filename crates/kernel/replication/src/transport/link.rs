//! The connection to a peer, which carries the Raft messages of all shards.
//!
//! All shards share the connection, and one message can carry frames from several shards, so eight
//! busy shards may need only one socket write instead of eight. A frame names its shard and its
//! call, and the answer repeats both. If a link breaks, all its calls fail, and the node
//! reconnects. Until it has reconnected, new calls fail immediately instead of waiting, since
//! openraft itself waits and retries.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_platform::{Connector, Socket};
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::health::contacts::Direction;
use crate::node::Node;
use crate::raft::append_window::PeerWindow;
use crate::transport::outbox::{Outbox, outbox};
use crate::transport::peers::{Listener, Peers};
use crate::transport::timeouts::{CONNECT_TIMEOUT, SILENCE_MAX};
use crate::transport::wire::{self, MessageReader};

/// How often to ping a peer.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Marks a ping that a node sends by itself on a link that it serves. No call has this number, so
/// nobody takes the ping for an answer.
pub(crate) const UNASKED_CALL_ID: u64 = u64::MAX;

const RECONNECT: RetryPolicy =
    RetryPolicy::exponential(Duration::from_millis(20), Duration::from_millis(500));

/// Why a working link is closed and opened again: only a greeting lets the peer's log be checked.
const MUST_GREET_AGAIN: &str = "the connection needs a new handshake";

/// The reason why a call on a link failed: the link is down, or the peer reported a problem or did
/// not answer in time.
#[derive(Clone, Debug, thiserror::Error)]
#[error("node {peer}: {problem}")]
pub(crate) struct LinkDown {
    peer: u64,
    problem: String,
}

/// The replica to which a frame is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    pub(crate) shard_id: u32,
    pub(crate) replica_id: u64,
}

/// The outgoing link to one peer. Dropping it closes the connection.
pub(crate) struct PeerLink {
    shared: Arc<Shared>,
    appends: PeerWindow,
    task: tokio::task::JoinHandle<()>,
}

struct Shared {
    peer: u64,
    peers: Arc<Peers>,
    connector: Connector,
    next_call: AtomicU64,
    connected: watch::Sender<bool>,
    /// The queue of the open connection, and the calls that wait for an answer.
    connection: Mutex<Connection>,
}

#[derive(Default)]
struct Connection {
    outbox: Option<Outbox>,
    waiting: HashMap<u64, Waiter>,
    problem: String,
}

enum Waiter {
    Answer(oneshot::Sender<Body>),
    Appends(mpsc::UnboundedSender<Body>),
}

impl PeerLink {
    /// Opens the link to one incarnation of a node. If the node's address changes, the link
    /// connects to the new address.
    pub(crate) fn open(peers: Arc<Peers>, connector: Connector, node: Node) -> Self {
        let shared = Arc::new(Shared {
            peer: node.node_id,
            peers,
            connector,
            next_call: AtomicU64::new(1),
            connected: watch::Sender::new(false),
            connection: Mutex::new(Connection {
                problem: "not connected yet".to_owned(),
                ..Default::default()
            }),
        });
        let task = tokio::spawn(keep_connected(node, shared.clone()));
        PeerLink {
            shared,
            appends: PeerWindow::new(),
            task,
        }
    }

    /// Returns the window that limits the entries on all append streams to this peer.
    pub(crate) fn appends(&self) -> PeerWindow {
        self.appends.clone()
    }

    pub(crate) fn is_connected(&self) -> bool {
        *self.shared.connected.borrow()
    }

    /// Waits until the link is connected, but for `bound` at most.
    pub(crate) async fn wait_until_connected(&self, bound: Duration) {
        if self.is_connected() {
            return;
        }
        let mut connected = self.shared.connected.subscribe();
        // If the time runs out, the caller's next call fails, and says why.
        let _ = tokio::time::timeout(bound, connected.wait_for(|is_up| *is_up)).await;
    }

    /// Sends one request, and waits at most `bound` for its answer.
    pub(crate) async fn ask(
        &self,
        target: Target,
        body: Body,
        bound: Duration,
    ) -> Result<Body, LinkDown> {
        let (sender, receiver) = oneshot::channel();
        let call = self.register(Waiter::Answer(sender))?;
        let answered = tokio::time::timeout(bound, async {
            call.send(target, body).await?;
            receiver.await.map_err(|_| self.shared.down())
        })
        .await;

        match answered {
            Ok(Ok(Body::Failed(problem))) => Err(LinkDown {
                peer: self.shared.peer,
                problem,
            }),
            Ok(result) => result,
            Err(_) => Err(LinkDown {
                peer: self.shared.peer,
                problem: format!("no response within {} ms", bound.as_millis()),
            }),
        }
    }

    /// Opens an append stream.
    pub(crate) fn open_appends(&self) -> Result<(Call, mpsc::UnboundedReceiver<Body>), LinkDown> {
        let (sender, receiver) = mpsc::unbounded_channel();
        Ok((self.register(Waiter::Appends(sender))?, receiver))
    }

    /// Begins a call whose answers go to `waiter`. Fails at once if the link is down.
    fn register(&self, waiter: Waiter) -> Result<Call, LinkDown> {
        let mut connection = self.shared.connection.lock();
        let Some(outbox) = connection.outbox.clone() else {
            return Err(LinkDown {
                peer: self.shared.peer,
                problem: connection.problem.clone(),
            });
        };

        let id = self.shared.next_call.fetch_add(1, Ordering::Relaxed);
        connection.waiting.insert(id, waiter);
        Ok(Call {
            id,
            outbox,
            shared: self.shared.clone(),
        })
    }
}

impl Drop for PeerLink {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A call that has not ended. Dropping it discards its answer.
pub(crate) struct Call {
    id: u64,
    outbox: Outbox,
    shared: Arc<Shared>,
}

impl Call {
    /// Sends a frame of this call. Waits while the outbox is full.
    pub(crate) async fn send(&self, target: Target, body: Body) -> Result<(), LinkDown> {
        self.outbox
            .send(self.frame(target, body))
            .await
            .map_err(|_| self.shared.down())
    }

    fn frame(&self, target: Target, body: Body) -> pb::LinkFrame {
        pb::LinkFrame {
            shard_id: target.shard_id,
            call_id: self.id,
            replica_id: target.replica_id,
            body: Some(body),
        }
    }

    pub(crate) fn down(&self) -> LinkDown {
        self.shared.down()
    }

    /// Drops the pending answers of this call, so that its caller sees a broken link.
    pub(crate) fn forget(&self) {
        let forgotten = self.shared.connection.lock().waiting.remove(&self.id);
        if let Some(Waiter::Appends(_)) = forgotten {
            // The peer keeps a stream open until this side closes it.
            let end = self.frame(Target::default(), Body::AppendEnd(pb::Blank {}));
            self.outbox.send_detached(end);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.forget();
    }
}

impl Shared {
    fn down(&self) -> LinkDown {
        LinkDown {
            peer: self.peer,
            problem: self.connection.lock().problem.clone(),
        }
    }

    /// Passes an answer to the call that waits for it. A failure to do so is ignored, since it
    /// means that the caller has given up.
    fn deliver(&self, frame: pb::LinkFrame) {
        let Some(body) = frame.body else { return };
        let mut connection = self.connection.lock();

        // An append stream gets many responses, so its call stays open.
        if matches!(body, Body::AppendResponse(_)) {
            if let Some(Waiter::Appends(sender)) = connection.waiting.get(&frame.call_id) {
                let _ = sender.send(body);
            }
            return;
        }

        // Any other answer ends its call.
        match connection.waiting.remove(&frame.call_id) {
            Some(Waiter::Answer(sender)) => {
                let _ = sender.send(body);
            }
            Some(Waiter::Appends(sender)) => {
                let _ = sender.send(body);
            }
            None => {}
        }
    }

    /// Announces that the peer's process has ended, so that its shards elect new leaders early.
    fn report_ended_process(&self) {
        // The channel has no receiver once this node has stopped its groups.
        let _ = self.peers.ended_processes().send(self.peer);
    }

    fn set_connected(&self, outbox: Outbox) {
        let mut connection = self.connection.lock();
        connection.outbox = Some(outbox);
        // Calls get this reason if the link breaks before the real one has been stored.
        connection.problem = "the connection was lost".to_owned();
        self.announce(true);
    }

    /// Notifies those who wait for the link, but only of a real change, since all shards may wait.
    fn announce(&self, is_connected: bool) {
        self.connected.send_if_modified(|announced| {
            let has_changed = *announced != is_connected;
            *announced = is_connected;
            has_changed
        });
    }

    /// Fails all waiting calls: dropping a waiter closes its channel.
    fn set_disconnected(&self, problem: String) {
        // A peer that must greet again has just answered. It counts as connected unless the next
        // attempt fails.
        self.announce(problem == MUST_GREET_AGAIN);
        let mut connection = self.connection.lock();
        connection.outbox = None;
        connection.waiting.clear();
        connection.problem = problem;
    }
}

/// Opens the link again whenever it breaks, until the node has lost its data or was removed.
async fn keep_connected(node: Node, shared: Arc<Shared>) {
    let peers = &shared.peers;
    let mut retries = RECONNECT.start();
    let mut failed_attempts = 0;
    // Which start of the node the link last reached, until the end of that process has been
    // reported.
    let mut last_start: Option<u64> = None;

    while !peers.is_replaced(&node) && !peers.is_removed(node.node_id) {
        // After each failure, try the node's next possible address.
        let addresses = peers.addresses(&node);
        let address = &addresses[failed_attempts % addresses.len()];

        let problem = match connect(&shared, &node, address).await {
            Ok((stream, reached)) => {
                retries.reset();
                failed_attempts = 0;

                // After a very quick restart, no connection was refused.
                if last_start.is_some_and(|starts| starts < reached.starts) {
                    shared.report_ended_process();
                }
                last_start = Some(reached.starts);

                peers.refused_by(node.node_id, None);
                tracing::info!(peer = node.node_id, address, "link up");
                let problem = carry(stream, &reached, &shared).await;
                peers.link_ended(&reached);
                tracing::info!(peer = node.node_id, address, problem, "link down");
                problem
            }
            Err(no_link) => {
                failed_attempts += 1;
                if no_link.has_no_process && last_start.is_some() {
                    last_start = None;
                    shared.report_ended_process();
                }
                no_link.problem
            }
        };
        shared.set_disconnected(problem);
        retries.pause().await;
    }

    // The link may have stored more reports after the removal had dropped the earlier ones.
    if peers.is_removed(node.node_id) {
        peers.forget(node.node_id);
    }
    shared.set_disconnected("the node lost its data, or was removed".to_owned());
    peers.refused_by(node.node_id, None);
}

/// Why a link could not be opened.
struct NoLink {
    problem: String,
    /// Whether the peer's machine refused the connection, or a proxy in front of it closed the
    /// connection.
    has_no_process: bool,
}

impl From<String> for NoLink {
    fn from(problem: String) -> Self {
        NoLink {
            problem,
            has_no_process: false,
        }
    }
}

impl From<std::io::Error> for NoLink {
    fn from(error: std::io::Error) -> Self {
        use std::io::ErrorKind::{ConnectionRefused, ConnectionReset, UnexpectedEof};
        let has_no_process = matches!(
            error.kind(),
            ConnectionRefused | ConnectionReset | UnexpectedEof
        );
        NoLink {
            problem: error.to_string(),
            has_no_process,
        }
    }
}

/// Connects, and waits until the peer has identified itself, since the kernel accepts connections
/// even for a suspended process.
async fn connect(shared: &Shared, node: &Node, address: &str) -> Result<(Socket, Node), NoLink> {
    let peers = &shared.peers;
    let opening = pb::LinkOpening {
        from: Some(peers.greeting()),
        to_node_id: node.node_id,
        to_incarnation: node.incarnation.to_bytes(),
    };

    let connecting = async {
        let connector = shared.connector.to_node(node.node_id);
        let mut stream = connector.connect(address).await?;
        let asked_at = Instant::now();
        let answer = wire::call(&mut stream, &opening).await?;
        Ok::<_, std::io::Error>((stream, answer, asked_at.elapsed()))
    };
    let Ok(connected) = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await else {
        return Err(format!("no connection within {} ms", CONNECT_TIMEOUT.as_millis()).into());
    };
    let (stream, answer, round_trip) = connected?;

    if !answer.refused.is_empty() {
        peers.refused_by(node.node_id, Some(answer.refused.clone()));
        return Err(format!("{address} refuses this node: {}", answer.refused).into());
    }

    let greeting = answer.from.unwrap_or_default();
    let reached = peers.meet(&greeting)?;
    if (reached.node_id, reached.incarnation) != (node.node_id, node.incarnation) {
        return Err(format!("{reached} answered instead of node {}", node.node_id).into());
    }

    // Compare the clocks before this node can receive a vote over this link and become a shard's
    // leader.
    peers
        .clock()
        .compare_with(node.node_id, greeting.clock_ms, round_trip);
    Ok((stream, reached))
}

/// Transports calls and answers until the link breaks. Returns the reason why it broke.
async fn carry(stream: Socket, reached: &Node, shared: &Shared) -> String {
    match stream {
        Socket::Tcp(stream) => {
            let (reader, writer) = stream.into_split();
            carry_between(reader, writer, reached, shared).await
        }
        Socket::Other(stream) => {
            let (reader, writer) = tokio::io::split(stream);
            carry_between(reader, writer, reached, shared).await
        }
    }
}

/// Does the work of [`carry`] on the two halves of a connection.
async fn carry_between<R, W>(reader: R, writer: W, reached: &Node, shared: &Shared) -> String
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let (outbox, messages) = outbox();
    let mut link = OpenLink::new(shared, reached);
    shared.set_connected(outbox.clone());

    let mut writing = pin!(wire::write_messages(writer, messages));
    let mut reader = MessageReader::new(reader);
    let mut pings = tokio::time::interval(PING_INTERVAL);
    let mut silent_at = Instant::now() + SILENCE_MAX;
    loop {
        tokio::select! {
            written = &mut writing => match written {
                Ok(()) => return "closed".to_owned(),
                Err(error) => return error.to_string(),
            },
            message = reader.next() => match message {
                Ok(Some(message)) => {
                    let now = Instant::now();
                    silent_at = now + SILENCE_MAX;
                    if let Err(MustGreetAgain) = link.receive(message, now) {
                        return MUST_GREET_AGAIN.to_owned();
                    }
                }
                Ok(None) => return "the peer closed the connection".to_owned(),
                Err(error) => return error.to_string(),
            },
            _ = pings.tick() => outbox.try_send(link.next_ping()),
            () = tokio::time::sleep_until(silent_at) => {
                return format!("the peer was silent for {} ms", SILENCE_MAX.as_millis());
            }
        }
    }
}

/// Handles what arrives on one connection, and numbers the pings that are sent on it.
struct OpenLink<'a> {
    shared: &'a Shared,
    peer: &'a Node,
    listener: Listener<'a>,
    /// The call id of the last ping, which its answer repeats; 0 before the first ping.
    ping_id: u64,
    ping_sent_at: Instant,
}

/// The connection must be closed, so that the peer's next greeting can be checked.
struct MustGreetAgain;

impl<'a> OpenLink<'a> {
    /// Records that the link has been opened. The peer's greeting counts as its first message.
    fn new(shared: &'a Shared, peer: &'a Node) -> Self {
        let mut listener = shared.peers.listen_to(peer.node_id, Direction::Outgoing);
        shared.peers.contacts().note_opened(peer.node_id);
        listener.note_message(Instant::now());
        OpenLink {
            shared,
            peer,
            listener,
            ping_id: 0,
            ping_sent_at: Instant::now(),
        }
    }

    /// Returns the next ping, and starts to measure its round trip.
    fn next_ping(&mut self) -> pb::LinkFrame {
        self.ping_id += 1;
        self.ping_sent_at = Instant::now();
        pb::LinkFrame {
            call_id: self.ping_id,
            body: Some(Body::Ping(Box::new(
                self.shared.peers.ping_to(self.peer.node_id),
            ))),
            ..Default::default()
        }
    }

    /// Handles the pings in a message, and passes its other frames to their calls.
    fn receive(&mut self, message: pb::LinkMessage, now: Instant) -> Result<(), MustGreetAgain> {
        // Only an answer proves that the link works. A ping that answers nothing also arrives if
        // this node's own messages are lost.
        let is_answer = |frame: &pb::LinkFrame| frame.call_id != UNASKED_CALL_ID;
        if message.frames.iter().any(is_answer) {
            self.listener.note_message(now);
        }

        for frame in message.frames {
            match &frame.body {
                Some(Body::Ping(ping)) => self.receive_ping(frame.call_id, ping)?,
                _ => self.shared.deliver(frame),
            }
        }
        Ok(())
    }

    /// Stores what the peer reports in a ping.
    fn receive_ping(&self, call_id: u64, ping: &pb::Ping) -> Result<(), MustGreetAgain> {
        let peers = &self.shared.peers;
        let peer_id = self.peer.node_id;
        peers.space().note_peer(peer_id, ping.disk_low);
        peers.damage().note(peer_id, &ping.damaged_shards);
        peers.note_health(peer_id, ping);
        peers.leaders().note(self.peer, ping.leads.clone());
        self.listener.note_report(ping);
        if !peers.accept_last_record(self.peer, ping.last_record) {
            return Err(MustGreetAgain);
        }

        // The round trip is known only for the answer to the last ping.
        if call_id == self.ping_id {
            let round_trip = self.ping_sent_at.elapsed();
            peers
                .clock()
                .compare_with(peer_id, ping.clock_ms, round_trip);
            peers.note_round_trip(peer_id, round_trip);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_call_on_a_link_that_is_down_fails_at_once_and_says_why() {
        let node = |node_id| Node {
            node_id,
            address: "127.0.0.1:1".to_owned(),
            ..Node::default()
        };
        let link = PeerLink::open(
            Arc::new(Peers::alone(node(1), 1, 7)),
            Connector::default(),
            node(2),
        );
        let body = Body::AppendEnd(pb::Blank {});
        let error = link
            .ask(Target::default(), body, Duration::from_secs(5))
            .await
            .unwrap_err();
        assert!(error.to_string().starts_with("node 2: "), "{error}");
        assert!(!link.is_connected());
    }
}
