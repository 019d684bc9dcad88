//! Limits the rate at which a node copies data to other nodes' new replicas.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How far transfers may get ahead of their budget. Without this, the granularity of timers would
/// limit the rate.
const BURST: Duration = Duration::from_millis(50);

/// The budget that all transfers of a node share.
#[derive(Default)]
pub(crate) struct TransferBudget {
    /// 0: unlimited.
    bytes_per_second: AtomicU64,
    spent_until: Mutex<Option<Instant>>,
}

impl TransferBudget {
    pub(crate) fn set_rate(&self, bytes_per_second: u64) {
        self.bytes_per_second
            .store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until this many bytes may be sent.
    pub(crate) async fn spend(&self, bytes: usize) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        let now = Instant::now();
        // A rate of 0 means unlimited.
        if rate == 0 {
            return;
        }

        // Book the time that these bytes take, after all earlier bookings. Time that has passed
        // unused cannot be saved up.
        let duration = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let until = {
            let mut spent_until = self.spent_until.lock();
            let from = spent_until.unwrap_or(now).max(now);
            let until = from + duration;
            *spent_until = Some(until);
            until
        };

        if until > now + BURST {
            tokio::time::sleep_until(until - BURST).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn transfers_share_the_rate_and_cannot_save_it_up() {
        let budget = TransferBudget::default();
        budget.set_rate(1000);
        budget.spend(1).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        let started = Instant::now();
        tokio::join!(budget.spend(1000), budget.spend(2000));
        assert_eq!((started.elapsed() + BURST).as_secs(), 3);
    }
}
