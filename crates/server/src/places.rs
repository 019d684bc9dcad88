//! Limits the number of open connections, and decides which to close.
//!
//! Each connection takes one of a listener's places. When all are taken, a new connection replaces the oldest one whose client has not yet
//! sent a complete request. Probes can therefore always connect, no matter how many clients stall. A connection is also closed if its
//! client
//!
//! - sends nothing for too long, or takes too long to complete a request or the opening bytes of HTTP/2;
//! - leaves its answers unread for too long.
//!
//! Requests only set flags and counters. Everything else happens once per second, when all connections are checked.

use std::collections::BTreeMap;
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use cirrus_tls::{Certificate, Certified};
use metrics::{Counter, Gauge};
use nix::sys::socket::{Shutdown, shutdown};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::answers::{Answers, Waiting};
use crate::turns::Turn;

/// Length of the first bytes that an HTTP/2 client sends, "PRI * HTTP/2.0…". Once they have arrived, HTTP/2 itself detects silent clients
/// with pings.
const HTTP2_OPENING_BYTES: u64 = 24;
/// Length of the greeting on a link, a connection on which another node sends Raft messages. Once the greeting has arrived, the link itself
/// detects silent peers.
const LINK_OPENING_BYTES: u64 = 16;

/// If fewer bytes than this were sent since the last check, the client is not reading its answers: these bytes were only pings.
const TAKEN_BYTES: u64 = 1024;

/// How long clients may be inactive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    /// How often connections are checked.
    pub(crate) look_interval: Duration,
    /// How long a client may take to complete what it has begun to send. A body may take longer if more of it keeps arriving.
    pub(crate) unfinished: Duration,
    /// How long a client may leave its answers unread.
    pub(crate) idle: Duration,
    /// Like `idle`, but applies while the node has reached its limit on waiting answers.
    pub(crate) idle_when_full: Duration,
}

impl Patience {
    /// Creates the time limits. Only `idle` can be configured.
    pub(crate) fn new(idle: Duration) -> Patience {
        Patience {
            look_interval: Duration::from_secs(1),
            unfinished: Duration::from_secs(10),
            idle,
            idle_when_full: idle.min(Duration::from_secs(10)),
        }
    }
}

/// The phases of a connection.
mod phase {
    /// The client has not sent a complete request yet.
    pub(super) const OPENING: u8 = 0;
    /// The client is sending a request's body.
    pub(super) const BODY: u8 = 1;
    /// The client has sent a complete request. HTTP/2 connections stay in this phase.
    pub(super) const ASKED: u8 = 2;
    /// The client's request has been answered.
    pub(super) const ANSWERED: u8 = 3;
    /// The connection is a link, on which another node sends Raft messages.
    pub(super) const LINK: u8 = 4;
}

/// The state of a connection. The connection's socket, requests and answers share it.
pub(crate) struct Place {
    phase: AtomicU8,
    received: AtomicU64,
    sent: AtomicU64,
    /// Number of bytes that had been received when the last request was answered.
    received_before: AtomicU64,
    /// The number of the next request.
    next_request: AtomicU64,
    /// Answers that wait for the client.
    pub(crate) waiting: Waiting,
    /// Set if the connection uses TLS, with the client's certificate if it has shown one.
    pub(crate) tls: OnceLock<Option<Certified>>,
    /// The share id of the last request's caller; 0 if it has none.
    caller: AtomicU64,
}

/// The connection on which a request arrived, and the request's number on it.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) place: Arc<Place>,
    pub(crate) number: u64,
}

impl Origin {
    /// Waits until the request may produce a large answer. Keep the returned [`Turn`] while producing the answer.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        let waiting = &self.place.waiting;
        waiting.turns.wait(self.number, || !waiting.is_full()).await
    }
}

impl Place {
    pub(crate) fn new(answers: &Arc<Answers>) -> Place {
        Place {
            phase: AtomicU8::new(phase::OPENING),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            received_before: AtomicU64::new(0),
            next_request: AtomicU64::new(0),
            waiting: Waiting::new(Arc::clone(answers)),
            tls: OnceLock::new(),
            caller: AtomicU64::new(0),
        }
    }

    /// Returns the client's certificate.
    pub(crate) fn certificate(&self) -> Option<&Certificate> {
        Some(&self.tls.get()?.as_ref()?.certificate)
    }

    /// Records that the gate has let a request in. Until then, the connection makes way for others, so strangers cannot take all places.
    pub(crate) fn belongs_to(&self, share_id: Option<u64>) {
        self.caller.store(share_id.unwrap_or(0), Ordering::Relaxed);
        if self.phase.load(Ordering::Relaxed) == phase::OPENING {
            self.asked();
        }
    }

    /// Returns the number for a new request. Call this in the order in which the requests arrive.
    pub(crate) fn number_request(&self) -> u64 {
        self.next_request.fetch_add(1, Ordering::Relaxed)
    }

    fn enter(&self, next: u8) {
        // Usually nothing changes here, and a store would invalidate the cache line for other threads.
        if self.phase.load(Ordering::Relaxed) != next {
            self.phase.store(next, Ordering::Relaxed);
        }
    }

    /// Records that a request's head has arrived, and that its body follows.
    pub(crate) fn begins_body(&self) {
        self.enter(phase::BODY);
    }

    /// Records that a complete request has arrived.
    pub(crate) fn asked(&self) {
        self.enter(phase::ASKED);
    }

    /// Records that the client has its answer, or is about to get it. From then on, the connection is idle until the client sends more
    /// data.
    pub(crate) fn answered(&self) {
        self.received_before.store(self.received.load(Ordering::Relaxed), Ordering::Relaxed);
        self.enter(phase::ANSWERED);
    }

    /// Records that the connection is another node's link.
    pub(crate) fn is_link(&self) {
        self.enter(phase::LINK);
    }

    /// Adds to the number of received bytes. Only the socket's reader calls this, so no atomic addition is necessary.
    pub(crate) fn received(&self, bytes: usize) {
        self.received.store(self.received.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
    }

    /// Adds to the number of sent bytes. Only the socket's writer calls this, so no atomic addition is necessary.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent.store(self.sent.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
    }
}

/// The reason why a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Why {
    Silent,
    Unfinished,
    Idle,
    Displaced,
}

/// An open connection, with its state at the last check.
struct Open {
    place: Arc<Place>,
    /// The socket's descriptor. It is valid as long as this entry exists, since a connection removes its entry before it closes its socket.
    socket: RawFd,
    phase: u8,
    received: u64,
    sent: u64,
    /// The time at which the client began to send the request that is still incomplete.
    unfinished_since: Instant,
    /// The time at which the client last read something or had nothing to read.
    taken_at: Instant,
}

/// Returns the caller that has more than half of something, if there is one.
fn greedy_caller(open: &BTreeMap<u64, Open>, amount: impl Fn(&Place) -> usize) -> Option<u64> {
    let mut sums: BTreeMap<u64, usize> = BTreeMap::new();
    open.values()
        .for_each(|entry| *sums.entry(entry.place.caller.load(Ordering::Relaxed)).or_default() += amount(&entry.place));
    let total: usize = sums.values().sum();
    sums.into_iter().find(|(caller, sum)| *caller != 0 && *sum > total / 2).map(|(caller, _)| caller)
}

/// The places of a listener.
pub(crate) struct Places {
    pub(crate) protocol: Protocol,
    most: usize,
    /// Number of bytes that a client must send before it may be silent. HTTP/1 has no such number: the client must send a complete request.
    opening_bytes: u64,
    patience: Patience,
    answers: Arc<Answers>,
    /// The open connections, the oldest first.
    open: Mutex<BTreeMap<u64, Open>>,
    open_gauge: Gauge,
    refused: Counter,
    closed: [Counter; 4],
}

/// A listener's protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http1,
    Http2,
}

impl Places {
    /// Creates places for at most `most` connections. `name` is the label of their metrics.
    pub(crate) fn new(
        name: &'static str,
        protocol: Protocol,
        most: usize,
        patience: Patience,
        answers: Arc<Answers>,
    ) -> Places {
        let closed =
            |why: &'static str| metrics::counter!("cirrus_connections_closed_total", "listener" => name, "why" => why);
        Places {
            protocol,
            most,
            opening_bytes: if protocol == Protocol::Http2 { HTTP2_OPENING_BYTES } else { u64::MAX },
            patience,
            answers,
            open: Mutex::default(),
            open_gauge: metrics::gauge!("cirrus_connections", "listener" => name),
            refused: metrics::counter!("cirrus_connections_refused_total", "listener" => name),
            closed: [closed("silent"), closed("unfinished"), closed("idle"), closed("displaced")],
        }
    }

    pub(crate) fn look_interval(&self) -> Duration {
        self.patience.look_interval
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Open>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a place for the connection with this number. Connections are numbered in the order in which they were accepted. Returns
    /// `None` if all places are taken, and no connection may be closed to free one.
    pub(crate) fn take(&self, number: u64, stream: &TcpStream) -> Option<Arc<Place>> {
        let mut open = self.open();
        if open.len() >= self.most {
            let Some(displaced) = self.displaceable(&open) else {
                self.refused.increment(1);
                return None;
            };
            if let Some(displaced) = open.remove(&displaced) {
                self.close(&displaced, Why::Displaced);
            }
        }
        let now = Instant::now();
        let place = Arc::new(Place::new(&self.answers));
        let entry = Open {
            place: Arc::clone(&place),
            socket: stream.as_raw_fd(),
            phase: phase::OPENING,
            received: 0,
            sent: 0,
            unfinished_since: now,
            taken_at: now,
        };
        open.insert(number, entry);
        self.open_gauge.increment(1.0);
        Some(place)
    }

    /// Returns the connection to replace: the oldest one that never sent a complete request, or else the oldest one that waits for its
    /// client's next request, or else the newest one of a caller that has more than half of all.
    fn displaceable(&self, open: &BTreeMap<u64, Open>) -> Option<u64> {
        let oldest = |makes_way: fn(&Place) -> bool| {
            open.iter().find(|(_, entry)| makes_way(&entry.place)).map(|(number, _)| *number)
        };
        let never_asked = |place: &Place| match place.phase.load(Ordering::Relaxed) {
            phase::OPENING | phase::BODY => true,
            phase::LINK => place.received.load(Ordering::Relaxed) < LINK_OPENING_BYTES,
            _ => false,
        };
        oldest(never_asked).or_else(|| oldest(|place| place.phase.load(Ordering::Relaxed) == phase::ANSWERED)).or_else(
            || {
                let greedy = greedy_caller(open, |_| 1)?;
                open.iter()
                    .rfind(|(_, entry)| entry.place.caller.load(Ordering::Relaxed) == greedy)
                    .map(|(number, _)| *number)
            },
        )
    }

    /// Frees a connection's place. Call it before closing the socket.
    pub(crate) fn leave(&self, number: u64) {
        self.open().remove(&number);
        self.open_gauge.decrement(1.0);
    }

    /// Closes connections whose clients have been inactive for too long.
    pub(crate) fn look(&self) {
        self.answers.report();
        let now = Instant::now();
        let mut open = self.open();
        let greedy = self.answers.is_full().then(|| greedy_caller(&open, |place| place.waiting.bytes())).flatten();
        open.retain(|_, entry| match self.given_up(entry, now, greedy) {
            Some(why) => {
                self.close(entry, why);
                false
            }
            None => true,
        });
    }

    /// `greedy` is the caller whose unread answers leave no room for those of the others.
    fn given_up(&self, entry: &mut Open, now: Instant, greedy: Option<u64>) -> Option<Why> {
        let place = &entry.place;
        let (phase, received) = (place.phase.load(Ordering::Relaxed), place.received.load(Ordering::Relaxed));
        let finished = match phase {
            phase::OPENING => received >= self.opening_bytes,
            phase::BODY => received != entry.received,
            phase::ANSWERED => received == place.received_before.load(Ordering::Relaxed),
            // The link itself checks whether the greeting arrives.
            _ => true,
        };
        if finished || phase != entry.phase {
            entry.unfinished_since = now;
        }
        (entry.phase, entry.received) = (phase, received);
        if now.duration_since(entry.unfinished_since) >= self.patience.unfinished {
            return Some(if received == 0 { Why::Silent } else { Why::Unfinished });
        }
        let sent = place.sent.load(Ordering::Relaxed);
        if place.waiting.bytes() == 0 || sent >= entry.sent + TAKEN_BYTES {
            (entry.sent, entry.taken_at) = (sent, now);
        }
        let idle = if self.answers.is_full() { self.patience.idle_when_full } else { self.patience.idle };
        let idle = if greedy == Some(place.caller.load(Ordering::Relaxed)) {
            idle.min(self.patience.look_interval)
        } else {
            idle
        };
        (now.duration_since(entry.taken_at) >= idle).then_some(Why::Idle)
    }

    /// Shuts down the socket, which ends the task that serves the connection.
    fn close(&self, entry: &Open, why: Why) {
        self.closed[why as usize].increment(1);
        if let Err(error) = shutdown(entry.socket, Shutdown::Both) {
            tracing::debug!(%error, ?why, "a connection ended before it was closed");
        }
    }
}
