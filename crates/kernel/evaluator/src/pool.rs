//! A pool for reads that block or need a lot of processor time. They run on blocking threads,
//! outside the shards' executors.

use cirrus_platform::threads;
use std::sync::Arc;
use tokio::time::Instant;

use cirrus_limiter::FairSemaphore;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::{Shard, SnapshotView};
use cirrus_storage::ShardState;
use parking_lot::Mutex;

/// Number of concurrent reads for each core. With two, another read can use the core while a scan
/// or a query waits for the disk.
const READS_PER_CORE: usize = 2;

/// Limits the concurrent reads of one kind. Keeps the objects that they need (`T`), for example
/// Luau runtimes, so that later reads can reuse them.
pub struct ReadPool<T> {
    /// The name for this kind of read in messages, for example "call".
    name: &'static str,
    permits: FairSemaphore,
    /// The objects that no read is using. There are never more than the maximum number of
    /// concurrent reads, and one for each thread of the async runtime. The outer lock lets
    /// [`Self::discard_all`] replace the whole list. A runtime has kilobytes, so each is boxed.
    idle: Mutex<Arc<Mutex<Vec<Box<T>>>>>,
}

impl<T: Send + 'static> ReadPool<T> {
    /// Creates a pool of the usual size. `name` is the kind of read, for messages.
    pub fn new(name: &'static str) -> Self {
        ReadPool::with_size(name, READS_PER_CORE)
    }

    /// Like [`Self::new`], with this many concurrent reads for each core.
    pub fn with_size(name: &'static str, per_core: usize) -> Self {
        let cores = cirrus_platform::processors();
        ReadPool {
            name,
            permits: FairSemaphore::new(cores.max(2) * per_core),
            idle: Mutex::default(),
        }
    }

    /// Drops all objects. Those in use return to the old list, which ends with the last of their
    /// reads.
    pub fn discard_all(&self) {
        let old = std::mem::take(&mut *self.idle.lock());
        // Freeing their memory takes a while.
        drop(threads::spawn_blocking(move || drop(old)));
    }

    /// Runs a brief read on this thread, with an idle `T` that is ready for it. Returns `None` if
    /// there is none. It takes no turn, since nothing else can run on this thread meanwhile.
    pub(crate) fn run_here<R>(
        &self,
        is_ready: impl Fn(&T) -> bool,
        read: impl FnOnce(&mut T) -> R,
    ) -> Option<R> {
        let idle = self.idle.lock().clone();
        let mut object = {
            let mut objects = idle.lock();
            let position = objects.iter().rposition(|object| is_ready(object))?;
            objects.remove(position)
        };

        let outcome = read(&mut object);
        idle.lock().push(object);
        Some(outcome)
    }

    /// Reads a snapshot of this node's newest state. Uses an idle `T`, or else creates one with
    /// `make`. Waits until the deadline at most.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED; the errors of `make` and `read`.
    pub async fn run<R: Send + 'static>(
        &self,
        shard: &Shard,
        user: &[u8],
        deadline: Instant,
        make: impl FnOnce() -> Result<T, Failure>,
        read: impl FnOnce(&mut T, &SnapshotView<'_>) -> Result<R, Failure> + Send + 'static,
    ) -> Result<R, Failure> {
        let on_snapshot = |object: &mut T, state: &ShardState| {
            read(object, &SnapshotView::new(state, &state.pin()))
        };
        self.run_without_snapshot(shard, user, deadline, make, on_snapshot)
            .await
    }

    /// Like [`Self::run`], for a read whose lookups may see different states. After a snapshot, the
    /// state keeps its buffers sorted, which slows down the shard's writes.
    pub async fn run_without_snapshot<R: Send + 'static>(
        &self,
        shard: &Shard,
        user: &[u8],
        deadline: Instant,
        make: impl FnOnce() -> Result<T, Failure>,
        read: impl FnOnce(&mut T, &ShardState) -> Result<R, Failure> + Send + 'static,
    ) -> Result<R, Failure> {
        let name = self.name;
        let waiting = tokio::time::timeout_at(deadline, self.permits.acquire(user));
        let permit = waiting.await.map_err(|_| deadline_passed(name))??;

        // The object returns to the list from which it came, so that a read that outlasts
        // `discard_all` does not bring it back.
        let idle = self.idle.lock().clone();
        let reused = idle.lock().pop();
        let mut object = match reused {
            Some(object) => object,
            None => Box::new(make()?),
        };

        let state = shard.state().clone();
        let task = threads::spawn_blocking(move || {
            // The thread holds the permit, since it goes on if this future is dropped.
            let _permit = permit;
            let outcome = read(&mut object, &state);
            idle.lock().push(object);
            outcome
        });
        task.await.map_err(|error| {
            Failure::internal(format!(
                "a {name} stopped unexpectedly: {error}; unless the node was shutting down, report \
                 this as a bug"
            ))
        })?
    }
}

fn deadline_passed(name: &str) -> Failure {
    let problem = format!(
        "the deadline passed while the {name} was queued; the node is busy, so retry with backoff"
    );
    Failure::new(Reason::DeadlineExceeded, problem)
}
