//! Finds out which of the shards that this node leads are too large or too busy. The planner reads
//! the result in the node's status.
//!
//! A shard is only worth splitting if both halves of its slots have a share of its data or its
//! load. Otherwise, one large or busy hash tag would cause split after split, none of which helps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::{ShardHead, Transaction, split};
use cirrus_platform::tasks::{Cadence, Next, Task, Tasks, throttle};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StatePosition, StoredLayout};
use cirrus_proto::settings::{SHARDS_PER_NODE, SPLIT_BUSY_PERCENT};
use cirrus_proto::v1::SlotRange;
use cirrus_replication::{Replication, Shard};
use cirrus_routing::{ClusterView, Router};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The longest pause between two steps of a measurement.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A shard must be busy for this many ticks in a row.
const BUSY_TICKS: u32 = 6;

type Halves = [SlotRange; 2];

/// The measurements. They are stored by the slots, so that they no longer count after a split.
#[derive(Default)]
struct Measurements {
    /// For how many ticks in a row each shard has been too busy.
    busy_ticks: BTreeMap<(u32, u32), u32>,
    sizes: BTreeMap<(u32, u32), Size>,
}

struct Size {
    /// The size of the files and buffers. It is cheap to read, but includes overwritten and deleted
    /// data.
    stored_bytes: u64,
    /// The size of the keys, values and pages in each half.
    live_bytes: [u64; 2],
}

/// Whether the halves together are above the limit, and each has at least a tenth. A limit of 0 is
/// never exceeded.
fn exceeds([lower, upper]: [u64; 2], limit: u64) -> bool {
    limit > 0 && lower + upper > limit && lower.min(upper) >= (lower + upper) / 10
}

fn key_of([lower, upper]: Halves) -> (u32, u32) {
    (lower.first, upper.last)
}

/// Knows which of the shards that this node leads should be split.
pub struct SplitReasons {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    replication: Arc<Replication>,
    measured: Mutex<Measurements>,
}

impl SplitReasons {
    /// Creates it without any reasons to split.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        replication: &Arc<Replication>,
    ) -> Arc<Self> {
        Arc::new(SplitReasons {
            cluster: cluster.clone(),
            router: router.clone(),
            replication: replication.clone(),
            measured: Mutex::default(),
        })
    }

    /// Starts the tasks that measure the load and the size.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.start(LoadWatch {
            reasons: self.clone(),
            since: Instant::now(),
        });
        tasks.start(SizeWatch(self.clone()));
    }

    /// Returns why the shard with these slots should be split, if it should.
    pub(crate) fn of(&self, slots: SlotRange, layout: &StoredLayout) -> Option<String> {
        let measured = self.measured.lock();
        let key = (slots.first, slots.last);
        let mib = layout.split_mib();
        let percent = layout.setting(&SPLIT_BUSY_PERCENT);
        if measured.sizes.get(&key).is_some_and(|size| {
            size.stored_bytes > mib << 20 && exceeds(size.live_bytes, mib << 20)
        }) {
            return Some(format!("it is larger than {mib} MiB"));
        }
        // With more shards, the processors are the limit, and all shards look busy.
        let has_room = layout.shards.len() <= layout.nodes.len() * SHARDS_PER_NODE;
        (percent > 0 && has_room && measured.busy_ticks.get(&key) >= Some(&BUSY_TICKS))
            .then(|| format!("it is busy for more than {percent} % of the time"))
    }

    /// Notes the shards that were too busy in the last period.
    fn measure_load(&self, period: Duration) {
        let limit_us =
            period.as_micros() as u64 * self.cluster.layout().setting(&SPLIT_BUSY_PERCENT) / 100;
        let busy: Vec<_> = (1..=self.router.shard_count())
            .filter_map(|shard_id| self.candidate(shard_id))
            .filter(|(shard, [_, upper])| {
                exceeds(
                    shard
                        .load()
                        .take(*upper)
                        .map(|time| time.as_micros() as u64),
                    limit_us,
                )
            })
            .map(|(_, halves)| key_of(halves))
            .collect();
        let ticks = &mut self.measured.lock().busy_ticks;
        *ticks = busy
            .into_iter()
            .map(|key| (key, ticks.get(&key).unwrap_or(&0) + 1))
            .collect();
    }

    /// Measures the shards whose files are above the limit. Repeats that whenever their size has
    /// changed by a tenth.
    async fn measure_sizes(&self) {
        let mut large = Vec::new();
        for shard_id in 1..=self.router.shard_count() {
            let Some((sizes, halves)) = self
                .candidate(shard_id)
                .map(|(shard, halves)| (shard.state().statistics(), halves))
            else {
                continue;
            };
            let stored_bytes = sizes.disk_bytes + sizes.memory_bytes;
            let limit = self.cluster.layout().split_mib() << 20;
            if limit == 0 || stored_bytes <= limit {
                continue;
            }
            let key = key_of(halves);
            large.push(key);
            let before = self
                .measured
                .lock()
                .sizes
                .get(&key)
                .map_or(0, |size| size.stored_bytes);
            if stored_bytes.abs_diff(before) > before / 10 {
                match self.measure(shard_id, halves).await {
                    Ok(Some(live_bytes)) => {
                        self.measured.lock().sizes.insert(
                            key,
                            Size {
                                stored_bytes,
                                live_bytes,
                            },
                        );
                    }
                    Ok(None) => {}
                    Err(failure) => {
                        tracing::error!(shard = shard_id, %failure, "the shard cannot be measured")
                    }
                }
            }
        }
        self.measured
            .lock()
            .sizes
            .retain(|key, _| large.contains(key));
    }

    /// Returns a shard and its halves, if this node leads it and it may split by itself. The only
    /// shard of a cluster may not, since scripts may rely on what they have put into the stash, and
    /// on `@reach shard` for all users.
    fn candidate(&self, shard_id: u32) -> Option<(Arc<Shard>, Halves)> {
        let shard = self
            .replication
            .shard(shard_id)
            .filter(|shard| shard.leads())?;
        let slots = self
            .router
            .shard_map()
            .ok()?
            .slots_of(shard_id)
            .filter(|slots| *slots != SlotRange::ALL)?;
        shard
            .own_slots()
            .ok()?
            .is_none_or(|own| !own.has_leftovers)
            .then_some((shard, slots.halves()?))
    }

    /// Reads the whole shard, with pauses. Returns `None` if it is split or gets another leader in
    /// the meantime.
    async fn measure(&self, shard_id: u32, halves: Halves) -> Result<Option<[u64; 2]>, Failure> {
        let mut bytes = [0; 2];
        let mut position = Some(StatePosition::default());
        while let Some(from) = position {
            let Some((shard, _)) = self.candidate(shard_id).filter(|(_, now)| *now == halves)
            else {
                return Ok(None);
            };
            let began = Instant::now();
            let limits = self.cluster.limits();
            let step = move || {
                split::walk(
                    &Transaction::new(&shard.view(), ShardHead::default(), &limits),
                    &from,
                )
            };
            let (items, next) = threads::spawn_blocking(step)
                .await
                .map_err(Failure::internal)??;
            for item in items {
                bytes[usize::from(halves[1].covers(item.slot))] += item.bytes as u64;
            }
            position = next;
            throttle(began, PAUSE_MAX).await;
        }
        Ok(Some(bytes))
    }
}

struct LoadWatch {
    reasons: Arc<SplitReasons>,
    since: Instant,
}

impl Task for LoadWatch {
    const NAME: &str = "measuring the shards' load";
    const CADENCE: Cadence = Cadence::every_ms(5000);

    async fn run(&mut self) -> Result<Next, Failure> {
        self.reasons.measure_load(self.since.elapsed());
        self.since = Instant::now();
        Ok(Next::Period)
    }
}

struct SizeWatch(Arc<SplitReasons>);

impl Task for SizeWatch {
    const NAME: &str = "measuring the shards' size";
    const CADENCE: Cadence = Cadence::every_ms(5000);

    async fn run(&mut self) -> Result<Next, Failure> {
        self.0.measure_sizes().await;
        Ok(Next::Period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_whose_weight_is_in_one_half_stays_whole() {
        assert!(exceeds([90, 11], 100));
        assert!(!exceeds([50, 50], 100) && !exceeds([5000, 100], 100) && !exceeds([5000, 5000], 0));
    }
}
