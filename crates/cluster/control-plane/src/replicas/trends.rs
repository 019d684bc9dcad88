//! Measures what only shows over time: the load of this node's replicas, and how fast its disk
//! fills.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use cirrus_platform::tasks::{Cadence, Next, Task};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::v1::NodeDetails;
use cirrus_replication::{ReadDiskUsage, Replication};
use parking_lot::Mutex;

use crate::health::HealthSource;

/// A load is averaged over about this many ticks, which are five minutes.
const LOAD_TICKS: f64 = 60.0;
/// A forecast looks back for up to an hour. It needs ten minutes, since compactions make the free
/// space vary.
const DISK_TICKS: std::ops::Range<usize> = 120..720;

/// The load of this node's replicas, and how fast its disk fills.
pub struct Trends {
    read_usage: ReadDiskUsage,
    replication: Arc<Replication>,
    samples: Mutex<Samples>,
}

impl Trends {
    /// Creates trends without measurements. [`TrendSampler`] adds them.
    pub fn new(read_usage: ReadDiskUsage, replication: &Arc<Replication>) -> Arc<Self> {
        Arc::new(Trends {
            read_usage,
            replication: replication.clone(),
            samples: Mutex::default(),
        })
    }

    pub(crate) fn entries_per_second(&self, shard_id: u32) -> f64 {
        self.samples.lock().entries_per_second(shard_id)
    }
}

/// Takes the measurements for the trends.
pub struct TrendSampler(pub Arc<Trends>);

impl Task for TrendSampler {
    const NAME: &str = "measuring the load and the disk";
    const CADENCE: Cadence = Cadence::every_ms(5000).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        let TrendSampler(trends) = self;
        let voters = trends
            .replication
            .shards()
            .into_values()
            .filter(|shard| shard.is_established() && shard.leader().borrow().leader.is_some());
        trends
            .samples
            .lock()
            .note_applied(voters.map(|shard| (shard.id(), shard.applied_next())));
        let read_usage = trends.read_usage.clone();
        if let Ok(Some(usage)) = threads::spawn_blocking(move || read_usage()).await {
            metrics::gauge!("cirrus_disk_size_bytes").set(usage.total as f64);
            let mut samples = trends.samples.lock();
            samples.disk_total_bytes = usage.total;
            samples.note_free(usage.free);
        }
        Ok(Next::Period)
    }
}

impl HealthSource for Trends {
    fn describe(&self, details: &mut NodeDetails) {
        let samples = self.samples.lock();
        details.disk_total_bytes = samples.disk_total_bytes;
        details.disk_free_bytes = samples.disk_free_bytes();
        details.disk_reserve_bytes = self.replication.disk_reserve_bytes();
        details.disk_full_in_seconds = samples.disk_full_in_seconds().unwrap_or(0);
    }
}

#[derive(Default)]
struct Samples {
    /// By shard, for the voters on this node.
    loads: BTreeMap<u32, Load>,
    disk_total_bytes: u64,
    /// The free space at the recent ticks.
    free_bytes: VecDeque<u64>,
}

struct Load {
    /// How far the replica was applied at the last tick.
    applied: u64,
    entries_per_second: f64,
    /// The number of ticks that the average covers.
    ticks: f64,
}

impl Samples {
    fn entries_per_second(&self, shard_id: u32) -> f64 {
        self.loads
            .get(&shard_id)
            .map_or(0.0, |load| load.entries_per_second)
    }

    fn disk_free_bytes(&self) -> u64 {
        self.free_bytes.back().copied().unwrap_or(0)
    }

    fn disk_full_in_seconds(&self) -> Option<u64> {
        let used = self
            .free_bytes
            .front()?
            .checked_sub(self.disk_free_bytes())?;
        let seconds =
            (self.free_bytes.len() - 1) as f64 * TrendSampler::CADENCE.period().as_secs_f64();
        (used > 0 && self.free_bytes.len() >= DISK_TICKS.start)
            .then(|| (self.disk_free_bytes() as f64 / used as f64 * seconds).ceil() as u64)
    }

    fn note_free(&mut self, bytes: u64) {
        if self.free_bytes.len() == DISK_TICKS.end {
            self.free_bytes.pop_front();
        }
        self.free_bytes.push_back(bytes);
    }

    fn note_applied(&mut self, applied: impl Iterator<Item = (u32, u64)>) {
        let averaged = |(shard_id, applied): (u32, u64)| {
            let Some(before) = self.loads.get(&shard_id) else {
                return (
                    shard_id,
                    Load {
                        applied,
                        entries_per_second: 0.0,
                        ticks: 0.0,
                    },
                );
            };
            let latest = applied.saturating_sub(before.applied) as f64
                / TrendSampler::CADENCE.period().as_secs_f64();
            let ticks = (before.ticks + 1.0).min(LOAD_TICKS);
            (
                shard_id,
                Load {
                    applied,
                    ticks,
                    entries_per_second: before.entries_per_second
                        + (latest - before.entries_per_second) / ticks,
                },
            )
        };
        self.loads = applied.map(averaged).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_writes_show_as_a_load_and_a_forecast() {
        let mut trends = Samples::default();
        for tick in 0..=1000 {
            assert_eq!(trends.disk_full_in_seconds().is_some(), tick >= 120);
            trends.note_free(50_000 - tick * 10);
            trends.note_applied([(1, tick * 500)].into_iter());
            assert_eq!(
                trends.entries_per_second(1),
                if tick == 0 { 0.0 } else { 100.0 }
            );
        }
        assert!(
            trends
                .disk_full_in_seconds()
                .is_some_and(|seconds| seconds.abs_diff(20_000) <= 1)
        );
    }
}
