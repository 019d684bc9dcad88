//! Measures what only shows over time: the load of this node's replicas, and how fast its disk fills.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cirrus_machine::threads;

use crate::node::ClusterNode;
use crate::start::disk_usage_of;

const TICK: Duration = Duration::from_secs(5);
/// A load is averaged over about this many ticks, which are five minutes.
const LOAD_TICKS: f64 = 60.0;
/// A forecast looks back for up to an hour. It needs ten minutes, since compactions make the free space vary.
const DISK_TICKS: std::ops::Range<usize> = 120..720;

#[derive(Default)]
pub(crate) struct Trends {
    /// By shard, for the voters on this node.
    loads: BTreeMap<u32, Load>,
    pub(crate) disk_total_bytes: u64,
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

impl Trends {
    pub(crate) fn entries_per_second(&self, shard_id: u32) -> f64 {
        self.loads.get(&shard_id).map_or(0.0, |load| load.entries_per_second)
    }

    pub(crate) fn disk_free_bytes(&self) -> u64 {
        self.free_bytes.back().copied().unwrap_or(0)
    }

    pub(crate) fn disk_full_in_seconds(&self) -> Option<u64> {
        let used = self.free_bytes.front()?.checked_sub(self.disk_free_bytes())?;
        let seconds = (self.free_bytes.len() - 1) as f64 * TICK.as_secs_f64();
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
                return (shard_id, Load { applied, entries_per_second: 0.0, ticks: 0.0 });
            };
            let latest = applied.saturating_sub(before.applied) as f64 / TICK.as_secs_f64();
            let ticks = (before.ticks + 1.0).min(LOAD_TICKS);
            (
                shard_id,
                Load {
                    applied,
                    ticks,
                    entries_per_second: before.entries_per_second + (latest - before.entries_per_second) / ticks,
                },
            )
        };
        self.loads = applied.map(averaged).collect();
    }
}

/// Takes measurements until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    let read_usage = disk_usage_of(node.config.machine.disk.clone(), node.config.data_dir.clone());
    loop {
        let voters = node
            .replication
            .shards()
            .into_values()
            .filter(|shard| shard.is_established() && shard.leader().borrow().leader.is_some());
        node.trends.lock().note_applied(voters.map(|shard| (shard.id(), shard.applied_next())));
        let read_usage = read_usage.clone();
        if let Ok(Some(usage)) = threads::spawn_blocking(move || read_usage()).await {
            metrics::gauge!("cirrus_disk_size_bytes").set(usage.total as f64);
            let mut trends = node.trends.lock();
            trends.disk_total_bytes = usage.total;
            trends.note_free(usage.free);
        }
        tokio::time::sleep(TICK).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_writes_show_as_a_load_and_a_forecast() {
        let mut trends = Trends::default();
        for tick in 0..=1000 {
            assert_eq!(trends.disk_full_in_seconds().is_some(), tick >= 120);
            trends.note_free(50_000 - tick * 10);
            trends.note_applied([(1, tick * 500)].into_iter());
            assert_eq!(trends.entries_per_second(1), if tick == 0 { 0.0 } else { 100.0 });
        }
        assert!(trends.disk_full_in_seconds().is_some_and(|seconds| seconds.abs_diff(20_000) <= 1));
    }
}
