//! Takes reads to the node's pool for the disk, which has many of them in flight.

use cirrus_proto::{Failure, Reason};
use cirrus_replication::Shard;
use cirrus_storage::{Miss, PREFETCH_BYTES_TARGET, PrefetchBudget, ShardState};
use tokio::time::{Instant, timeout_at};

use crate::quotas::{Claim, Shares};

/// Maximum number of prefetches for one read while the disk is quick, and repeated runs cost more
/// than its reads. This is enough for a key and two levels of its collection's pages.
const QUICK_PREFETCHES_MAX: usize = 3;

/// How a run has ended that does not wait for the disk.
pub(super) enum CachedRun<T> {
    /// It has found all that it needs.
    Ended(T),
    /// It is dropped, since these keys are not in memory. There is at least one.
    Missed(Vec<Miss>),
}

/// Prefetches what the runs of one read have missed, and limits how often that is repeated.
pub(super) struct Prefetcher<'a> {
    shard: &'a Shard,
    shares: &'a Shares,
    claim: Claim<'a>,
    deadline: Instant,
    budget: PrefetchBudget,
    loaded_bytes: usize,
}

impl<'a> Prefetcher<'a> {
    pub(super) fn new(
        shard: &'a Shard,
        shares: &'a Shares,
        claim: Claim<'a>,
        deadline: Instant,
    ) -> Self {
        Prefetcher {
            shard,
            shares,
            claim,
            deadline,
            budget: PrefetchBudget::default(),
            loaded_bytes: 0,
        }
    }

    /// Whether the read may prefetch once more. If not, its next run must wait for the disk.
    pub(super) fn may_prefetch(&self) -> bool {
        // A further prefetch might evict the first ones. A read can wait for the disk instead,
        // since it holds up no shard.
        let has_loaded_much = self.loaded_bytes >= PREFETCH_BYTES_TARGET;
        if self.budget.is_exhausted() || has_loaded_much {
            return false;
        }
        self.shard.state().is_disk_slow() || self.budget.prefetches() < QUICK_PREFETCHES_MAX
    }

    /// Brings keys into the block cache, and charges their bytes. Does nothing if the last prefetch
    /// has not helped. There must be at least one key.
    pub(super) async fn prefetch(&mut self, misses: Vec<Miss>) -> Result<(), Failure> {
        let Some(first_miss) = misses.first() else {
            // Its caller would otherwise repeat the same run until the deadline.
            return Err(Failure::bug("a read stopped without a result"));
        };
        if !self.budget.try_spend(first_miss) {
            return Ok(());
        }

        let prefetching = self.shard.state().prefetch(self.claim.user(), misses);
        let bytes = until(self.deadline, prefetching).await?;
        self.loaded_bytes += bytes;

        let is_written = false;
        self.shares.charge_bytes(self.claim, bytes, is_written);
        Ok(())
    }
}

/// Runs a read that waits for the disk, but needs little processor time.
pub(super) async fn read_on_pool<R: Send + 'static>(
    shard: &Shard,
    user: &[u8],
    deadline: Instant,
    read: impl FnOnce(&ShardState) -> R + Send + 'static,
) -> Result<R, Failure> {
    until(deadline, shard.state().read_on_pool(user, read)).await
}

async fn until<R>(
    deadline: Instant,
    reading: impl Future<Output = Result<R, Failure>>,
) -> Result<R, Failure> {
    timeout_at(deadline, reading).await.map_err(|_| {
        let problem = "the deadline passed while the read waited for the disk; retry with a longer \
                       timeout";
        Failure::new(Reason::DeadlineExceeded, problem)
    })?
}
