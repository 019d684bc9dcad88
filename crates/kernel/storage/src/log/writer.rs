//! Writes the node's log, on a thread of its own.
//!
//! It writes all waiting operations of all shards as one record with one fsync, and then calls
//! their callbacks in order. Meanwhile, operations for the next batch arrive, so batches grow with
//! the load. With a single client, each operation has its own fsync.
//!
//! Every batch is fsynced before the next one is written, even if no caller is waiting for it.
//! [`super::recovery`] relies on that to distinguish an incomplete record at the end from damage.
//!
//! In a simulation, the writer is a task instead, which waits as long as the simulated disk takes
//! for an fsync.

use std::sync::Arc;
use std::thread::JoinHandle;

use cirrus_platform::threads;
use parking_lot::Mutex;

use super::Core;
use super::appender::Appender;
use super::queue::Operation;
use crate::StorageError;

pub(super) enum Writer {
    Thread(JoinHandle<()>),
    Task(Arc<Mutex<Batches>>),
}

/// Writes batches of operations, one after the other.
pub(super) struct Batches {
    core: Arc<Core>,
    appender: Appender,
    batch: Vec<Operation>,
}

impl Writer {
    /// Starts the writer.
    pub(super) fn start(core: Arc<Core>, appender: Appender) -> Result<Writer, StorageError> {
        let mut batches = Batches {
            core,
            appender,
            batch: Vec::new(),
        };
        if threads::are_simulated() {
            let batches = Arc::new(Mutex::new(batches));
            tokio::spawn(write_as_task(batches.clone()));
            return Ok(Writer::Task(batches));
        }
        let write = move || {
            let _guard = FailOnPanic(batches.core.clone());
            while let Some(sequence) = batches.core.queue.take(&mut batches.batch) {
                if !batches.write(sequence) {
                    return;
                }
            }
        };
        threads::spawn("cirrus-log", write)
            .map(Writer::Thread)
            .map_err(|error| {
                StorageError::Failed(format!("cannot start the log's writer thread: {error}"))
            })
    }

    /// If the writer is a task, writes the queued operations now. A thread writes them by itself.
    pub(super) fn write_if_task(&self) {
        // The lock is taken if a callback of the current batch calls this.
        if let Writer::Task(batches) = self
            && let Some(mut batches) = batches.try_lock()
        {
            // No time can pass here, but the disk's speed must show, as it does to a thread.
            let sync_time = batches.core.disk.simulated_sync_time();
            batches.core.sync_times.lock().record(sync_time);
            batches.write_queued();
        }
    }

    /// Waits until the closed queue has been written.
    pub(super) fn end(self) {
        self.write_if_task();
        let Writer::Thread(thread) = self else { return };
        // If a callback drops the last handle, this runs on the writer thread itself, which cannot
        // join itself.
        if thread.thread().id() != std::thread::current().id() && thread.join().is_err() {
            tracing::error!(
                "the Raft log's writer thread panicked; this is a bug in Cirrus, please report it"
            );
        }
    }
}

impl Batches {
    /// Writes one batch, and calls its callbacks. `sequence` is the sequence number of the batch's
    /// last operation. Returns false if the log has failed.
    fn write(&mut self, sequence: u64) -> bool {
        let Batches {
            core,
            appender,
            batch,
        } = self;
        let bytes = batch.iter().map(Operation::bytes).sum();
        match appender.write(core, batch, bytes) {
            Ok(()) => {
                core.cache.written(sequence);
                core.queue.release(bytes);
                for operation in batch.drain(..) {
                    operation.complete(Ok(()));
                }
                core.evict();
                true
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "the Raft log has failed, so all shards on this node stop; remove the cause \
                     that `error` names, such as a full or broken disk, and restart the node"
                );
                metrics::counter!("cirrus_log_failures_total").increment(1);
                let abandoned = core.queue.fail(error.clone());
                for operation in batch.drain(..).chain(abandoned) {
                    operation.complete(Err(error.clone()));
                }
                false
            }
        }
    }

    fn write_queued(&mut self) {
        while let Some(sequence) = self.core.queue.take_now(&mut self.batch)
            && self.write(sequence)
        {}
    }
}

async fn write_as_task(batches: Arc<Mutex<Batches>>) {
    let core = batches.lock().core.clone();
    while core.queue.wait().await {
        let sync_time = core.disk.simulated_sync_time();
        tokio::time::sleep(sync_time).await;
        core.sync_times.lock().record(sync_time);
        batches.lock().write_queued();
    }
}

/// Makes the log fail if a callback panics, so that nobody waits for a dead thread.
struct FailOnPanic(Arc<Core>);

impl Drop for FailOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let error = StorageError::Failed(
                "the Raft log's writer thread panicked; this is a bug in Cirrus, please report it"
                    .to_owned(),
            );
            for operation in self.0.queue.fail(error.clone()) {
                operation.complete(Err(error.clone()));
            }
        }
    }
}
