//! The state of a connection. Requests only set its flags and counters, which need neither a clock
//! nor a lock.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use cirrus_gateway::{Answers, ConnectionAnswers, Origin};
use cirrus_limiter::{Permit, Tenant};
use cirrus_proto::Failure;
use cirrus_tls::{Certificate, Certified};
use parking_lot::Mutex;

use super::table::ConnectionTable;

/// The phases of a connection.
pub(super) mod phase {
    /// The client has not sent a complete request yet.
    pub(crate) const OPENING: u8 = 0;
    /// The client is sending a request's body.
    pub(crate) const BODY: u8 = 1;
    /// The client has sent a complete request. HTTP/2 connections stay in this phase.
    pub(crate) const REQUESTED: u8 = 2;
    /// The client's request has been answered.
    pub(crate) const ANSWERED: u8 = 3;
    /// The connection is a link, on which another node sends Raft messages.
    pub(crate) const LINK: u8 = 4;
}

/// Who has opened a connection to the port that clients and nodes share.
pub(super) mod role {
    /// No request has shown this yet.
    pub(crate) const UNKNOWN: u8 = 0;
    /// A client, who has one of the slots for clients.
    pub(crate) const CLIENT: u8 = 1;
    /// A client who has found no such slot. It may ask again after the table's next check.
    pub(crate) const REFUSED: u8 = 2;
    /// Another node.
    pub(crate) const PEER: u8 = 3;
}

/// The state of a connection. The connection's socket, requests and answers share it.
pub struct ConnectionState {
    table: Weak<ConnectionTable>,
    pub(super) role: AtomicU8,
    pub(super) phase: AtomicU8,
    pub(super) received: AtomicU64,
    pub(super) sent: AtomicU64,
    /// Number of bytes that had been received when the last request was answered.
    pub(super) received_before: AtomicU64,
    /// The number of the next request.
    next_request: AtomicU64,
    /// Answers that wait for the client.
    pub(super) waiting: Arc<ConnectionAnswers>,
    /// Set if the connection uses TLS, with the client's certificate if it has shown one.
    pub tls: OnceLock<Option<Certified>>,
    /// The client's address.
    pub peer: OnceLock<std::net::SocketAddr>,
    /// The tenant of the last request's caller.
    account: AtomicU64,
    user: AtomicU64,
    /// The permit of the running request, with HTTP/1.
    pub permit: Mutex<Option<Permit>>,
}

/// A gRPC request's connection, and its number there.
#[derive(Clone, Default)]
pub struct RequestInfo {
    /// `None` in a simulation.
    pub connection: Option<Arc<ConnectionState>>,
    pub(crate) number: u64,
}

impl RequestInfo {
    /// Returns the information for the connection's next request.
    pub fn next(&self) -> RequestInfo {
        let number = self
            .connection
            .as_ref()
            .map_or(0, |connection| connection.number_request());
        RequestInfo {
            connection: self.connection.clone(),
            number,
        }
    }

    /// Returns the connection and the number under which the answer's bytes count; `None` in a
    /// simulation.
    pub fn origin(&self) -> Option<Origin> {
        self.connection
            .as_ref()
            .map(|connection| connection.origin(self.number))
    }
}

impl ConnectionState {
    pub(crate) fn new(table: Weak<ConnectionTable>, answers: &Arc<Answers>) -> ConnectionState {
        ConnectionState {
            table,
            role: AtomicU8::new(role::UNKNOWN),
            phase: AtomicU8::new(phase::OPENING),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            received_before: AtomicU64::new(0),
            next_request: AtomicU64::new(0),
            waiting: Arc::new(ConnectionAnswers::new(Arc::clone(answers))),
            tls: OnceLock::new(),
            peer: OnceLock::new(),
            account: AtomicU64::new(0),
            user: AtomicU64::new(0),
            permit: Mutex::default(),
        }
    }

    /// Returns the client's certificate.
    pub fn certificate(&self) -> Option<&Certificate> {
        Some(&self.tls.get()?.as_ref()?.certificate)
    }

    /// Returns where the answer to the request with this number goes.
    pub fn origin(&self, number: u64) -> Origin {
        Origin {
            answers: self.waiting.clone(),
            number,
        }
    }

    pub(super) fn tenant(&self) -> Tenant {
        Tenant::from_ids(
            self.account.load(Ordering::Relaxed),
            self.user.load(Ordering::Relaxed),
        )
    }

    /// Records the tenant of an authenticated request. Until this is called, a new connection may
    /// replace this one, so that unauthenticated clients cannot take all slots.
    pub fn belongs_to(&self, tenant: Tenant) {
        self.account.store(tenant.account_id(), Ordering::Relaxed);
        self.user.store(tenant.user_id(), Ordering::Relaxed);
        if self.phase.load(Ordering::Relaxed) == phase::OPENING {
            self.received_request();
        }
    }

    pub(super) fn role(&self) -> u8 {
        self.role.load(Ordering::Relaxed)
    }

    /// Whether the connection was admitted as that of a client, or of another node.
    #[inline]
    pub fn is_admitted(&self) -> bool {
        matches!(self.role.load(Ordering::Relaxed), role::CLIENT | role::PEER)
    }

    /// Whether the connection was admitted as that of another node.
    #[inline]
    pub fn is_peer(&self) -> bool {
        self.role() == role::PEER
    }

    /// Gives the connection one of the slots for clients.
    ///
    /// # Errors
    /// NOT_READY if there is none, so that the client tries another node.
    pub fn admit_client(&self, tenant: Tenant) -> Result<(), Failure> {
        match self.table.upgrade() {
            Some(table) => table.admit_client(self, tenant),
            None => Ok(()),
        }
    }

    /// Records that the connection is another node's, and needs none of the slots for clients.
    pub fn admit_peer(&self) {
        self.role.store(role::PEER, Ordering::Relaxed);
    }

    /// Counts the connection as displaced, since it was closed to free memory for others.
    pub fn note_eviction(&self) {
        if let Some(table) = self.table.upgrade() {
            table.count_displaced();
        }
    }

    /// Returns the number for a new request. Call this in the order in which the requests arrive.
    pub(crate) fn number_request(&self) -> u64 {
        self.next_request.fetch_add(1, Ordering::Relaxed)
    }

    fn enter(&self, next: u8) {
        // Usually nothing changes here, and a store would invalidate the cache line for other
        // threads.
        if self.phase.load(Ordering::Relaxed) != next {
            self.phase.store(next, Ordering::Relaxed);
        }
    }

    /// Records that a request's head has arrived, and that its body follows.
    pub fn begins_body(&self) {
        self.enter(phase::BODY);
    }

    /// Records that a complete request has arrived.
    pub fn received_request(&self) {
        self.enter(phase::REQUESTED);
    }

    /// Records that the client has its answer, or is about to get it. From then on, the connection
    /// is idle until the client sends more data.
    pub fn answered(&self) {
        self.received_before
            .store(self.received.load(Ordering::Relaxed), Ordering::Relaxed);
        self.enter(phase::ANSWERED);
    }

    /// Records that the connection is another node's link.
    pub(crate) fn becomes_link(&self) {
        self.admit_peer();
        self.enter(phase::LINK);
    }

    /// Adds to the number of received bytes. Only the socket's reader calls this, so no atomic
    /// addition is necessary.
    pub(crate) fn received(&self, bytes: usize) {
        self.received.store(
            self.received.load(Ordering::Relaxed) + bytes as u64,
            Ordering::Relaxed,
        );
    }

    /// Adds to the number of sent bytes. Only the socket's writer calls this, so no atomic addition
    /// is necessary.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent.store(
            self.sent.load(Ordering::Relaxed) + bytes as u64,
            Ordering::Relaxed,
        );
    }
}
