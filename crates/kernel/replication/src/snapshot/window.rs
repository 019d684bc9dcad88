//! The window of a log: its recent entries, which every replica keeps for watchers that return.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::timing::Timing;

/// The ages of entries are known to this part of the window's length.
const SAMPLES_PER_WINDOW: u32 = 60;
/// All windows of a node get this part of the limit on its logs. The rest is for entries that no
/// snapshot covers yet, and for followers and archives that lag.
const LOG_DIVISOR: u64 = 4;
/// They get at most this part of the space that the logs could have. The log's files may be four
/// times as large as its entries.
const SPACE_DIVISOR: u64 = 16;

/// Returns how large each shard's window may be, in bytes. The shards share the node's allowance
/// equally, and what a short log leaves of its share goes to the longer ones.
pub(crate) fn window_bytes_max(timing: &Timing, log_sizes: &[u64], free_bytes: u64) -> u64 {
    let total_bytes: u64 = log_sizes.iter().sum();
    let allowed_by_disk = total_bytes.saturating_add(free_bytes) / SPACE_DIVISOR;
    let allowance = allowed_by_disk.min(timing.node_log_bytes / LOG_DIVISOR);

    let mut ascending = log_sizes.to_vec();
    ascending.sort_unstable();

    let mut unshared = allowance;
    for (index, log_bytes) in ascending.iter().enumerate() {
        let share = unshared / (ascending.len() - index) as u64;
        if *log_bytes > share {
            return share;
        }
        unshared -= log_bytes;
    }
    allowance
}

/// Remembers when a replica had applied which entries.
///
/// The entries that a replica has at its start count as applied then. So a restart never shortens
/// the window, and the time for which a cluster was down does not count.
#[derive(Default)]
pub(crate) struct EntryAges {
    /// The oldest come first.
    samples: VecDeque<Sample>,
    /// The last entry that is known to be older than the window.
    last_old_index: u64,
}

struct Sample {
    at: Instant,
    applied_index: u64,
}

impl EntryAges {
    /// Notes the last applied entry. Returns the last one that is known to be older than `window`.
    pub(crate) fn advance(&mut self, applied_index: u64, window: Duration) -> u64 {
        // A recovery or a new replica may use indexes again.
        let newest = self.samples.back();
        let known_index = newest.map_or(self.last_old_index, |sample| sample.applied_index);
        if applied_index < known_index {
            *self = EntryAges::default();
        }

        let interval = window / SAMPLES_PER_WINDOW;
        let newest = self.samples.back();
        if newest.is_none_or(|sample| sample.at.elapsed() >= interval) {
            self.samples.push_back(Sample {
                at: Instant::now(),
                applied_index,
            });
        }

        let is_old = |sample: &mut Sample| sample.at.elapsed() >= window;
        while let Some(sample) = self.samples.pop_front_if(is_old) {
            self.last_old_index = sample.applied_index;
        }
        self.last_old_index
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn entries_are_old_only_after_the_window_and_none_is_at_a_restart() {
        let mut ages = EntryAges::default();
        for minute in 0..200_u64 {
            let last_old_index = ages.advance(1000 + minute, 60 * MINUTE);
            let expected = if minute < 60 { 0 } else { 1000 + minute - 60 };
            assert_eq!(last_old_index, expected);
            tokio::time::advance(MINUTE).await;
        }
        assert_eq!(ages.advance(5, 60 * MINUTE), 0, "the log has begun anew");
        assert_eq!(ages.advance(7, Duration::ZERO), 7);
    }

    #[test]
    fn long_logs_share_what_the_short_ones_and_the_disk_leave() {
        let mib_max = |log_mib: &[u64], free_mib: u64| {
            let log_sizes: Vec<u64> = log_mib.iter().map(|mib| mib << 20).collect();
            window_bytes_max(&Timing::default(), &log_sizes, free_mib << 20) >> 20
        };
        assert_eq!(mib_max(&[900, 4, 20], 1 << 20), 1024);
        assert_eq!(mib_max(&[900, 4, 20, 700], 1 << 20), 500);
        assert_eq!(mib_max(&[60], 100), 10);
    }
}
