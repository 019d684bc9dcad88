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

/// Number of concurrent reads for each core. With two, another read can use the core while one
/// waits for the disk.
const READS_PER_CORE: usize = 2;

/// Limits the concurrent reads of one kind. Keeps the objects that they need (`T`), for example
/// Luau runtimes, so that later reads can reuse them.
pub(crate) struct ReadPool<T> {
    /// The name for this kind of read in messages, for example "call".
    what: &'static str,
    permits: FairSemaphore,
    /// The objects that no read is using. There are never more than the maximum number of
    /// concurrent reads.
    idle: Mutex<Arc<Mutex<Vec<T>>>>,
}

impl<T: Send + 'static> ReadPool<T> {
    pub(crate) fn new(what: &'static str) -> Self {
        ReadPool::with_size(what, READS_PER_CORE)
    }

    pub(crate) fn with_size(what: &'static str, per_core: usize) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        ReadPool {
            what,
            permits: FairSemaphore::new(cores.max(2) * per_core),
            idle: Mutex::default(),
        }
    }

    /// Drops all objects. Those in use return to the old list, which ends with the last of their
    /// reads.
    pub(crate) fn discard_all(&self) {
        let old = std::mem::take(&mut *self.idle.lock());
        // Closing thousands of databases takes a while.
        drop(threads::spawn_blocking(move || drop(old)));
    }

    /// Reads a snapshot of this node's newest state. Uses an idle `T`, or else creates one with
    /// `make`. Waits until the deadline at most.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED; the errors of `make` and `read`.
    pub(crate) async fn run<R: Send + 'static>(
        &self,
        shard: &Shard,
        user: &[u8],
        deadline: Instant,
        make: impl FnOnce() -> Result<T, Failure>,
        read: impl FnOnce(&mut T, &SnapshotView<'_>) -> Result<R, Failure> + Send + 'static,
    ) -> Result<R, Failure> {
        let on_snapshot = |tool: &mut T, state: &ShardState| {
            read(tool, &SnapshotView(state.pin().snapshot(), state.cipher()))
        };
        self.run_without_snapshot(shard, user, deadline, make, on_snapshot)
            .await
    }

    /// Like [`Self::run`], for a read whose lookups may see different states. After a snapshot, the
    /// state keeps its buffers sorted, which slows down the shard's writes.
    pub(crate) async fn run_without_snapshot<R: Send + 'static>(
        &self,
        shard: &Shard,
        user: &[u8],
        deadline: Instant,
        make: impl FnOnce() -> Result<T, Failure>,
        read: impl FnOnce(&mut T, &ShardState) -> Result<R, Failure> + Send + 'static,
    ) -> Result<R, Failure> {
        let what = self.what;
        let late = || {
            let problem = format!("the deadline passed while the {what} waited for its turn");
            Failure::new(Reason::DeadlineExceeded, problem)
        };
        let waiting = tokio::time::timeout_at(deadline, self.permits.acquire(user));
        let permit = waiting.await.map_err(|_| late())??;
        let idle = self.idle.lock().clone();
        let kept = idle.lock().pop();
        let mut tool = kept.map_or_else(make, Ok)?;
        let state = shard.state().clone();
        let answered = threads::spawn_blocking(move || {
            let _permit = permit;
            let outcome = read(&mut tool, &state);
            idle.lock().push(tool);
            outcome
        });
        answered
            .await
            .map_err(|error| Failure::internal(format!("a {what}: {error}")))?
    }
}
