//! Finds the shards that are hardly written. Flushes and purges follow the amount of writes, so
//! these shards would keep their logs and their deleted data for good. Also frees the space of
//! deleted values, which a busy shard may keep as well.

use std::sync::Weak;
use std::time::Duration;

use cirrus_platform::threads;
use cirrus_storage::{ShardState, WriteLoad};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::retention::Sizes;

/// A shard is quiet if its entries in one period have less than this many bytes. Its own upkeep
/// stays far below.
const QUIET_BYTES_MAX: u64 = 256 << 10;
/// Flushing deletions is not worth new files in a state that is smaller than this.
const STATE_BYTES_MIN: u64 = 1 << 20;

/// What a quiet shard's state looked like at the end of the last period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quiet {
    pub(crate) state_bytes: u64,
    /// Whether a tenth or more of its entries are deleted, and not flushed.
    pub(crate) has_deletions: bool,
}

impl Quiet {
    pub(crate) fn of(state: &ShardState) -> Quiet {
        let sizes = state.statistics();
        let deletions = state.unflushed_deletions();
        let is_large = sizes.disk_bytes + sizes.memory_bytes >= STATE_BYTES_MIN;
        let has_deletions = is_large && deletions > 0 && deletions >= sizes.entries_estimate / 10;
        Quiet {
            state_bytes: sizes.disk_bytes,
            has_deletions,
        }
    }
}

/// A state that may have deleted values whose space is worth freeing.
pub(crate) struct ReclaimRequest {
    pub(crate) state: Weak<ShardState>,
    pub(crate) load: WriteLoad,
}

/// Frees the space of deleted values in one state after the other, until the channel is closed.
pub(crate) async fn reclaim_space(mut requests: mpsc::Receiver<ReclaimRequest>) {
    while let Some(request) = requests.recv().await {
        let load = request.load;
        // Each step frees only a part. In between, check that the replica and the node still run.
        while let Some(state) = request.state.upgrade()
            && !requests.is_closed()
        {
            match threads::spawn_blocking(move || state.reclaim_space(load)).await {
                // There is more to free.
                Ok(Ok(true)) => {}
                Ok(Ok(false)) | Err(_) => break,
                Ok(Err(error)) => {
                    tracing::warn!(
                        %error,
                        "the disk space of deleted values was not freed; check this node's disk"
                    );
                    break;
                }
            }
        }
    }
}

/// Watches how much one shard is written, period by period.
pub(crate) struct Activity {
    began: Instant,
    /// The last entry before this period.
    after_index: u64,
    repeats: bool,
}

impl Activity {
    pub(crate) fn new(last_index: u64) -> Activity {
        Activity {
            began: Instant::now(),
            after_index: last_index,
            repeats: false,
        }
    }

    /// Reports the last quiet period again, since its flush had to wait for those of other shards.
    pub(crate) fn repeat(&mut self) {
        self.repeats = true;
    }

    /// Whether a period has just ended in which the shard was quiet. If so, the next one begins. A
    /// period of zero never ends.
    pub(crate) fn was_quiet(
        &mut self,
        period: Duration,
        last_index: u64,
        log: &impl Sizes,
    ) -> bool {
        // A period begins anew as soon as it has too many writes. If that happened only at its end,
        // it could take twice as long to notice that a shard has become quiet.
        let is_busy =
            last_index != self.after_index && log.bytes_after(self.after_index) >= QUIET_BYTES_MAX;
        if is_busy {
            *self = Activity::new(last_index);
            return false;
        }

        let has_ended = !period.is_zero() && self.began.elapsed() >= period;
        if has_ended {
            *self = Activity::new(last_index);
            return true;
        }

        // `repeat` may have asked to report the previous period once more.
        std::mem::take(&mut self.repeats)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with one large entry.
    struct Burst;

    impl Sizes for Burst {
        fn bytes_after(&self, index: u64) -> u64 {
            if index == 0 { QUIET_BYTES_MAX } else { 0 }
        }

        fn index_before(&self, _: u64, _: u64) -> Option<u64> {
            unreachable!("only sizes are asked for")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_shard_is_quiet_one_period_after_its_last_burst() {
        let mut activity = Activity::new(0);
        let period = Duration::from_secs(20);
        assert!(!activity.was_quiet(period, 1, &Burst));
        tokio::time::advance(period).await;
        assert!(activity.was_quiet(period, 1, &Burst));
    }
}
