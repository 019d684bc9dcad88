//! Decides when a state's [buffer](super::recent) is full.
//!
//! A node with few replicas would leave most of its memory for buffers unused, although each of its
//! replicas has a larger part of the keys that change often. So their buffers may grow:
//!
//! | open states, with the catalog | a buffer's size, by default |
//! | --- | --- |
//! | 1 or 2 | 8 MiB |
//! | 3 or 4 | 4 MiB |
//! | 5 to 128 | 2 MiB |
//! | more | an equal part of 256 MiB |

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::recent::{ENTRY_BYTES, Filling};
use crate::StorageConfig;

/// Grown buffers together are no larger than this many plain ones.
const SHARED_BUFFERS: usize = 8;
/// No buffer shrinks below this size, at which most batches would be written back one by one.
const SHRUNK_BYTES_MIN: usize = 128 << 10;

/// The memory for the buffers of a node's states. Clones share it.
#[derive(Clone)]
pub(crate) struct BufferBudget {
    plain_bytes: usize,
    growth_max: usize,
    /// The buffers shrink if their sizes together would exceed this.
    total_bytes: usize,
    share_count: Arc<AtomicUsize>,
}

impl BufferBudget {
    pub(crate) fn new(config: &StorageConfig) -> Self {
        BufferBudget {
            plain_bytes: config.state_buffer_bytes,
            growth_max: config.state_buffer_growth_max,
            total_bytes: config.write_buffer_bytes,
            share_count: Arc::default(),
        }
    }

    /// Returns the share of one more state.
    pub(super) fn share(&self) -> BufferShare {
        self.share_count.fetch_add(1, Ordering::Relaxed);
        BufferShare(self.clone())
    }
}

/// One state's share of a [`BufferBudget`]. When it is dropped, the others grow.
pub(super) struct BufferShare(BufferBudget);

impl BufferShare {
    /// Whether a buffer has reached `times` its intended size.
    pub(super) fn is_reached(&self, filling: &Filling, times: usize) -> bool {
        let budget = &self.0;
        let share_count = budget.share_count.load(Ordering::Relaxed);
        let growth = (SHARED_BUFFERS / share_count).min(budget.growth_max).max(1);
        let equal_part_bytes = (budget.total_bytes / share_count).max(SHRUNK_BYTES_MIN);
        let plain_bytes = budget
            .plain_bytes
            .min(equal_part_bytes)
            .saturating_mul(times);

        // The first scan of a buffer sorts its keys, while no entry can be applied. So a buffer
        // only grows in bytes, and never has more keys than a plain one can have.
        filling.bytes >= plain_bytes.saturating_mul(growth)
            || filling.keys * ENTRY_BYTES >= plain_bytes
    }
}

impl Drop for BufferShare {
    fn drop(&mut self) {
        self.0.share_count.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filling(bytes: usize, keys: usize) -> Filling {
        Filling {
            bytes,
            keys,
            is_another_leaving: false,
        }
    }

    /// Returns the size at which a buffer with few keys is full, in MiB.
    fn size_mib(share: &BufferShare) -> usize {
        let is_full = |mib: &usize| share.is_reached(&filling(mib << 20, 1), 1);
        (1..100).find(is_full).expect("a buffer has a limit")
    }

    #[test]
    fn buffers_shrink_as_states_are_opened_and_grow_as_they_are_closed() {
        let budget = BufferBudget::new(&StorageConfig::default());
        let first = budget.share();

        let mut others = Vec::new();
        let mut sizes_mib = Vec::new();
        for _ in 0..10 {
            sizes_mib.push(size_mib(&first));
            others.push(budget.share());
        }
        assert_eq!(sizes_mib, [8, 8, 4, 4, 2, 2, 2, 2, 2, 2]);

        others.clear();
        assert_eq!(size_mib(&first), 8);
    }

    #[test]
    fn the_buffers_of_many_states_stay_within_the_budget_of_the_node() {
        let config = StorageConfig::default();
        for states in [129, 257, 1025] {
            let budget = BufferBudget::new(&config);
            let shares: Vec<_> = (0..states).map(|_| budget.share()).collect();
            let part_bytes = config.write_buffer_bytes / states;
            assert!(shares[0].is_reached(&filling(part_bytes, 1), 1));
            assert!(!shares[0].is_reached(&filling(part_bytes - 1, 1), 1));
        }
    }

    #[test]
    fn a_grown_buffer_has_no_more_keys_than_a_plain_one() {
        let share = BufferBudget::new(&StorageConfig::default()).share();
        assert!(!share.is_reached(&filling(4 << 20, 21_000), 1));
        assert!(share.is_reached(&filling(4 << 20, 22_000), 1));
    }
}
