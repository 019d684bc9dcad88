//! Bounds the memory that the HTTP/2 streams of all connections take.
//!
//! The limits on running requests do not cover a stream that waits for its request's body, or for
//! the client's flow-control window. Nor can such a stream be refused, since the refusal would
//! wait, too. So when a budget is exceeded, the connection that holds most of it is closed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use cirrus_listener::ConnectionState;
use cirrus_proto::limits::Limits;
use futures::future::AbortHandle;
use http::HeaderMap;
use parking_lot::Mutex;

/// About what an open stream and its task take, without the request's headers.
const STREAM_BYTES: usize = 7 << 10;
/// What a header takes in addition to its text.
const HEADER_BYTES: usize = 128;
/// h2 0.4 keeps this much of a stream that is reset while it waits for the connection's
/// flow-control window, until the connection ends. We cannot see which streams wait.
const RESET_BYTES: usize = 600;

/// The budget of the connections that have sent no authenticated request.
const UNAUTHENTICATED_BYTES: usize = 32 << 20;
/// The clients' budget has this much for each request and each watcher that the node admits.
const ADMITTED_STREAM_BYTES: usize = 10 << 10;
/// It has this much in addition, for streams that wait and for resets.
const CLIENT_SPARE_BYTES: usize = 64 << 20;

/// The budgets of one port. They are separate, so that strangers cannot get a client disconnected.
pub(super) struct StreamBudgets {
    unauthenticated: Arc<Budget>,
    clients: Arc<Budget>,
    /// Other nodes are trusted, and only have the limits of each connection.
    peers: Arc<Budget>,
}

impl StreamBudgets {
    pub(super) fn new(limits: &Limits) -> StreamBudgets {
        let admitted_streams = limits.requests_in_flight.saturating_add(limits.watchers);
        let admitted_bytes = admitted_streams.saturating_mul(ADMITTED_STREAM_BYTES);
        StreamBudgets {
            unauthenticated: Budget::new(UNAUTHENTICATED_BYTES),
            clients: Budget::new(admitted_bytes.saturating_add(CLIENT_SPARE_BYTES)),
            peers: Budget::new(usize::MAX),
        }
    }

    /// Returns the budget for which a connection counts now. A simulated connection has no state.
    pub(super) fn of(&self, connection: Option<&ConnectionState>) -> &Arc<Budget> {
        match connection {
            Some(connection) if connection.is_peer() => &self.peers,
            Some(connection) if !connection.is_admitted() => &self.unauthenticated,
            _ => &self.clients,
        }
    }
}

/// Memory that some connections share.
pub(super) struct Budget {
    limit_bytes: usize,
    /// Includes the connections that were evicted, until their tasks have ended.
    used_bytes: AtomicUsize,
    next_id: AtomicU64,
    /// The connections that were not evicted, by their ids.
    holders: Mutex<BTreeMap<u64, Arc<Holder>>>,
}

struct Holder {
    bytes: AtomicUsize,
    task: AbortHandle,
}

impl Holder {
    fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }
}

impl Budget {
    fn new(limit_bytes: usize) -> Arc<Budget> {
        Arc::new(Budget {
            limit_bytes,
            used_bytes: AtomicUsize::new(0),
            next_id: AtomicU64::new(0),
            holders: Mutex::default(),
        })
    }

    pub(super) fn is_half_used(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) > self.limit_bytes / 2
    }

    /// Closes the largest holders, until the others fit.
    #[cold]
    fn evict(&self) {
        let mut holders = self.holders.lock();
        let mut used_bytes: usize = holders.values().map(|holder| holder.bytes()).sum();
        while used_bytes > self.limit_bytes
            && let Some((&id, largest)) = holders.iter().max_by_key(|(_, holder)| holder.bytes())
        {
            used_bytes = used_bytes.saturating_sub(largest.bytes());
            largest.task.abort();
            holders.remove(&id);
        }
    }
}

/// One connection's part of a budget, until it is dropped.
pub(super) struct Reservation {
    budget: Arc<Budget>,
    id: u64,
    holder: Arc<Holder>,
}

impl Reservation {
    /// Creates an empty reservation. An eviction aborts `task`.
    pub(super) fn new(budget: &Arc<Budget>, task: AbortHandle) -> Reservation {
        let id = budget.next_id.fetch_add(1, Ordering::Relaxed);
        let bytes = AtomicUsize::new(0);
        let holder = Arc::new(Holder { bytes, task });
        budget.holders.lock().insert(id, holder.clone());
        Reservation {
            budget: budget.clone(),
            id,
            holder,
        }
    }

    /// Records what the connection holds now, and in which budget. That may evict any connection
    /// of the budget, including this one.
    pub(super) fn update(&mut self, budget: &Arc<Budget>, bytes: usize) {
        if !Arc::ptr_eq(&self.budget, budget) {
            *self = Reservation::new(budget, self.holder.task.clone());
        }

        let previous_bytes = self.holder.bytes();
        self.holder.bytes.store(bytes, Ordering::Relaxed);
        if bytes < previous_bytes {
            let freed_bytes = previous_bytes - bytes;
            budget.used_bytes.fetch_sub(freed_bytes, Ordering::Relaxed);
        } else if bytes > previous_bytes {
            let added_bytes = bytes - previous_bytes;
            let used_before = budget.used_bytes.fetch_add(added_bytes, Ordering::Relaxed);
            if used_before + added_bytes > budget.limit_bytes {
                budget.evict();
            }
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.holders.lock().remove(&self.id);
        let bytes = self.holder.bytes();
        self.budget.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// Estimates the memory of one connection's streams.
#[derive(Clone, Default)]
pub(super) struct StreamMemory {
    open_bytes: Arc<AtomicUsize>,
}

/// A stream counts until this is dropped.
pub(super) struct OpenStream {
    memory: StreamMemory,
    bytes: usize,
}

impl StreamMemory {
    /// Counts the stream of a request with these headers.
    pub(super) fn open(&self, headers: &HeaderMap) -> OpenStream {
        let mut bytes = STREAM_BYTES;
        for (name, value) in headers {
            bytes += HEADER_BYTES + name.as_str().len() + value.len();
        }

        self.open_bytes.fetch_add(bytes, Ordering::Relaxed);
        OpenStream {
            memory: self.clone(),
            bytes,
        }
    }

    /// Estimates the number of open streams. One with large headers counts more than once.
    pub(super) fn open_streams(&self) -> usize {
        self.open_bytes.load(Ordering::Relaxed) / STREAM_BYTES
    }

    /// Returns the memory of the open streams, and of this many streams that were reset.
    pub(super) fn bytes(&self, resets: usize) -> usize {
        self.open_bytes.load(Ordering::Relaxed) + resets * RESET_BYTES
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        let open_bytes = &self.memory.open_bytes;
        open_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserve(budget: &Arc<Budget>, bytes: usize) -> Reservation {
        let (task, _) = AbortHandle::new_pair();
        let mut reservation = Reservation::new(budget, task);
        reservation.update(budget, bytes);
        reservation
    }

    #[test]
    fn only_the_largest_holder_is_evicted_even_if_its_task_has_not_ended() {
        let budget = Budget::new(100);
        let reservations = [30, 60, 20, 40].map(|bytes| reserve(&budget, bytes));

        let evicted = reservations.map(|reservation| reservation.holder.task.is_aborted());
        assert_eq!(evicted, [false, true, false, false]);
        assert_eq!(budget.used_bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_connection_counts_only_for_its_present_budget() {
        let strangers = Budget::new(100);
        let clients = Budget::new(100);
        let mut client = reserve(&strangers, 90);
        client.update(&clients, 90);

        let _stranger = reserve(&strangers, 20);
        assert!(!client.holder.task.is_aborted());
        assert!(clients.is_half_used());
        client.update(&clients, 10);
        assert!(!clients.is_half_used());
    }
}
