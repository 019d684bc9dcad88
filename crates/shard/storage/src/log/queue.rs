//! The queue that passes operations from the threads that change a log to the writer thread.
//!
//! Urgent operations (appends, votes) have a caller that waits for their fsync. Each of them wakes
//! the writer immediately, instead of waiting for more operations. Lazy operations (committed ids,
//! truncations, purges) wait for a limited time to share the fsync of an urgent one. The writer
//! writes both kinds in the order in which they were queued. After writing, it stays awake for a
//! moment, since waking it costs time.
//!
//! Queueing an operation never waits for the disk, since it happens on threads that also carry
//! heartbeats and requests. Callers with large operations check [`Queue::is_full`] first, and wait
//! until there is room.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use cirrus_platform::threads;
use cirrus_proto::internal::v1::{LogId, LogOwner, Vote};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::entry::EncodedEntry;
use crate::StorageError;

/// A callback that is called once, on the writer thread, after the fsync or its failure. It must
/// not block or wait for the log.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// How long the writer polls for urgent operations before it sleeps. Waking it costs the caller a
/// system call. If the processor has gone to sleep as well, the operation is delayed by tens of
/// microseconds.
const AWAKE_MAX: Duration = Duration::from_micros(30);

/// Memory that a queued operation needs in addition to its entries, in bytes.
const OPERATION_BYTES: usize = 64;

/// A change to one shard's log.
pub(super) struct Operation {
    pub(super) shard_id: u32,
    pub(super) change: Change,
}

pub(super) enum Change {
    Append {
        entries: Vec<Arc<EncodedEntry>>,
        done: Done,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    Replica {
        replica_id: u64,
        done: Done,
    },
    /// Records the owner of the whole node's log. The operation's shard id is ignored.
    Owner {
        owner: LogOwner,
        done: Done,
    },
    Committed {
        log_id: Option<LogId>,
    },
    Truncate {
        removed: RangeInclusive<u64>,
    },
    Purge {
        log_id: LogId,
    },
    /// Changes no entry, but lets the record move as many as it may. The operation's shard id is
    /// ignored.
    Relocate,
}

impl Operation {
    fn is_urgent(&self) -> bool {
        !matches!(
            self.change,
            Change::Committed { .. } | Change::Truncate { .. } | Change::Purge { .. }
        )
    }

    pub(super) fn bytes(&self) -> usize {
        match &self.change {
            Change::Append { entries, .. } => append_bytes(entries),
            _ => OPERATION_BYTES,
        }
    }

    /// Calls the operation's callback, if it has one.
    pub(super) fn complete(self, outcome: Result<(), StorageError>) {
        match self.change {
            Change::Append { done, .. }
            | Change::Vote { done, .. }
            | Change::Replica { done, .. }
            | Change::Owner { done, .. } => done(outcome),
            Change::Committed { .. }
            | Change::Truncate { .. }
            | Change::Purge { .. }
            | Change::Relocate => {}
        }
    }
}

fn append_bytes(entries: &[Arc<EncodedEntry>]) -> usize {
    OPERATION_BYTES
        + entries
            .iter()
            .map(|entry| entry.memory_bytes())
            .sum::<usize>()
}

pub(super) struct Queue {
    state: Mutex<QueueState>,
    /// Number of urgent operations in the queue. It is only changed while `state` is locked, but
    /// read without the lock.
    urgent: AtomicUsize,
    wake: Condvar,
    /// Wakes the writer in a simulation, where it is a task.
    wake_task: Option<Notify>,
    queue_bytes_max: usize,
    batch_bytes_max: usize,
    lazy_delay_max: Duration,
}

#[derive(Default)]
struct QueueState {
    operations: VecDeque<Operation>,
    /// Total size of the operations that are queued or being written, in bytes.
    bytes: usize,
    /// When the oldest of these operations was queued, or when an earlier one reached the disk,
    /// whichever is later.
    waits_since: Option<tokio::time::Instant>,
    pushed: u64,
    taken: u64,
    sleep: Sleep,
    refusal: Option<StorageError>,
}

/// Whether and how the writer sleeps. A push wakes the writer only if necessary.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Sleep {
    #[default]
    Awake,
    /// The writer wakes up by itself, within the maximum delay of lazy operations.
    Timed,
    /// The writer must be woken for any operation.
    Untimed,
}

impl Queue {
    pub(super) fn new(
        queue_bytes_max: usize,
        batch_bytes_max: usize,
        lazy_delay_max: Duration,
    ) -> Self {
        Self {
            state: Mutex::default(),
            urgent: AtomicUsize::new(0),
            wake: Condvar::new(),
            wake_task: threads::are_simulated().then(Notify::new),
            queue_bytes_max,
            batch_bytes_max,
            lazy_delay_max,
        }
    }

    /// Whether an operation of `bytes` must wait until the disk has caught up. An operation that is
    /// larger than the whole queue only waits until the queue is empty.
    pub(super) fn is_full(&self, bytes: usize) -> bool {
        let state = self.state.lock();
        state.refusal.is_none() && state.bytes > 0 && state.bytes + bytes > self.queue_bytes_max
    }

    /// Adds an operation. Returns its sequence number among all operations on the node's log.
    pub(super) fn push(&self, operation: Operation) -> Result<u64, StorageError> {
        let mut state = self.state.lock();
        if let Some(refusal) = &state.refusal {
            return Err(refusal.clone());
        }
        state.bytes += operation.bytes();
        state
            .waits_since
            .get_or_insert_with(tokio::time::Instant::now);
        let urgent = operation.is_urgent();
        state.operations.push_back(operation);
        self.urgent
            .fetch_add(usize::from(urgent), Ordering::Relaxed);
        state.pushed += 1;
        let sequence = state.pushed;
        if let Some(wake_task) = &self.wake_task {
            wake_task.notify_one();
        }
        let wake = match state.sleep {
            Sleep::Awake => false,
            Sleep::Timed => urgent,
            Sleep::Untimed => true,
        };
        if wake {
            // The next caller need not wake the writer again.
            state.sleep = Sleep::Awake;
            drop(state);
            self.wake.notify_one();
        }
        Ok(sequence)
    }

    /// Waits for operations, and moves a batch of them to `batch`. Returns the sequence number of
    /// the last one; `None` once the queue is closed and empty.
    pub(super) fn take(&self, batch: &mut Vec<Operation>) -> Option<u64> {
        self.stay_awake();
        let mut state = self.state.lock();
        let mut idle = false;
        while !self.has_urgent() && state.refusal.is_none() {
            if state.operations.is_empty() && idle {
                state.sleep = Sleep::Untimed;
                self.wake.wait(&mut state);
                idle = false;
            } else {
                state.sleep = Sleep::Timed;
                let timed_out = self
                    .wake
                    .wait_for(&mut state, self.lazy_delay_max)
                    .timed_out();
                if timed_out && !state.operations.is_empty() {
                    break;
                }
                idle = timed_out;
            }
        }
        state.sleep = Sleep::Awake;
        self.collect(&mut state, batch)
    }

    /// Like [`Self::take`], but returns `None` instead of waiting.
    pub(super) fn take_now(&self, batch: &mut Vec<Operation>) -> Option<u64> {
        self.collect(&mut self.state.lock(), batch)
    }

    fn collect(&self, state: &mut QueueState, batch: &mut Vec<Operation>) -> Option<u64> {
        let mut bytes = 0;
        while bytes <= self.batch_bytes_max
            && let Some(operation) = state.operations.pop_front()
        {
            bytes += operation.bytes();
            self.urgent
                .fetch_sub(usize::from(operation.is_urgent()), Ordering::Relaxed);
            state.taken += 1;
            batch.push(operation);
        }
        (!batch.is_empty()).then_some(state.taken)
    }

    /// Waits until the writer should write, like [`Self::take`], but for a writer that is a task.
    /// Returns false once the queue is closed and empty.
    pub(super) async fn wait(&self) -> bool {
        loop {
            let (is_empty, is_closed) = {
                let state = self.state.lock();
                (state.operations.is_empty(), state.refusal.is_some())
            };
            if self.has_urgent() || is_closed {
                return !is_empty;
            }
            let Some(woken) = self.wake_task.as_ref().map(Notify::notified) else {
                return false;
            };
            if is_empty {
                woken.await;
            } else if tokio::time::timeout(self.lazy_delay_max, woken)
                .await
                .is_err()
            {
                return true;
            }
        }
    }

    /// Returns when there is an urgent operation, or after [`AWAKE_MAX`]. Yields the processor
    /// while it waits. Only the writer's thread calls this, which simulations do not have.
    #[allow(clippy::disallowed_methods)]
    fn stay_awake(&self) {
        let sleeps_at = Instant::now() + AWAKE_MAX;
        while !self.has_urgent() && Instant::now() < sleeps_at {
            std::thread::yield_now();
        }
    }

    fn has_urgent(&self) -> bool {
        self.urgent.load(Ordering::Relaxed) > 0
    }

    /// Frees the room that finished operations took up.
    pub(super) fn release(&self, bytes: usize) {
        let mut state = self.state.lock();
        state.bytes -= bytes;
        state.waits_since = (!state.operations.is_empty()).then(tokio::time::Instant::now);
    }

    /// Returns how long the queue has been waiting for the disk.
    pub(super) fn waits_for(&self) -> Duration {
        self.state
            .lock()
            .waits_since
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Refuses new operations; queued ones are still written. If this is called several times,
    /// callers get the first reason.
    pub(super) fn close(&self, reason: StorageError) {
        self.state.lock().refusal.get_or_insert(reason);
        self.wake.notify_one();
        if let Some(wake_task) = &self.wake_task {
            wake_task.notify_one();
        }
    }

    /// Refuses new operations after a failed write, and returns the queued ones, which will never
    /// be written.
    pub(super) fn fail(&self, error: StorageError) -> VecDeque<Operation> {
        let mut state = self.state.lock();
        state.refusal = Some(error);
        state.waits_since = None;
        self.urgent.store(0, Ordering::Relaxed);
        std::mem::take(&mut state.operations)
    }

    pub(super) fn refusal(&self) -> Option<StorageError> {
        self.state.lock().refusal.clone()
    }
}
