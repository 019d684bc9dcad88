//! A pool for reads that block or need a lot of processor time. They run on blocking threads, outside the shards' executors. Each sees a
//! consistent snapshot of its shard's state.

use cirrus_machine::threads;
use std::sync::Arc;
use tokio::time::Instant;

use cirrus_proto::{Failure, Reason};
use cirrus_replication::{Shard, SnapshotView};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Number of concurrent reads for each core. With two, another read can use the core while one waits for the disk.
const READS_PER_CORE: usize = 2;

/// Limits the concurrent reads of one kind. Keeps the objects that they need (`T`), for example Luau runtimes, so that later reads can
/// reuse them.
pub(crate) struct ReadPool<T> {
    /// The name for this kind of read in messages, for example "call".
    what: &'static str,
    places: Arc<Semaphore>,
    /// The objects that no read is using. There are never more than the maximum number of concurrent reads.
    idle: Arc<Mutex<Vec<T>>>,
}

impl<T: Send + 'static> ReadPool<T> {
    pub(crate) fn new(what: &'static str) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        ReadPool { what, places: Arc::new(Semaphore::new(cores * READS_PER_CORE)), idle: Arc::default() }
    }

    /// Reads this node's newest state. Uses an idle `T`, or creates one with `make` if none is idle. Waits for its turn until the deadline.
    ///
    /// # Errors
    /// DEADLINE_EXCEEDED; the errors of `make` and `read`.
    pub(crate) async fn run<R: Send + 'static>(
        &self,
        shard: &Shard,
        deadline: Instant,
        make: impl FnOnce() -> Result<T, Failure>,
        read: impl FnOnce(&mut T, &SnapshotView<'_>) -> Result<R, Failure> + Send + 'static,
    ) -> Result<R, Failure> {
        let what = self.what;
        let late = || {
            let problem = format!("the deadline passed while the {what} waited for its turn");
            Failure::new(Reason::DeadlineExceeded, problem)
        };
        let waiting = tokio::time::timeout_at(deadline, self.places.clone().acquire_owned());
        let place = waiting.await.map_err(|_| late())?.map_err(Failure::internal)?;
        let kept = self.idle.lock().pop();
        let mut tool = kept.map_or_else(make, Ok)?;
        let (state, idle) = (shard.state().clone(), self.idle.clone());
        let answered = threads::spawn_blocking(move || {
            let _place = place;
            let pinned = state.pin();
            let snapshot = pinned.snapshot().map_err(Failure::internal);
            let outcome = snapshot.and_then(|snapshot| read(&mut tool, &SnapshotView(snapshot, state.cipher())));
            idle.lock().push(tool);
            outcome
        });
        answered.await.map_err(|error| Failure::internal(format!("a {what}: {error}")))?
    }
}
