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
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use cirrus_platform::threads;
use cirrus_proto::internal::v1::{LogId, LogOwner, Vote};
use parking_lot::{Condvar, Mutex, MutexGuard};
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

/// Work for the writer.
pub(super) enum Operation {
    /// Changes one shard's log.
    Shard { shard_id: u32, change: Change },
    /// Records the owner of the whole node's log.
    Owner { owner: LogOwner, done: Done },
    /// Changes no entry, but lets the record move as many as it may.
    Relocate,
    /// Changes nothing, but has a record written, which measures the disk.
    Probe,
}

/// A change to one shard's log.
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
    Committed {
        log_id: Option<LogId>,
    },
    Truncate {
        from: u64,
    },
    Purge {
        log_id: LogId,
    },
}

impl Operation {
    /// Whether the writer writes it at once. The others wait to share an fsync.
    fn is_urgent(&self) -> bool {
        let Operation::Shard { change, .. } = self else {
            return true;
        };
        !matches!(
            change,
            Change::Committed { .. } | Change::Truncate { .. } | Change::Purge { .. }
        )
    }

    /// Whether it only asks for entries to be relocated.
    #[inline]
    pub(super) fn is_relocation(&self) -> bool {
        matches!(self, Operation::Relocate)
    }

    /// Returns the entries that it appends.
    #[inline]
    fn entries(&self) -> &[Arc<EncodedEntry>] {
        match self {
            Operation::Shard {
                change: Change::Append { entries, .. },
                ..
            } => entries,
            _ => &[],
        }
    }

    /// Returns the memory that it takes up in the queue.
    pub(super) fn bytes(&self) -> usize {
        let entries = self.entries().iter();
        let entries_bytes: usize = entries.map(|entry| entry.memory_bytes()).sum();
        OPERATION_BYTES + entries_bytes
    }

    /// Returns the total size of the encoded entries that it appends.
    #[inline]
    pub(super) fn appended_bytes(&self) -> u64 {
        let entries = self.entries().iter();
        entries.map(|entry| entry.bytes.len() as u64).sum()
    }

    /// Calls the operation's callback, if it has one.
    pub(super) fn complete(self, outcome: Result<(), StorageError>) {
        match self {
            Operation::Shard { change, .. } => match change {
                Change::Append { done, .. }
                | Change::Vote { done, .. }
                | Change::Replica { done, .. } => done(outcome),
                Change::Committed { .. } | Change::Truncate { .. } | Change::Purge { .. } => {}
            },
            Operation::Owner { done, .. } => done(outcome),
            Operation::Relocate | Operation::Probe => {}
        }
    }
}

/// The operations that wait for the writer, in the order in which they will be written.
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
    /// The sequence number of the last operation that was queued. The first one has the number 1.
    pushed: u64,
    /// The sequence number of the last operation that the writer has taken.
    taken: u64,
    sleep: Sleep,
    /// The error with which new operations are refused, once the log is closed or has failed.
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

        let is_urgent = operation.is_urgent();
        state.bytes += operation.bytes();
        if state.waits_since.is_none() {
            state.waits_since = Some(tokio::time::Instant::now());
        }
        state.operations.push_back(operation);
        if is_urgent {
            self.urgent.fetch_add(1, Ordering::Relaxed);
        }

        state.pushed += 1;
        let sequence = state.pushed;
        debug_assert!(
            sequence == state.taken + state.operations.len() as u64,
            "every operation is either queued or taken, until the log fails"
        );

        if let Some(wake_task) = &self.wake_task {
            wake_task.notify_one();
        }
        let must_wake = match state.sleep {
            Sleep::Awake => false,
            Sleep::Timed => is_urgent,
            Sleep::Untimed => true,
        };
        if must_wake {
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
        self.sleep_until_due(&mut state);
        self.collect(&mut state, batch)
    }

    /// Sleeps until an operation is urgent, lazy ones have waited long enough, or the queue is
    /// closed.
    fn sleep_until_due(&self, state: &mut MutexGuard<'_, QueueState>) {
        let mut has_timed_out = false;
        while !self.has_urgent() && state.refusal.is_none() {
            // Nothing has come for a whole delay, so the writer stops waking up by itself.
            if has_timed_out && state.operations.is_empty() {
                state.sleep = Sleep::Untimed;
                self.wake.wait(state);
                has_timed_out = false;
                continue;
            }

            state.sleep = Sleep::Timed;
            let outcome = self.wake.wait_for(state, self.lazy_delay_max);
            has_timed_out = outcome.timed_out();
            if has_timed_out && !state.operations.is_empty() {
                break;
            }
        }
        state.sleep = Sleep::Awake;
    }

    /// Like [`Self::take`], but returns `None` instead of waiting.
    pub(super) fn take_now(&self, batch: &mut Vec<Operation>) -> Option<u64> {
        self.collect(&mut self.state.lock(), batch)
    }

    /// Moves operations to `batch` until it exceeds its maximum size. Returns the sequence number
    /// of the last one; `None` if the batch is empty.
    fn collect(&self, state: &mut QueueState, batch: &mut Vec<Operation>) -> Option<u64> {
        let mut bytes = 0;
        while bytes <= self.batch_bytes_max
            && let Some(operation) = state.operations.pop_front()
        {
            bytes += operation.bytes();
            if operation.is_urgent() {
                self.urgent.fetch_sub(1, Ordering::Relaxed);
            }
            state.taken += 1;
            batch.push(operation);
        }
        debug_assert!(
            self.urgent.load(Ordering::Relaxed) <= state.operations.len(),
            "only queued operations count as urgent"
        );

        if batch.is_empty() {
            return None;
        }
        Some(state.taken)
    }

    /// Waits until the writer should write, like [`Self::take`], but for a writer that is a task.
    /// Returns false once the queue is closed and empty.
    pub(super) async fn wait(&self) -> bool {
        loop {
            let is_empty;
            let is_closed;
            {
                let state = self.state.lock();
                is_empty = state.operations.is_empty();
                is_closed = state.refusal.is_some();
            }
            if self.has_urgent() || is_closed {
                return !is_empty;
            }

            let Some(wake_task) = &self.wake_task else {
                return false;
            };
            let woken = wake_task.notified();
            if is_empty {
                woken.await;
                continue;
            }

            // Only lazy operations are queued. They are due if nothing else comes within the delay.
            let outcome = tokio::time::timeout(self.lazy_delay_max, woken).await;
            if outcome.is_err() {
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
        state.waits_since = if state.operations.is_empty() {
            None
        } else {
            Some(tokio::time::Instant::now())
        };
    }

    /// Returns how long the queue has been waiting for the disk.
    pub(super) fn waits_for(&self) -> Duration {
        match self.state.lock().waits_since {
            Some(since) => since.elapsed(),
            None => Duration::ZERO,
        }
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

    /// Whether new operations are refused.
    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().refusal.is_some()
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

    /// Returns the error with which new operations are refused, if they are.
    pub(super) fn refusal(&self) -> Option<StorageError> {
        self.state.lock().refusal.clone()
    }
}
