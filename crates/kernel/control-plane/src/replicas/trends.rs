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
/// A forecast needs ten minutes, since compactions make the free space vary.
const DISK_TICKS_MIN: usize = 120;
/// A forecast looks back for up to an hour.
const DISK_TICKS_MAX: usize = 720;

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

    /// Notes how far each voter on this node has applied its log, if its shard has a leader.
    fn sample_loads(&self) {
        let shards = self.replication.shards().into_values();
        let applied = shards
            .filter(|shard| shard.is_established() && shard.leader().borrow().leader.is_some())
            .map(|shard| (shard.id(), shard.applied_next()));
        self.samples.lock().note_applied(applied);
    }

    /// Notes the size of the disk and its free space, if they can be read.
    async fn sample_disk(&self) {
        let read_usage = self.read_usage.clone();
        let Ok(Some(usage)) = threads::spawn_blocking(move || read_usage()).await else {
            return;
        };

        metrics::gauge!("cirrus_disk_size_bytes").set(usage.total as f64);
        let mut samples = self.samples.lock();
        samples.disk_total_bytes = usage.total;
        samples.note_free(usage.free);
    }
}

/// Takes the measurements for the trends.
pub(crate) struct TrendSampler(pub Arc<Trends>);

impl Task for TrendSampler {
    const NAME: &str = "measuring the load and the disk";
    const CADENCE: Cadence = Cadence::every_ms(5000).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        let TrendSampler(trends) = self;
        trends.sample_loads();
        trends.sample_disk().await;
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

#[derive(Default)]
struct Load {
    /// How far the replica was applied at the last tick.
    applied: u64,
    entries_per_second: f64,
    /// The number of ticks that the average covers.
    ticks: f64,
}

impl Load {
    /// Returns the load one tick later, when the replica has been applied up to `applied`.
    fn after_tick(&self, applied: u64) -> Load {
        let entries = applied.saturating_sub(self.applied) as f64;
        let latest = entries / TrendSampler::CADENCE.period().as_secs_f64();

        // This is the mean of all ticks at first, and a moving average from `LOAD_TICKS` on.
        let ticks = (self.ticks + 1.0).min(LOAD_TICKS);
        let change = (latest - self.entries_per_second) / ticks;
        Load {
            applied,
            entries_per_second: self.entries_per_second + change,
            ticks,
        }
    }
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

    /// Returns when the disk will be full if it goes on filling as it has. Returns `None` if it is
    /// not filling, or there are too few samples.
    fn disk_full_in_seconds(&self) -> Option<u64> {
        let free_at_first = *self.free_bytes.front()?;
        let free_now = self.disk_free_bytes();
        if self.free_bytes.len() < DISK_TICKS_MIN || free_now >= free_at_first {
            return None;
        }

        let used = free_at_first - free_now;
        let periods = (self.free_bytes.len() - 1) as f64;
        let seconds = periods * TrendSampler::CADENCE.period().as_secs_f64();
        Some((free_now as f64 / used as f64 * seconds).ceil() as u64)
    }

    fn note_free(&mut self, bytes: u64) {
        if self.free_bytes.len() == DISK_TICKS_MAX {
            self.free_bytes.pop_front();
        }
        self.free_bytes.push_back(bytes);
    }

    /// Updates the loads from each shard's id and applied index. Forgets all other shards.
    fn note_applied(&mut self, applied_by_shard: impl Iterator<Item = (u32, u64)>) {
        let previous = std::mem::take(&mut self.loads);
        for (shard_id, applied) in applied_by_shard {
            let load = match previous.get(&shard_id) {
                Some(load) => load.after_tick(applied),
                None => Load {
                    applied,
                    ..Load::default()
                },
            };
            self.loads.insert(shard_id, load);
        }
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
