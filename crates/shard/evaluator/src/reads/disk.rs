//! Takes reads to the node's pool for the disk, which has many of them in flight.

use cirrus_proto::{Failure, Reason};
use cirrus_replication::Shard;
use cirrus_storage::{FETCH_BYTES_TARGET, Miss, ShardState};
use tokio::time::{Instant, timeout_at};

use crate::quotas::{Claim, Shares};

/// Maximum number of fetches for one read. A key may lead to further ones, and a small cache may
/// lose what was fetched.
const FETCHES_MAX: usize = 16;
/// The same while the disk is quick, and repeated runs cost more than its reads. This is enough for
/// a key and two levels of its collection's pages.
const QUICK_FETCHES_MAX: usize = 3;

/// How a run has ended that does not wait for the disk.
pub(super) enum CachedRun<T> {
    /// It has found all that it needs.
    Ended(T),
    /// It is dropped, since these keys are not in memory.
    Missed(Vec<Miss>),
}

/// Fetches what the runs of one read have missed, and limits how often that is repeated.
pub(super) struct Fetcher<'a> {
    shard: &'a Shard,
    shares: &'a Shares,
    claim: Claim<'a>,
    deadline: Instant,
    fetches: usize,
    fetched_bytes: usize,
    /// The miss with which the last fetch began.
    first_miss: Option<Miss>,
    /// Whether the cache has lost that before the next run.
    was_futile: bool,
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(
        shard: &'a Shard,
        shares: &'a Shares,
        claim: Claim<'a>,
        deadline: Instant,
    ) -> Self {
        Fetcher {
            shard,
            shares,
            claim,
            deadline,
            fetches: 0,
            fetched_bytes: 0,
            first_miss: None,
            was_futile: false,
        }
    }

    /// Whether the read may fetch once more. If not, its next run must wait for the disk.
    pub(super) fn may_fetch(&self) -> bool {
        let fetches_max = if self.shard.state().is_disk_slow() {
            FETCHES_MAX
        } else {
            QUICK_FETCHES_MAX
        };
        !self.was_futile && self.fetches < fetches_max && self.fetched_bytes < FETCH_BYTES_TARGET
    }

    /// Brings keys into the block cache, and charges their bytes. Does nothing if the last fetch
    /// has not helped.
    pub(super) async fn fetch(&mut self, misses: Vec<Miss>) -> Result<(), Failure> {
        if misses.first() == self.first_miss.as_ref() {
            self.was_futile = true;
            return Ok(());
        }
        self.first_miss = misses.first().cloned();

        let fetching = self.shard.state().fetch(self.claim.user(), misses);
        let bytes = until(self.deadline, fetching).await?;
        self.fetches += 1;
        self.fetched_bytes += bytes;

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
        let problem = "the deadline passed while the read waited for the disk";
        Failure::new(Reason::DeadlineExceeded, problem)
    })?
}
