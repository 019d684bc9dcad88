//! Limits the number of open connections, and decides which to close.
//!
//! Each connection takes one of a listener's slots. When all are taken, a new connection replaces
//! the oldest one whose client has not yet sent a complete request, or an idle one. Probes can
//! therefore always connect, no matter how many clients stall. A connection is also closed if its
//! client
//!
//! - sends nothing for too long, or takes too long to complete a request or the opening bytes of
//!   HTTP/2;
//! - leaves its answers unread for too long.
//!
//! Clients and other nodes share the port for gRPC, and only a connection's first request shows
//! whose it is. That port therefore has reserved slots, on top of those for clients. Any new
//! connection may use one, but a client's requests are refused there.
//!
//! Requests only set flags and counters. Everything else happens once per second, when all
//! connections are checked.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cirrus_gateway::Answers;
use cirrus_limiter::{Limiter, Tenant};
use cirrus_proto::{Failure, Reason};
use metrics::{Counter, Gauge};
use nix::sys::socket::{Shutdown, shutdown};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::failures::AcceptFailures;
use super::slot_pool::SlotShare;
use super::state::{ConnectionState, phase, role};

/// Length of the first bytes that an HTTP/2 client sends, "PRI * HTTP/2.0…". Once they have
/// arrived, HTTP/2 itself detects silent clients with pings.
const HTTP2_OPENING_BYTES: u64 = 24;
/// Length of the greeting on a link, a connection on which another node sends Raft messages. Once
/// the greeting has arrived, the link itself detects silent peers.
const LINK_OPENING_BYTES: u64 = 16;

/// If fewer bytes than this were sent since the last check, the client is not reading its answers:
/// these bytes were only pings.
const TAKEN_BYTES: u64 = 1024;

/// A connection that has lost its slot keeps its descriptor until its task has ended. A listener
/// has at most this many descriptors more than slots.
const CLOSING_MAX: usize = 8;

/// Number of the oldest connections without a request among which one is chosen to make way.
const CANDIDATES_MAX: usize = 64;

/// How long clients may be inactive.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    /// How often connections are checked.
    pub(crate) check_interval: Duration,
    /// How long a client may take to complete what it has begun to send. A body may take longer if
    /// more of it keeps arriving.
    pub(crate) unfinished: Duration,
    /// How long a client may leave its answers unread.
    pub(crate) idle: Duration,
    /// Like `idle`, but applies while the node has reached its limit on waiting answers.
    pub(crate) idle_when_full: Duration,
}

impl Timeouts {
    /// Creates the time limits. Only `idle` can be configured.
    pub fn new(idle: Duration) -> Timeouts {
        Timeouts {
            check_interval: Duration::from_secs(1),
            unfinished: Duration::from_secs(10),
            idle,
            idle_when_full: idle.min(Duration::from_secs(10)),
        }
    }
}

/// The reason why a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloseReason {
    Silent,
    Unfinished,
    Idle,
    Displaced,
}

/// An open connection, with its state at the last check.
struct Open {
    state: Arc<ConnectionState>,
    /// The socket's descriptor. It is valid as long as this entry exists, since a connection
    /// removes its entry before it closes its socket.
    socket: RawFd,
    phase: u8,
    received: u64,
    sent: u64,
    /// The time at which the client began to send the request that is still incomplete.
    unfinished_since: Instant,
    /// The time at which the client last read something or had nothing to read.
    taken_at: Instant,
}

/// Returns the id of the tenant that uses the most of a resource, among those that use too much:
/// more than a sixteenth of the total, or any amount above 1 if their account uses more than half.
/// `amount` returns one connection's use.
fn greedy_tenant(
    open: &BTreeMap<u64, Open>,
    amount: impl Fn(&ConnectionState) -> usize,
) -> Option<u64> {
    let mut tenants = BTreeMap::<(u64, u64), usize>::new();
    let mut accounts = BTreeMap::<u64, usize>::new();
    for entry in open.values() {
        let tenant = entry.state.tenant();
        let amount = amount(&entry.state);
        *tenants
            .entry((tenant.account_id(), tenant.id()))
            .or_default() += amount;
        *accounts.entry(tenant.account_id()).or_default() += amount;
    }
    let total: usize = accounts.values().sum();

    let mut greediest = None;
    let mut largest_amount = 0;
    for ((account_id, tenant_id), tenant_amount) in tenants {
        // The id 0 stands for all connections without an account.
        if account_id == 0 || tenant_amount <= 1 {
            continue;
        }
        let is_greedy = tenant_amount > total / 16 || accounts[&account_id] > total / 2;
        if is_greedy && tenant_amount >= largest_amount {
            greediest = Some(tenant_id);
            largest_amount = tenant_amount;
        }
    }
    greediest
}

/// Returns the number of the newest connection of a tenant.
fn newest_of(open: &BTreeMap<u64, Open>, tenant_id: u64) -> Option<u64> {
    let (newest, _) = open.iter().rfind(|(_, entry)| {
        entry.state.tenant().id() == tenant_id && entry.state.role() != role::PEER
    })?;
    Some(*newest)
}

/// Chooses a connection without a complete request: the oldest one of the machine that has most of
/// them. A flood from a few machines thus does not interrupt the handshakes of others.
fn oldest_without_request(open: &BTreeMap<u64, Open>) -> Option<u64> {
    let candidates = open
        .iter()
        .filter(|(_, entry)| never_requested(&entry.state))
        .take(CANDIDATES_MAX);

    let mut by_machine = BTreeMap::<Option<IpAddr>, Vec<u64>>::new();
    for (number, entry) in candidates {
        let machine = entry.state.peer.get().map(SocketAddr::ip);
        by_machine.entry(machine).or_default().push(*number);
    }
    let numbers = by_machine
        .into_values()
        .max_by_key(|numbers| (numbers.len(), Reverse(numbers[0])))?;
    Some(numbers[0])
}

fn clients_in(open: &BTreeMap<u64, Open>) -> usize {
    open.values()
        .filter(|entry| entry.state.role() == role::CLIENT)
        .count()
}

fn is_idle(state: &ConnectionState) -> bool {
    state.phase.load(Ordering::Relaxed) == phase::ANSWERED
}

/// Whether a connection's client has yet to complete its first request or its greeting.
fn never_requested(state: &ConnectionState) -> bool {
    match state.phase.load(Ordering::Relaxed) {
        phase::OPENING => true,
        phase::BODY => state.tenant() == Tenant::NONE,
        phase::LINK => state.received.load(Ordering::Relaxed) < LINK_OPENING_BYTES,
        _ => false,
    }
}

/// The slots of a listener.
pub struct ConnectionTable {
    pub(crate) protocol: Protocol,
    connections_max: AtomicUsize,
    /// If present, `connections_max` follows what this share gets of its pool.
    share: Option<SlotShare>,
    /// Number of further slots, which clients cannot keep.
    reserved_slots: usize,
    /// Number of connections that have a descriptor, including those that have lost their slot.
    descriptors: AtomicUsize,
    /// Is notified when a connection gives up its descriptor.
    pub(crate) has_left: Notify,
    /// Each of its permits adds a slot.
    subscriptions: Option<Limiter>,
    /// Number of bytes that a client must send before it may be silent. HTTP/1 has no such number:
    /// the client must send a complete request.
    opening_bytes: u64,
    pub(crate) timeouts: Timeouts,
    pub(crate) accept_failures: Arc<AcceptFailures>,
    answers: Arc<Answers>,
    /// The open connections, the oldest first.
    open: Mutex<BTreeMap<u64, Open>>,
    open_gauge: Gauge,
    refused: Counter,
    /// In the order of [`CloseReason`].
    closed: [Counter; 4],
}

/// A listener's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/1.1, which has one request at a time.
    Http1,
    /// HTTP/2, for gRPC.
    Http2,
    /// Those of Redis and memcached, whose clients' pools open connections long before they use
    /// them.
    Pooled,
}

impl ConnectionTable {
    /// Creates slots for `connections_max` connections. `name` is the label of their metrics.
    pub fn new(
        name: &'static str,
        protocol: Protocol,
        connections_max: usize,
        timeouts: Timeouts,
        answers: Arc<Answers>,
    ) -> ConnectionTable {
        let closed = |reason: &'static str| {
            metrics::counter!(
                "cirrus_connections_closed_total",
                "listener" => name,
                "why" => reason
            )
        };
        ConnectionTable {
            protocol,
            connections_max: AtomicUsize::new(connections_max),
            share: None,
            reserved_slots: 0,
            descriptors: AtomicUsize::new(0),
            has_left: Notify::new(),
            subscriptions: None,
            opening_bytes: match protocol {
                Protocol::Http1 => u64::MAX,
                Protocol::Http2 => HTTP2_OPENING_BYTES,
                Protocol::Pooled => 0,
            },
            timeouts,
            answers,
            accept_failures: Arc::default(),
            open: Mutex::default(),
            open_gauge: metrics::gauge!("cirrus_connections", "listener" => name),
            refused: metrics::counter!("cirrus_connections_refused_total", "listener" => name),
            closed: [
                closed("silent"),
                closed("unfinished"),
                closed("idle"),
                closed("displaced"),
            ],
        }
    }

    /// Adds one slot for each permit of `subscriptions` that is in use. Raising the fixed limit
    /// instead would also admit more unauthenticated clients, whose unfinished requests take
    /// memory.
    pub fn with_slots_for(self, subscriptions: Limiter) -> ConnectionTable {
        ConnectionTable {
            subscriptions: Some(subscriptions),
            ..self
        }
    }

    /// Takes the slots for clients from a pool as they are needed, instead of a fixed number.
    pub fn with_share(self, share: SlotShare) -> ConnectionTable {
        ConnectionTable {
            share: Some(share),
            ..self
        }
    }

    /// Adds slots for other nodes, and for connections that have not shown yet whose they are.
    pub fn with_reserved_slots(self, reserved_slots: usize) -> ConnectionTable {
        ConnectionTable {
            reserved_slots,
            ..self
        }
    }

    /// Sets where the listener records that it cannot accept connections.
    pub fn reporting_to(self, accept_failures: Arc<AcceptFailures>) -> ConnectionTable {
        ConnectionTable {
            accept_failures,
            ..self
        }
    }

    /// Changes the number of slots for clients. The next check closes the connections beyond it.
    pub fn set_connections_max(&self, connections_max: usize) {
        self.connections_max
            .store(connections_max, Ordering::Relaxed);
    }

    /// Asks the pool for slots for this many connections, and gives back any others.
    fn claim_slots(&self, connections: usize) {
        if let Some(share) = &self.share {
            self.set_connections_max(share.claim(connections));
        }
    }

    fn connections_max(&self) -> usize {
        self.connections_max.load(Ordering::Relaxed)
    }

    /// Returns the number of slots of all kinds.
    fn slots(&self) -> usize {
        let subscription_slots = match &self.subscriptions {
            Some(subscriptions) => subscriptions.in_use().min(subscriptions.capacity()),
            None => 0,
        };
        self.connections_max() + self.reserved_slots + subscription_slots
    }

    /// Whether the listener may take one more descriptor.
    pub(crate) fn may_accept(&self) -> bool {
        self.descriptors.load(Ordering::Relaxed) < self.slots() + CLOSING_MAX
    }

    /// Takes a slot for the connection with this number. Connections are numbered in the order in
    /// which they were accepted. Returns `None` if all slots are taken, and no connection may be
    /// closed to free one.
    pub(crate) fn take(
        self: &Arc<Self>,
        number: u64,
        stream: &TcpStream,
    ) -> Option<Arc<ConnectionState>> {
        let mut open = self.open.lock();
        self.claim_slots(open.len() + 1);
        if open.len() >= self.slots() {
            let Some(displaced) = self.displaceable(&open) else {
                self.refused.increment(1);
                return None;
            };
            self.displace(&mut open, displaced);
        }

        let now = Instant::now();
        let state = Arc::new(ConnectionState::new(Arc::downgrade(self), &self.answers));
        let entry = Open {
            state: Arc::clone(&state),
            socket: stream.as_raw_fd(),
            phase: phase::OPENING,
            received: 0,
            sent: 0,
            unfinished_since: now,
            taken_at: now,
        };
        open.insert(number, entry);
        self.descriptors.fetch_add(1, Ordering::Relaxed);
        self.open_gauge.increment(1.0);
        Some(state)
    }

    /// Gives an open connection a slot for clients. If all are taken, it may get that of a greedy
    /// tenant.
    pub(crate) fn admit_client(
        &self,
        state: &ConnectionState,
        tenant: Tenant,
    ) -> Result<(), Failure> {
        // A refused client must not make the node count all connections for each request.
        if state.role() == role::REFUSED {
            return Err(self.full());
        }

        let mut open = self.open.lock();
        if open.len() > self.connections_max() && clients_in(&open) >= self.connections_max() {
            let greedy = greedy_tenant(&open, |_| 1).filter(|greedy| *greedy != tenant.id());
            let Some(displaced) = greedy.and_then(|greedy| newest_of(&open, greedy)) else {
                state.role.store(role::REFUSED, Ordering::Relaxed);
                self.refused.increment(1);
                return Err(self.full());
            };
            self.displace(&mut open, displaced);
        }
        state.role.store(role::CLIENT, Ordering::Relaxed);
        Ok(())
    }

    fn full(&self) -> Failure {
        let limit = self.connections_max();
        let message = format!(
            "the node has reached its limit of {limit} client connections; close unused \
             connections, or connect to another node"
        );
        Failure::new(Reason::NotReady, message).with("limit", limit)
    }

    pub(crate) fn count_displaced(&self) {
        self.closed[CloseReason::Displaced as usize].increment(1);
    }

    fn displace(&self, open: &mut BTreeMap<u64, Open>, number: u64) {
        if let Some(entry) = open.remove(&number) {
            self.close(&entry, CloseReason::Displaced);
        }
    }

    /// Chooses the connection to close when all slots are taken: the oldest one that never sent a
    /// complete request, or else the oldest idle one, or else the newest one of a greedy tenant.
    /// Idle ones are chosen first while fewer than half of the connections lack a complete request.
    fn displaceable(&self, open: &BTreeMap<u64, Open>) -> Option<u64> {
        let idle = open
            .iter()
            .find(|(_, entry)| is_idle(&entry.state))
            .map(|(number, _)| *number);

        // Browsers keep the slots full of idle connections. Clients who connect at the same time
        // must not replace each other then.
        if idle.is_some() {
            let without_request = open.values().filter(|entry| never_requested(&entry.state));
            if without_request.count() < self.connections_max() / 2 {
                return idle;
            }
        }
        oldest_without_request(open)
            .or(idle)
            .or_else(|| newest_of(open, greedy_tenant(open, |_| 1)?))
    }

    /// Closes the connections for which there are no slots any more: first those that wait for no
    /// answer, and then the newest ones. Those of other nodes stay.
    fn shed_excess(&self, open: &mut BTreeMap<u64, Open>) {
        if open.len() <= self.connections_max() {
            return;
        }

        // Clients must leave the reserved slots free.
        let excess_clients = clients_in(open).saturating_sub(self.connections_max());
        let newest_clients: Vec<u64> = open
            .iter()
            .rev()
            .filter(|(_, entry)| entry.state.role() == role::CLIENT)
            .map(|(number, _)| *number)
            .take(excess_clients)
            .collect();
        for number in newest_clients {
            self.displace(open, number);
        }

        let mut unused = Vec::new();
        let mut busy = Vec::new();
        for (number, entry) in open.iter().rev() {
            if never_requested(&entry.state) || is_idle(&entry.state) {
                unused.push(*number);
            } else if entry.state.role() != role::PEER {
                busy.push(*number);
            }
        }
        let excess = open.len().saturating_sub(self.slots());
        for number in unused.into_iter().rev().chain(busy).take(excess) {
            self.displace(open, number);
        }
    }

    /// Frees a connection's slot. Call it before closing the socket.
    pub(crate) fn leave(&self, number: u64) {
        self.open.lock().remove(&number);
        self.descriptors.fetch_sub(1, Ordering::Relaxed);
        self.has_left.notify_one();
        self.open_gauge.decrement(1.0);
    }

    /// Closes connections whose clients have been inactive for too long.
    pub(crate) fn check(&self) {
        self.answers.report();
        let now = Instant::now();
        let mut open = self.open.lock();
        let greedy = if self.answers.is_full() {
            greedy_tenant(&open, |state| state.waiting.bytes())
        } else {
            None
        };

        open.retain(|_, entry| match self.check_connection(entry, now, greedy) {
            Some(reason) => {
                self.close(entry, reason);
                false
            }
            None => true,
        });
        self.claim_slots(open.len());
        self.shed_excess(&mut open);

        for entry in open.values() {
            // The exchange fails unless a client was refused, which may now ask again.
            let _ = entry.state.role.compare_exchange(
                role::REFUSED,
                role::UNKNOWN,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
        }
    }

    /// Records a connection's progress since the last check, and returns why it must be closed, if
    /// it must. `greedy` is the tenant whose unread answers leave no room for those of the others.
    fn check_connection(
        &self,
        entry: &mut Open,
        now: Instant,
        greedy: Option<u64>,
    ) -> Option<CloseReason> {
        self.record_request_progress(entry, now);
        if now.duration_since(entry.unfinished_since) >= self.timeouts.unfinished {
            if entry.received == 0 {
                return Some(CloseReason::Silent);
            }
            return Some(CloseReason::Unfinished);
        }

        let sent = entry.state.sent.load(Ordering::Relaxed);
        let is_reading = entry.state.waiting.bytes() == 0 || sent >= entry.sent + TAKEN_BYTES;
        if is_reading {
            entry.sent = sent;
            entry.taken_at = now;
        }
        if now.duration_since(entry.taken_at) >= self.idle_timeout(&entry.state, greedy) {
            return Some(CloseReason::Idle);
        }
        None
    }

    /// Restarts the time that a client has for its request, unless it stalls in the middle of one.
    fn record_request_progress(&self, entry: &mut Open, now: Instant) {
        let state = &entry.state;
        let phase = state.phase.load(Ordering::Relaxed);
        let received = state.received.load(Ordering::Relaxed);
        let is_unfinished = match phase {
            phase::OPENING => received < self.opening_bytes,
            // A body may take any time while more of it arrives.
            phase::BODY => received == entry.received,
            // Bytes after the last answer are the beginning of the next request.
            phase::ANSWERED => received != state.received_before.load(Ordering::Relaxed),
            // The link itself checks whether the greeting arrives.
            _ => false,
        };

        if !is_unfinished || phase != entry.phase {
            entry.unfinished_since = now;
        }
        entry.phase = phase;
        entry.received = received;
    }

    /// Returns how long a client may leave its answers unread. A greedy one has only until the next
    /// check.
    fn idle_timeout(&self, state: &ConnectionState, greedy: Option<u64>) -> Duration {
        let timeout = if self.answers.is_full() {
            self.timeouts.idle_when_full
        } else {
            self.timeouts.idle
        };
        if greedy == Some(state.tenant().id()) {
            return timeout.min(self.timeouts.check_interval);
        }
        timeout
    }

    /// Shuts down the socket, which ends the task that serves the connection.
    fn close(&self, entry: &Open, reason: CloseReason) {
        self.closed[reason as usize].increment(1);
        if let Err(error) = shutdown(entry.socket, Shutdown::Both) {
            tracing::debug!(%error, ?reason, "a connection ended before it was closed");
        }
    }
}
