//! Finds out which of the shards that this node leads are too large or too busy. The planner reads
//! the result in the node's status.
//!
//! A shard is only worth splitting if both halves of its slots have a share of its data or its
//! load. Otherwise, one large or busy hash tag would cause split after split, none of which helps.
//! A split for load must also save more time than the transactions that it cuts will cost. A
//! shard that is too large, and not worth splitting, is a health condition.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::{ShardHead, Transaction, split};
use cirrus_platform::IdleProcessors;
use cirrus_platform::tasks::{Cadence, Next, Task, Tasks, throttle};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StatePosition, StoredLayout};
use cirrus_proto::settings::{SHARDS_PER_NODE, SPLIT_BUSY_PERCENT};
use cirrus_proto::v1::{NodeDetails, SlotRange};
use cirrus_replication::{BusyTime, Shard};
use cirrus_routing::RequestPath;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::largest_users::{LargeUser, LargestUsers};
use crate::health::{Condition, HealthSource};

/// The longest pause between two steps of a measurement.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A shard must be busy for this many ticks in a row.
const BUSY_TICKS: u32 = 6;
/// A transaction across shards counts as this many commands within one. It runs twice, and takes
/// and releases locks through the log.
const CROSS_SHARD_COST: u32 = 8;
/// A message shows only so much of a user's name.
const NAME_BYTES_MAX: usize = 256;

/// The lower and the upper half of a shard's slots.
type Halves = [SlotRange; 2];

/// A shard's slots, as the key of a map.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SlotsKey {
    first: u32,
    last: u32,
}

impl SlotsKey {
    fn of_halves([lower, upper]: Halves) -> SlotsKey {
        SlotsKey {
            first: lower.first,
            last: upper.last,
        }
    }
}

/// A shard that this node leads, and that may split by itself.
struct Candidate {
    shard: Arc<Shard>,
    halves: Halves,
}

/// The measurements. They are stored by the slots, so that they no longer count after a split.
#[derive(Default)]
struct Measurements {
    /// For how many ticks in a row each shard has been too busy.
    busy_ticks: BTreeMap<SlotsKey, u32>,
    sizes: BTreeMap<SlotsKey, Size>,
    /// What was idle on this node in each of the last [`BUSY_TICKS`], in percent of one processor.
    idle_percents: VecDeque<u32>,
}

/// Why a shard should be split.
#[derive(Default)]
pub(crate) struct SplitReason {
    /// Continues "since ...".
    pub(crate) text: String,
    /// Whether it is the shard's load, and not its size.
    pub(crate) is_load: bool,
}

struct Size {
    shard_id: u32,
    /// The size of the files and buffers. It is cheap to read, but includes overwritten and deleted
    /// data.
    stored_bytes: u64,
    /// The size of the keys, values and pages in each half.
    live_bytes: [u64; 2],
    /// Whether the measurement has ended early, because a part of the data justified a split.
    is_partial: bool,
    largest_user: Option<LargeUser>,
}

impl Size {
    /// Whether the files have changed by a tenth, or the measured part no longer decides.
    fn is_outdated(&self, stored_bytes: u64, limit_bytes: u64) -> bool {
        let has_changed = stored_bytes.abs_diff(self.stored_bytes) > self.stored_bytes / 10;
        let is_undecided = self.is_partial && !exceeds(self.live_bytes, limit_bytes);
        has_changed || is_undecided
    }

    /// Describes the shard if it is above the limit, but a split would not help.
    fn too_large_message(&self, limit_mib: u64) -> Option<String> {
        let limit_bytes = limit_mib << 20;
        let live_bytes: u64 = self.live_bytes.iter().sum();
        let is_too_large = limit_bytes > 0 && live_bytes.min(self.stored_bytes) > limit_bytes;
        if !is_too_large || exceeds(self.live_bytes, limit_bytes) {
            return None;
        }

        let mut message = format!(
            "shard {} has {} MiB, which is above the limit of {limit_mib} MiB, but a split would \
             leave nearly all of it in one half",
            self.shard_id,
            live_bytes.div_ceil(1 << 20)
        );
        if let Some(user) = &self.largest_user {
            let name = &user.name[..user.name.len().min(NAME_BYTES_MAX)];
            message.push_str(&format!(
                ": user {} has at least {} MiB",
                name.escape_ascii(),
                user.bytes_min >> 20
            ));
        }
        message.push_str(
            ". A user never spans shards, so more nodes do not help. Spread the data over several \
             users or Redis databases, delete data, or raise the setting `split_mib`",
        );
        Some(message)
    }
}

/// Whether the halves together are above the limit, and each has at least a tenth. A limit of 0 is
/// never exceeded.
fn exceeds([lower, upper]: [u64; 2], limit: u64) -> bool {
    limit > 0 && lower + upper > limit && lower.min(upper) >= (lower + upper) / 10
}

/// Whether a shard was busy for longer than `limit`, and each of its halves would have at least a
/// tenth less to do after a split. A limit of 0 is never exceeded.
fn is_relieved_by_split(busy: BusyTime, limit: Duration) -> bool {
    let before = busy.lower + busy.upper;
    if limit.is_zero() || before <= limit {
        return false;
    }

    // The two shards share what their transactions cost in addition.
    let added = busy.across * (CROSS_SHARD_COST - 1);
    let after = busy.lower.max(busy.upper) + added / 2;
    after <= before - before / 10
}

/// Knows which of the shards that this node leads should be split.
pub struct SplitReasons {
    path: RequestPath,
    measured: Mutex<Measurements>,
}

impl SplitReasons {
    /// Creates it without any reasons to split.
    pub fn new(path: &RequestPath) -> Arc<Self> {
        Arc::new(SplitReasons {
            path: path.clone(),
            measured: Mutex::default(),
        })
    }

    /// Starts the tasks that measure the load and the size.
    pub fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.start(LoadWatch {
            reasons: self.clone(),
            since: Instant::now(),
            idle: IdleProcessors::start(),
        });
        tasks.start(SizeWatch {
            reasons: self.clone(),
        });
    }

    /// Returns why the shard with these slots should be split, if it should.
    pub(crate) fn of(&self, slots: SlotRange, layout: &StoredLayout) -> Option<SplitReason> {
        let measured = self.measured.lock();
        let key = SlotsKey {
            first: slots.first,
            last: slots.last,
        };

        let limit_mib = layout.split_mib();
        let limit_bytes = limit_mib << 20;
        if let Some(size) = measured.sizes.get(&key)
            && size.stored_bytes > limit_bytes
            && exceeds(size.live_bytes, limit_bytes)
        {
            return Some(SplitReason {
                text: format!("it is larger than {limit_mib} MiB"),
                is_load: false,
            });
        }

        let percent = layout.setting(&SPLIT_BUSY_PERCENT);
        let splits_busy_shards = percent > 0;
        // With more shards, the processors are the limit, and all shards look busy.
        let has_room = layout.shards.len() <= layout.nodes.len() * SHARDS_PER_NODE;
        let busy_ticks = measured.busy_ticks.get(&key).copied().unwrap_or(0);
        if splits_busy_shards && has_room && busy_ticks >= BUSY_TICKS {
            return Some(SplitReason {
                text: format!("it is busy for more than {percent} % of the time"),
                is_load: true,
            });
        }
        None
    }

    /// Returns what was idle on this node for all the time that a shard must be busy, in percent of
    /// one processor. The end of a load that has used all processors is thus no reason to split.
    pub(crate) fn idle_processor_percent(&self) -> u32 {
        let measured = self.measured.lock();
        measured.idle_percents.iter().copied().min().unwrap_or(0)
    }

    fn note_idle_processors(&self, percent: u32) {
        let mut measured = self.measured.lock();
        if measured.idle_percents.len() == BUSY_TICKS as usize {
            measured.idle_percents.pop_front();
        }
        measured.idle_percents.push_back(percent);
    }

    /// Notes the shards that were too busy in the last period.
    fn measure_load(&self, period: Duration) {
        let percent = self.path.cluster.layout().setting(&SPLIT_BUSY_PERCENT);
        let limit = period * percent as u32 / 100;

        let mut busy_keys = Vec::new();
        for shard_id in 1..=self.path.router.shard_count() {
            let Some(Candidate { shard, halves }) = self.candidate(shard_id) else {
                continue;
            };
            let [_, upper] = halves;
            let busy = shard.load().take(upper);
            if is_relieved_by_split(busy, limit) {
                busy_keys.push(SlotsKey::of_halves(halves));
            }
        }

        // A shard that was not busy loses its count.
        let mut measured = self.measured.lock();
        let previous = std::mem::take(&mut measured.busy_ticks);
        for key in busy_keys {
            let ticks = previous.get(&key).copied().unwrap_or(0) + 1;
            measured.busy_ticks.insert(key, ticks);
        }
    }

    /// Measures the shards whose files are above the limit. Repeats that whenever their size has
    /// changed by a tenth.
    async fn measure_sizes(&self) {
        let mut large_keys = Vec::new();
        for shard_id in 1..=self.path.router.shard_count() {
            let Some(Candidate { shard, halves }) = self.candidate(shard_id) else {
                continue;
            };
            let sizes = shard.state().statistics();
            // A measurement takes long, and the replica may be removed in the meantime.
            drop(shard);

            // With a limit of 0, no shard is split for its size.
            let stored_bytes = sizes.disk_bytes + sizes.memory_bytes;
            let limit_bytes = self.path.cluster.layout().split_mib() << 20;
            if limit_bytes == 0 || stored_bytes <= limit_bytes {
                continue;
            }

            let key = SlotsKey::of_halves(halves);
            large_keys.push(key);
            if self.is_size_outdated(key, stored_bytes, limit_bytes) {
                self.update_size(shard_id, halves, stored_bytes).await;
            }
        }

        let mut measured = self.measured.lock();
        measured.sizes.retain(|key, _| large_keys.contains(key));
    }

    /// Whether a shard was never measured, or must be measured again.
    fn is_size_outdated(&self, key: SlotsKey, stored_bytes: u64, limit_bytes: u64) -> bool {
        let measured = self.measured.lock();
        let size = measured.sizes.get(&key);
        size.is_none_or(|size| size.is_outdated(stored_bytes, limit_bytes))
    }

    /// Measures a shard's live data, and stores the result.
    async fn update_size(&self, shard_id: u32, halves: Halves, stored_bytes: u64) {
        match self.measure_size(shard_id, halves, stored_bytes).await {
            Ok(Some(size)) => {
                let key = SlotsKey::of_halves(halves);
                self.measured.lock().sizes.insert(key, size);
            }
            // The shard was split or got another leader during the measurement.
            Ok(None) => {}
            Err(failure) => {
                tracing::error!(
                    shard = shard_id,
                    %failure,
                    "cannot measure the shard's size, which decides on automatic splits; \
                     retrying"
                );
            }
        }
    }

    /// Returns a shard and its halves, if this node leads it and it may split by itself.
    fn candidate(&self, shard_id: u32) -> Option<Candidate> {
        let shard = self.path.replication.shard(shard_id)?;
        if !shard.leads() {
            return None;
        }

        let slots = self.path.router.shard_map().ok()?.slots_of(shard_id)?;

        // The leftovers of the last split would count as the shard's data.
        if shard.stores_leftovers().ok()? {
            return None;
        }

        let halves = slots.halves()?;
        Some(Candidate { shard, halves })
    }

    /// Reads a shard, with pauses, to measure its halves and find its largest user. Ends as soon as
    /// the data so far justifies a split: a cluster that has grown on three nodes has shards of
    /// many times the limit, and its new nodes would wait for hours.
    ///
    /// Returns `None` if the shard is split or gets another leader in the meantime.
    async fn measure_size(
        &self,
        shard_id: u32,
        halves: Halves,
        stored_bytes: u64,
    ) -> Result<Option<Size>, Failure> {
        let [_, upper] = halves;
        let mut lower_bytes = 0;
        let mut upper_bytes = 0;
        let mut users = LargestUsers::default();
        let mut position = Some(StatePosition::default());
        while let Some(from) = position.clone() {
            let limit_bytes = self.path.cluster.layout().split_mib() << 20;
            if exceeds([lower_bytes, upper_bytes], limit_bytes) {
                break;
            }

            let shard = match self.candidate(shard_id) {
                Some(candidate) if candidate.halves == halves => candidate.shard,
                _ => return Ok(None),
            };

            let began = Instant::now();
            let limits = self.path.cluster.limits();
            let step = shard.read_state(move |view| {
                let transaction = Transaction::new(view, ShardHead::default(), &limits);
                split::walk(&transaction, &from)
            });
            let (items, next_position) = step.await?;

            for item in items {
                if upper.covers(item.slot) {
                    upper_bytes += item.bytes as u64;
                } else {
                    lower_bytes += item.bytes as u64;
                }
                if let Some(user) = item.user() {
                    users.add(&user, item.bytes as u64);
                }
            }
            position = next_position;
            throttle(began, PAUSE_MAX).await;
        }
        Ok(Some(Size {
            shard_id,
            stored_bytes,
            live_bytes: [lower_bytes, upper_bytes],
            is_partial: position.is_some(),
            largest_user: users.into_largest(),
        }))
    }
}

impl HealthSource for SplitReasons {
    fn describe(&self, details: &mut NodeDetails) {
        let limit_mib = self.path.cluster.layout().split_mib();
        let measured = self.measured.lock();
        let sizes = measured.sizes.values();
        let messages = sizes.filter_map(|size| size.too_large_message(limit_mib));
        let findings = Condition::ShardTooLarge.findings(messages);
        details.findings.extend(findings);
    }
}

struct LoadWatch {
    reasons: Arc<SplitReasons>,
    since: Instant,
    idle: IdleProcessors,
}

impl Task for LoadWatch {
    const NAME: &str = "measuring the shards' load";
    const CADENCE: Cadence = Cadence::every_ms(5000);

    async fn run(&mut self) -> Result<Next, Failure> {
        self.reasons.measure_load(self.since.elapsed());
        self.since = Instant::now();

        let idle_percent = self.idle.take_percent();
        self.reasons.note_idle_processors(idle_percent);
        Ok(Next::Period)
    }
}

struct SizeWatch {
    reasons: Arc<SplitReasons>,
}

impl Task for SizeWatch {
    const NAME: &str = "measuring the shards' size";
    const CADENCE: Cadence = Cadence::every_ms(5000);

    async fn run(&mut self) -> Result<Next, Failure> {
        self.reasons.measure_sizes().await;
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

    #[test]
    fn a_partial_measurement_is_repeated_if_the_limit_rises_above_it() {
        let size = |is_partial| Size {
            shard_id: 1,
            stored_bytes: 1000,
            live_bytes: [60, 60],
            is_partial,
            largest_user: None,
        };
        assert!(!size(true).is_outdated(1000, 100));
        assert!(size(true).is_outdated(1000, 200));
        assert!(!size(false).is_outdated(1000, 200));
        assert!(size(false).is_outdated(1200, 200));
    }

    #[test]
    fn a_large_shard_that_stays_whole_names_its_user() {
        let message = |lower_mib: u64, upper_mib: u64, limit_mib: u64| {
            let size = Size {
                shard_id: 1,
                stored_bytes: 100 << 20,
                live_bytes: [lower_mib << 20, upper_mib << 20],
                is_partial: false,
                largest_user: Some(LargeUser {
                    name: b"db0\n".to_vec(),
                    bytes_min: lower_mib << 20,
                }),
            };
            size.too_large_message(limit_mib)
        };
        let named = message(50, 1, 10).unwrap();
        assert!(named.contains(r"user db0\n has at least 50 MiB"), "{named}");
        assert_eq!(message(50, 50, 10), None, "it splits");
        assert_eq!(message(5, 0, 10), None, "its files are mostly garbage");
        assert_eq!(message(500, 0, 200), None, "it is small after compression");
        assert_eq!(message(50, 1, 0), None, "no size is too large");
    }

    #[test]
    fn a_busy_shard_stays_whole_if_a_split_would_cut_many_of_its_commands() {
        let is_split = |lower_ms, upper_ms, across_ms| {
            let busy = BusyTime {
                lower: Duration::from_millis(lower_ms),
                upper: Duration::from_millis(upper_ms),
                across: Duration::from_millis(across_ms),
            };
            is_relieved_by_split(busy, Duration::from_millis(700))
        };
        assert!(is_split(450, 450, 0) && is_split(450, 450, 50) && is_split(800, 100, 0));
        assert!(!is_split(300, 300, 0), "it is not busy");
        assert!(!is_split(880, 20, 0), "one half has nearly all the load");
        assert!(!is_split(450, 450, 450), "transfers between random users");
        assert!(!is_split(800, 100, 50), "the small gain is used up");
    }
}
