//! A node from this client's point of view: its address, its connections, and whether it seems to
//! be up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::{Instant, timeout};

use crate::ClientConfig;
use crate::transport::attempt::ask_if_ready;
use crate::transport::connection::{ClusterName, Connection};
use crate::transport::pipelining::Pipelining;
use crate::transport::policy::AttemptError;

/// After a failed attempt to connect, requests fail immediately for this long, instead of trying to
/// connect again.
pub(crate) const REDIAL_PAUSE: Duration = Duration::from_millis(50);

/// While requests wait for a node, it is asked this often whether it is ready.
pub(crate) const READINESS_INTERVAL: Duration = Duration::from_millis(500);

/// A node of the cluster, or an endpoint that the caller named.
pub(crate) struct Node {
    address: String,
    slots: Box<[Slot]>,
    /// Picks the slot for the next request. Requests use the slots in turn.
    next: AtomicUsize,
    /// Whether the node could not be reached, or stopped answering. Other nodes are preferred until
    /// it answers again.
    suspect: Arc<AtomicBool>,
    /// Whether a connection to it has ever worked.
    was_reached: AtomicBool,
    /// Locked by the caller that asks whether the node is ready, while others wait for its result.
    readiness: tokio::sync::Mutex<Option<Readiness>>,
    config: Arc<ClientConfig>,
    cluster: ClusterName,
}

/// What a node has last said about itself.
struct Readiness {
    is_ready: bool,
    learned_at: Instant,
}

/// A place for one connection, which is opened when it is first needed.
#[derive(Default)]
pub(super) struct Slot {
    pub(super) pipelining: Pipelining,
    connection: RwLock<Option<Connection>>,
    /// Locked by the caller that connects, while others wait for its result. Contains the last
    /// failure.
    dialing: tokio::sync::Mutex<Option<DialFailure>>,
}

/// A failed attempt to connect.
struct DialFailure {
    ended_at: Instant,
    problem: String,
}

impl Slot {
    /// Returns the slot's connection, unless it has none, or that has ended.
    fn open(&self) -> Option<Connection> {
        self.connection
            .read()
            .as_ref()
            .filter(|connection| connection.is_open())
            .cloned()
    }
}

impl Node {
    pub(crate) fn new(address: &str, config: &Arc<ClientConfig>, cluster: &ClusterName) -> Self {
        Node {
            address: address.to_owned(),
            slots: (0..config.connections_per_node.max(1))
                .map(|_| Slot::default())
                .collect(),
            next: AtomicUsize::new(0),
            suspect: Arc::new(AtomicBool::new(false)),
            was_reached: AtomicBool::new(false),
            readiness: tokio::sync::Mutex::default(),
            config: Arc::clone(config),
            cluster: Arc::clone(cluster),
        }
    }

    /// Returns the address, as host:port.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.suspect.load(Ordering::Relaxed)
    }

    pub(crate) fn was_reached(&self) -> bool {
        self.was_reached.load(Ordering::Relaxed)
    }

    /// Clears `suspect`. Called when the node has answered.
    pub(crate) fn answered(&self) {
        self.suspect.store(false, Ordering::Relaxed);
    }

    /// Whether the node says that it is ready to serve. Callers share one question, and its answer
    /// for a while, so that many slow requests add no load.
    pub(crate) async fn is_ready(&self) -> bool {
        let mut latest = self.readiness.lock().await;
        if let Some(readiness) = &*latest
            && readiness.learned_at.elapsed() < READINESS_INTERVAL
        {
            return readiness.is_ready;
        }

        let is_ready = ask_if_ready(self, self.config.keepalive_timeout).await;
        *latest = Some(Readiness {
            is_ready,
            learned_at: Instant::now(),
        });
        is_ready
    }

    /// Returns an open connection, after connecting within `limit` if necessary. An error means
    /// that nothing was sent.
    pub(crate) async fn connection(&self, limit: Duration) -> Result<Connection, AttemptError> {
        self.connection_in(self.next_slot(), limit).await
    }

    pub(super) fn next_slot(&self) -> &Slot {
        match &*self.slots {
            [only] => only,
            slots => &slots[self.next.fetch_add(1, Ordering::Relaxed) % slots.len()],
        }
    }

    /// Like [`Node::connection`], for one of this node's slots.
    pub(super) async fn connection_in(
        &self,
        slot: &Slot,
        limit: Duration,
    ) -> Result<Connection, AttemptError> {
        match slot.open() {
            Some(connection) => Ok(connection),
            None => match Box::pin(timeout(limit, self.dial(slot))).await {
                Ok(dialed) => dialed.map_err(AttemptError::NotSent),
                Err(_) => Err(AttemptError::NotSent(format!(
                    "connecting timed out after {} ms",
                    limit.as_millis()
                ))),
            },
        }
    }

    /// Opens the slot's connection. Callers that wait for the same slot share one attempt.
    async fn dial(&self, slot: &Slot) -> Result<Connection, String> {
        let waiting_since = Instant::now();
        let mut last_failure = slot.dialing.lock().await;

        // Another caller may have connected, or failed to, while this one waited for the lock.
        if let Some(connection) = slot.open() {
            return Ok(connection);
        }
        if let Some(failure) = &*last_failure {
            let failed_meanwhile = failure.ended_at > waiting_since;
            if failed_meanwhile || failure.ended_at.elapsed() < REDIAL_PAUSE {
                return Err(failure.problem.clone());
            }
        }

        match Connection::open(&self.address, &self.config, &self.cluster, &self.suspect).await {
            Ok(connection) => {
                *slot.connection.write() = Some(connection.clone());
                *last_failure = None;
                self.was_reached.store(true, Ordering::Relaxed);
                self.suspect.store(false, Ordering::Relaxed);
                Ok(connection)
            }
            Err(problem) => {
                *last_failure = Some(DialFailure {
                    ended_at: Instant::now(),
                    problem: problem.clone(),
                });
                self.suspect.store(true, Ordering::Relaxed);
                Err(problem)
            }
        }
    }
}
