//! Drains the connections of all protocols when the node stops.
//!
//! Invariant: every request that has taken effect gets its reply, and every other one is either not
//! read or refused.
//!
//! The node's stop advances the [`Phase`], and has all time limits. A port needs no timer: it wraps
//! each connection with [`Drain::track`], and learns from a [`DrainWatch`] when to close it. It
//! accepts connections under an [`OpenPort`], so that it is closed before they are. Only the port
//! for HTTP stays open, for probes.

mod ports;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize};
use std::task::{Context, Poll};

use cirrus_proto::{Failure, Reason};
use futures::future::poll_fn;
use futures::task::AtomicWaker;
use parking_lot::Mutex;

pub use self::ports::OpenPort;
use self::ports::Ports;
pub use self::stream::TrackedStream;

/// How far a node's stop has come. A phase may be skipped, and then counts as reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The node is not stopping.
    Serving,
    /// The node still serves everything, but HTTP/1 connections end after their next answer.
    Unready,
    /// Load balancers have had time to notice, so HTTP/2 clients are asked to connect again.
    MovingClients,
    /// The ports are closed, except that for HTTP. Each connection ends once it has answered what
    /// has arrived, and its client is in no transaction.
    Closing,
    /// Connections end after their current request, even within a pipeline or a transaction. Failed
    /// requests are not tried again.
    Overdue,
    /// The gateway refuses all requests, since their answers might not be sent any more.
    Stopped,
}

/// What a node's stop and its ports know of each other. Clones share it.
#[derive(Clone, Default)]
pub struct Drain(Arc<Shared>);

#[derive(Default)]
struct Shared {
    phase: AtomicU8,
    ports: Ports,
    next_watch_id: AtomicU64,
    /// The tasks to wake when the phase changes, by the ids of their watches.
    wakers: Mutex<BTreeMap<u64, Arc<AtomicWaker>>>,
    connections: Arc<AtomicUsize>,
    holds: Arc<AtomicUsize>,
    transfers: AtomicU64,
}

/// What the connections of a stopping node are doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// The number of open connections, without those that came after [`Phase::Closing`].
    pub connections: usize,
    /// The number of [`Hold`]s.
    pub holds: usize,
    /// Grows whenever one of these connections sends bytes, or discards some while it lingers.
    pub transfers: u64,
}

impl Drain {
    /// Enters a phase, and wakes all watches. An earlier phase changes nothing.
    pub fn advance(&self, phase: Phase) {
        self.0.phase.fetch_max(phase as u8, SeqCst);
        for waker in self.0.wakers.lock().values() {
            waker.wake();
        }
    }

    /// Whether the stop is in this phase, or in a later one.
    #[inline]
    pub fn has_reached(&self, phase: Phase) -> bool {
        self.0.phase.load(SeqCst) >= phase as u8
    }

    /// Registers a port that [`Drain::close_ports`] must close.
    pub fn open_port(&self) -> OpenPort {
        self.0.ports.open()
    }

    /// Closes the ports, and then enters [`Phase::Closing`]. So a client whose connection ends in
    /// that phase is refused if it connects again. This waits for no client and for no disk.
    pub async fn close_ports(&self) {
        self.0.ports.close().await;
        self.advance(Phase::Closing);
    }

    /// Returns a watch for one task.
    pub fn watch(&self) -> DrainWatch {
        let id = self.0.next_watch_id.fetch_add(1, Relaxed);
        let waker = Arc::new(AtomicWaker::new());
        self.0.wakers.lock().insert(id, waker.clone());
        DrainWatch {
            drain: self.clone(),
            id,
            waker,
        }
    }

    /// Wraps a client's connection, so that the stop waits until its answers are delivered.
    pub fn track<S>(&self, stream: S) -> TrackedStream<S> {
        TrackedStream::new(stream, self)
    }

    /// Says that an answer is still to come, although the gateway may be running no request for it.
    #[inline]
    pub fn hold(&self) -> Hold {
        Hold::on(&self.0.holds)
    }

    /// Returns what the connections are doing.
    pub fn activity(&self) -> Activity {
        Activity {
            connections: self.0.connections.load(SeqCst),
            holds: self.0.holds.load(SeqCst),
            transfers: self.0.transfers.load(Relaxed),
        }
    }
}

/// Returns the failure of a request that a stopping node does not begin.
pub fn refusal() -> Failure {
    Failure::new(
        Reason::ShuttingDown,
        "the node is stopping; retry on another node",
    )
}

/// Delays a stop until it is dropped, within the stop's time limits.
#[must_use]
pub struct Hold(Arc<AtomicUsize>);

impl Hold {
    #[inline]
    fn on(count: &Arc<AtomicUsize>) -> Hold {
        count.fetch_add(1, SeqCst);
        Hold(count.clone())
    }
}

impl Drop for Hold {
    #[inline]
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// Lets one task wait for a phase. Connections do that between any two requests, so unlike waiting
/// on a channel, it takes no lock.
pub struct DrainWatch {
    drain: Drain,
    id: u64,
    waker: Arc<AtomicWaker>,
}

impl DrainWatch {
    /// Like [`Drain::has_reached`].
    #[inline]
    pub fn has_reached(&self, phase: Phase) -> bool {
        self.drain.has_reached(phase)
    }

    /// Waits until the stop has reached a phase.
    pub fn reached(&self, phase: Phase) -> impl Future<Output = ()> {
        poll_fn(move |context| self.poll_reached(context, phase))
    }

    /// Polls whether the stop has reached a phase.
    pub fn poll_reached(&self, context: &mut Context<'_>, phase: Phase) -> Poll<()> {
        // Register first, so that a change right after the check still wakes the task.
        self.waker.register(context.waker());
        if !self.has_reached(phase) {
            return Poll::Pending;
        }

        // While tokio makes a task yield, its socket seems to have no input. The caller must not
        // take that for the end of a pipeline.
        if !tokio::task::coop::has_budget_remaining() {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    }
}

impl Drop for DrainWatch {
    fn drop(&mut self) {
        self.drain.0.wakers.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_skipped_phase_counts_as_reached_and_none_is_taken_back() {
        let drain = Drain::default();
        let watch = drain.watch();
        let waiting = tokio::spawn(async move { watch.reached(Phase::Unready).await });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());

        drain.advance(Phase::Closing);
        drain.advance(Phase::Unready);
        waiting.await.unwrap();
        assert!(drain.has_reached(Phase::Closing));
        assert_eq!(drain.watch().reached(Phase::Overdue).now_or_never(), None);
        assert!(drain.0.wakers.lock().is_empty());
    }
}
