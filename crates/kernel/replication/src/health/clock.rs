//! The node's clock, which is kept close to the other nodes' clocks.
//!
//! A value expires according to the clock of its shard's leader, and then all replicas delete it.
//! If that clock were a day ahead, values would be lost a day early. Therefore a node's clock stays
//! within [`SKEW_MAX_MS`] of the median of all nodes' clocks. Nodes read each other's clocks over
//! their links, and remember the clocks of nodes that they can no longer reach.
//!
//! Between comparisons, the clock advances with the monotonic clock. If somebody changes the system
//! clock, the change only takes effect at the next comparison. A node without peers has to trust
//! its system clock.
//!
//! After a restart, a node may know only one other clock. If the two differ, one of them is wrong.
//! A clock that is behind the time of a committed change counts as wrong. Otherwise, the earlier
//! one counts, so that no older value expires too early. If this clock is the wrong one, values
//! that are stored in the meantime expire too early once it has been corrected.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use cirrus_kv::transactions::{Clocks, FOLLOWED_GAP_MAX_MS, RemoteData};
use cirrus_kv::{Moment, ShardHead, View};
use cirrus_platform::SystemClock;
use cirrus_proto::Failure;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How far a node's clock may be from the median of all nodes' clocks, in milliseconds.
const SKEW_MAX_MS: u64 = 500;
/// Two clocks that are both close enough to the median differ by at most this, in milliseconds.
const DIFFERENCE_MAX_MS: u64 = 2 * SKEW_MAX_MS;
const _: () = assert!(
    2 * DIFFERENCE_MAX_MS <= FOLLOWED_GAP_MAX_MS,
    "each node follows a time that another node finds plausible"
);
/// How often to compare the clocks.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// Readings that are older than this come from nodes that are down or unreachable.
const FRESH_MAX: Duration = Duration::from_secs(5);
/// A reading that took longer than this is too inaccurate to use.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// The same for the first reading of a node's clock. A rough reading is better than none: this
/// node's clock may be wrong by days.
const FIRST_ROUND_TRIP_MAX: Duration = crate::transport::timeouts::CONNECT_TIMEOUT;
/// How often to log that the system clock is wrong.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the time on the system clock, which may be wrong. Returns 0 if the system clock shows a
/// date before 1970.
pub fn wall_clock() -> Moment {
    Moment {
        now_ms: SystemClock::default().now_ms(),
    }
}

/// A node's clock.
pub struct NodeClock {
    system: SystemClock,
    own: ArcSwap<Reading>,
    /// The clocks of the other nodes, by node id.
    peers: Mutex<BTreeMap<u64, Reading>>,
    /// The latest clock that a shard of this node has stored.
    committed_ms: AtomicU64,
    warned_at: Mutex<Option<Instant>>,
    skew: metrics::Gauge,
}

/// What a clock showed at some moment.
#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    unix_ms: u64,
}

impl Reading {
    /// Reads the system clock, and dates the reading back to when its millisecond began. It would
    /// otherwise lag by up to a millisecond, and give requests times from before they were sent.
    fn of_system(system: &SystemClock) -> Reading {
        let since_epoch = system.since_epoch();
        let now = Instant::now();

        let unix_ms = since_epoch.as_millis() as u64;
        let fraction = since_epoch.saturating_sub(Duration::from_millis(unix_ms));
        Reading {
            at: now.checked_sub(fraction).unwrap_or(now),
            unix_ms,
        }
    }

    /// Returns what the clock shows now if it has run at normal speed since this reading.
    fn now_ms(self) -> u64 {
        self.unix_ms
            .saturating_add(self.at.elapsed().as_millis() as u64)
    }

    /// Returns what the clock shows now if it has run at half speed since this reading.
    fn slowed_ms(self) -> u64 {
        self.unix_ms
            .saturating_add(self.at.elapsed().as_millis() as u64 / 2)
    }
}

impl NodeClock {
    pub(crate) fn new(system: SystemClock) -> Arc<NodeClock> {
        metrics::describe_gauge!(
            "cirrus_clock_skew_seconds",
            metrics::Unit::Seconds,
            "How far this node's system clock is ahead of the median of all nodes' clocks."
        );
        let own = Reading::of_system(&system);
        Arc::new(NodeClock {
            system,
            own: ArcSwap::from_pointee(own),
            peers: Mutex::default(),
            committed_ms: AtomicU64::new(0),
            warned_at: Mutex::default(),
            skew: metrics::gauge!("cirrus_clock_skew_seconds"),
        })
    }

    #[cfg(test)]
    pub(crate) fn of_system() -> Arc<NodeClock> {
        NodeClock::new(SystemClock::default())
    }

    /// Returns the current time.
    pub fn now(&self) -> Moment {
        Moment {
            now_ms: self.own.load().now_ms(),
        }
    }

    /// Returns the uncorrected time of the system clock, which this node reports to the other
    /// nodes.
    pub(crate) fn system_ms(&self) -> u64 {
        self.system.now_ms()
    }

    /// Returns how far each known node's clock is ahead of this node's system clock, in
    /// milliseconds.
    pub fn peers_ahead_ms(&self) -> BTreeMap<u64, i64> {
        let own_ms = self.system_ms();
        let peers = self.peers.lock();
        peers
            .iter()
            .map(|(node_id, reading)| (*node_id, difference(reading.now_ms(), own_ms)))
            .collect()
    }

    /// Stores what another node's clock showed, and corrects this node's clock. `round_trip` is the
    /// time between the question and its answer.
    pub(crate) fn compare_with(&self, node_id: u64, unix_ms: u64, round_trip: Duration) {
        let is_known = self.peers.lock().contains_key(&node_id);
        let round_trip_max = if is_known {
            ROUND_TRIP_MAX
        } else {
            FIRST_ROUND_TRIP_MAX
        };
        // Nodes that run an earlier version do not send their time.
        if unix_ms == 0 || round_trip > round_trip_max {
            return;
        }

        // The other clock has moved on while the answer was on its way.
        let reading = Reading {
            at: Instant::now(),
            unix_ms: unix_ms.saturating_add(round_trip.as_millis() as u64 / 2),
        };
        self.peers.lock().insert(node_id, reading);
        self.correct();
    }

    /// Drops the reading of a node that was removed.
    pub(crate) fn forget(&self, node_id: u64) {
        self.peers.lock().remove(&node_id);
    }

    /// Records a time that a shard has committed. If only two nodes' clocks are known, the latest
    /// such time helps to decide which of them is wrong.
    fn note_committed(&self, unix_ms: u64) {
        let before = self.committed_ms.fetch_max(unix_ms, Ordering::Relaxed);
        // This is called for nearly every request, so only compare the clocks again after a jump.
        if unix_ms > before.saturating_add(SKEW_MAX_MS) {
            self.correct();
        }
    }

    /// Sets this node's time to that of the system clock, or to the nearest time that is within
    /// [`SKEW_MAX_MS`] of the median of all clocks.
    fn correct(&self) {
        let system = Reading::of_system(&self.system);
        let system_ms = system.unix_ms;
        let peers_ms = self.trusted_peers_ms();
        let committed_ms = self.committed_ms.load(Ordering::Relaxed);
        let median_ms = median(system_ms, &peers_ms, committed_ms);

        let corrected_ms = system_ms.clamp(
            median_ms.saturating_sub(SKEW_MAX_MS),
            median_ms.saturating_add(SKEW_MAX_MS),
        );
        self.own.store(Arc::new(Reading {
            at: system.at,
            unix_ms: corrected_ms,
        }));

        let skew_ms = difference(system_ms, median_ms);
        self.skew.set(skew_ms as f64 / 1000.0);
        if corrected_ms != system_ms {
            self.warn(skew_ms);
        }
    }

    /// Returns what the other nodes' clocks show now. A node's clock may have been wrong when the
    /// node failed, so an old reading only counts if it agrees with this node's time.
    fn trusted_peers_ms(&self) -> Vec<u64> {
        let own_ms = self.now().now_ms;
        let mut peers_ms = Vec::new();
        for reading in self.peers.lock().values() {
            let peer_ms = reading.now_ms();
            let is_fresh = reading.at.elapsed() <= FRESH_MAX;
            if is_fresh || peer_ms.abs_diff(own_ms) <= DIFFERENCE_MAX_MS {
                peers_ms.push(peer_ms);
            }
        }
        peers_ms
    }

    /// Logs that the system clock is wrong, at most once in [`WARN_INTERVAL`].
    fn warn(&self, skew_ms: i64) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned_at = Some(Instant::now());
            let skew_s = skew_ms as f64 / 1000.0;
            tracing::warn!(
                skew_s,
                "the system clock differs from the clocks of the other nodes; synchronize the \
                 clock, for example with NTP"
            );
        }
    }
}

/// A shard's time on this node: the node's time or the shard's stored clock, whichever is later. If
/// the stored clock is ahead, because an earlier leader's clock was ahead, the shard's time
/// continues from there at half speed, until the node's time has caught up. It must not stand
/// still, since new values would otherwise not expire.
pub struct ShardClock {
    node: Arc<NodeClock>,
    stored: Mutex<Reading>,
}

impl ShardClock {
    pub(crate) fn new(node: Arc<NodeClock>) -> Arc<ShardClock> {
        Arc::new(ShardClock {
            node,
            stored: Mutex::new(Reading {
                at: Instant::now(),
                unix_ms: 0,
            }),
        })
    }

    /// Returns the shard's current time.
    pub fn now(&self) -> Moment {
        let stored_ms = self.stored.lock().slowed_ms();
        Moment {
            now_ms: self.node.now().now_ms.max(stored_ms),
        }
    }

    /// Returns the node's time, in Unix microseconds. The shard's may be ahead of it.
    pub(crate) fn node_time_us(&self) -> u64 {
        let reading = self.node.own.load();
        let elapsed_us = reading.at.elapsed().as_micros() as u64;
        reading
            .unix_ms
            .saturating_mul(1000)
            .saturating_add(elapsed_us)
    }

    /// Returns the shard's head (its clock and counters) for a read. The head's clock is set to the
    /// current time.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn head_now(&self, view: &dyn View) -> Result<ShardHead, Failure> {
        let mut head = ShardHead::load(view)?;
        self.follow(head);
        head.advance_to(self.now());
        Ok(head)
    }

    /// Advances this shard's time to `other_ms`, a time from another shard, so that the next
    /// command here is ordered after what has happened there. Ignores a time that is far ahead of
    /// this shard's, since values would expire too early. Shards that have gone ahead together thus
    /// still follow each other.
    pub fn catch_up(&self, other_ms: u64) {
        let node_ms = self.node.now().now_ms;
        let mut reading = self.stored.lock();
        let stored_ms = reading.slowed_ms();

        let is_ahead = other_ms > stored_ms;
        let is_plausible = other_ms.saturating_sub(node_ms.max(stored_ms)) <= FOLLOWED_GAP_MAX_MS;
        if is_ahead && is_plausible {
            *reading = Reading {
                at: Instant::now(),
                unix_ms: other_ms,
            };
        }
    }

    /// Returns how the clocks relate in a run at the time of `head`. They are shared if every shard
    /// on every node would [follow](Self::catch_up) the latest of them.
    pub(crate) fn clocks_of_run(&self, head: &ShardHead, remote: &RemoteData) -> Clocks {
        let latest_ms = head.clock_ms.max(remote.latest_lock_ms());
        if self.is_followed_everywhere(latest_ms) {
            Clocks::Shared
        } else {
            Clocks::Separate
        }
    }

    /// Whether every shard on every node would [follow](Self::catch_up) this time.
    pub fn is_followed_everywhere(&self, time_ms: u64) -> bool {
        time_ms <= self.node.now().now_ms.saturating_add(DIFFERENCE_MAX_MS)
    }

    /// Continues from the stored clock if that is ahead of the shard's time.
    pub(crate) fn follow(&self, stored: ShardHead) {
        self.node.note_committed(stored.clock_ms);
        let mut reading = self.stored.lock();
        if stored.clock_ms > reading.slowed_ms() {
            *reading = Reading {
                at: Instant::now(),
                unix_ms: stored.clock_ms,
            };
        }
    }
}

/// Compares the clocks regularly while the node is running.
pub(crate) async fn keep_correct(clock: Weak<NodeClock>) {
    loop {
        tokio::time::sleep(COMPARE_INTERVAL).await;
        match clock.upgrade() {
            Some(clock) => clock.correct(),
            None => return,
        }
    }
}

/// Returns the median. If the number of clocks is even, returns the earlier of the two in the
/// middle. Of only two clocks, ignores one that is behind the time of a committed change.
fn median(own_ms: u64, peers_ms: &[u64], committed_ms: u64) -> u64 {
    let mut all = [&[own_ms], peers_ms].concat();
    all.sort_unstable();
    match all[..] {
        [earlier, later] if earlier.saturating_add(DIFFERENCE_MAX_MS) < committed_ms => later,
        _ => all[(all.len() - 1) / 2],
    }
}

/// Returns how far one clock is ahead of the other, or `i64::MAX` if that does not fit.
fn difference(one_ms: u64, other_ms: u64) -> i64 {
    i64::try_from(i128::from(one_ms) - i128::from(other_ms)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 24 * 60 * 60 * 1000;
    const NOON_MS: u64 = 1_767_268_800_000;

    /// Returns a node's clock, and the time on its system clock, which the test can change.
    fn clock(system_ms: u64) -> (Arc<NodeClock>, Arc<AtomicU64>) {
        let system = Arc::new(AtomicU64::new(system_ms));
        let read = system.clone();
        (
            NodeClock::new(SystemClock::new(move || read.load(Ordering::Relaxed))),
            system,
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_begins_each_millisecond_together_with_its_system_clock() {
        let start = Instant::now();
        let time_at_start = Duration::from_millis(NOON_MS) + Duration::from_micros(900);
        let clock = NodeClock::new(SystemClock::precise(move || {
            time_at_start + start.elapsed()
        }));

        for _ in 0..10 {
            tokio::time::advance(Duration::from_micros(300)).await;
            assert_eq!(clock.now().now_ms, clock.system_ms());
            clock.correct();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_stays_near_the_median() {
        for (own, peers, expected) in [
            (
                NOON_MS + DAY_MS,
                &[NOON_MS, NOON_MS + 40][..],
                NOON_MS + 40 + SKEW_MAX_MS,
            ),
            (
                NOON_MS - DAY_MS,
                &[NOON_MS, NOON_MS + 40],
                NOON_MS - SKEW_MAX_MS,
            ),
            (NOON_MS + 300, &[NOON_MS, NOON_MS + 40], NOON_MS + 300),
            // One other node's clock is wrong.
            (NOON_MS, &[NOON_MS + 40, NOON_MS + DAY_MS], NOON_MS),
            // One of two clocks is wrong. To be safe, assume that it is the later one.
            (NOON_MS + DAY_MS, &[NOON_MS], NOON_MS + SKEW_MAX_MS),
            (NOON_MS, &[NOON_MS + DAY_MS], NOON_MS),
        ] {
            let (clock, _) = clock(own);
            for (node_id, unix_ms) in (2..).zip(peers) {
                clock.compare_with(node_id, *unix_ms, Duration::ZERO);
            }
            assert_eq!(clock.now().now_ms, expected, "{own} beside {peers:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_clocks_one_behind_a_committed_change_is_wrong() {
        let committed = ShardHead {
            clock_ms: NOON_MS - 10_000,
            ..ShardHead::default()
        };
        for (own, peer, expected) in [
            (NOON_MS - DAY_MS, NOON_MS, NOON_MS - SKEW_MAX_MS),
            (NOON_MS, NOON_MS - DAY_MS, NOON_MS),
            (NOON_MS, NOON_MS + DAY_MS, NOON_MS),
        ] {
            let (node, _) = clock(own);
            node.compare_with(2, peer, Duration::ZERO);
            ShardClock::new(node.clone()).follow(committed);
            assert_eq!(node.now().now_ms, expected, "{own} beside {peer}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_clock_stops_counting_when_its_node_fails() {
        let (node, system) = clock(NOON_MS);
        node.compare_with(2, NOON_MS + DAY_MS, Duration::ZERO);
        node.compare_with(3, NOON_MS, Duration::ZERO);
        // Node 2 fails. Later, node 3's clock is wrong, too.
        let seconds = 10;
        tokio::time::advance(Duration::from_secs(seconds)).await;
        let now_ms = NOON_MS + seconds * 1000;
        system.store(now_ms, Ordering::Relaxed);
        node.compare_with(3, now_ms + 2 * DAY_MS, Duration::ZERO);
        assert_eq!(node.now().now_ms, now_ms);
    }

    #[tokio::test(start_paused = true)]
    async fn a_system_clock_that_is_set_counts_only_after_a_comparison() {
        let (clock, system) = clock(NOON_MS);
        clock.compare_with(2, NOON_MS, Duration::ZERO);
        clock.compare_with(3, NOON_MS, Duration::ZERO);
        system.store(NOON_MS + DAY_MS, Ordering::Relaxed);
        tokio::time::advance(Duration::from_millis(900)).await;
        assert_eq!(clock.now().now_ms, NOON_MS + 900);
        clock.correct();
        assert_eq!(clock.now().now_ms, NOON_MS + 900 + SKEW_MAX_MS);
        assert_eq!(clock.peers_ahead_ms()[&2], 900 - DAY_MS as i64);
    }

    #[tokio::test(start_paused = true)]
    async fn a_shards_time_that_is_ahead_runs_slowly_until_the_nodes_time_has_caught_up() {
        let (node, system) = clock(NOON_MS);
        let advance = async |seconds: u64| {
            system.fetch_add(seconds * 1000, Ordering::Relaxed);
            tokio::time::advance(Duration::from_secs(seconds)).await;
        };
        let shard = ShardClock::new(node.clone());
        assert_eq!(shard.now().now_ms, NOON_MS);
        shard.follow(ShardHead {
            clock_ms: NOON_MS + DAY_MS,
            ..ShardHead::default()
        });
        advance(2).await;
        assert_eq!(shard.now().now_ms, NOON_MS + DAY_MS + 1_000);
        shard.follow(ShardHead {
            clock_ms: NOON_MS + DAY_MS,
            ..ShardHead::default()
        });
        assert_eq!(
            shard.now().now_ms,
            NOON_MS + DAY_MS + 1_000,
            "it does not go back"
        );
        // Each change stores the shard's time, and the shard follows it.
        for _ in 0..48 {
            advance(60 * 60).await;
            shard.follow(ShardHead {
                clock_ms: shard.now().now_ms,
                ..ShardHead::default()
            });
        }
        let node_ms = NOON_MS + 2 * DAY_MS + 2_000;
        assert_eq!(
            (shard.now().now_ms, node.now().now_ms),
            (node_ms, node_ms),
            "it is right again"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_shard_follows_only_a_time_near_its_own_even_if_both_are_far_ahead() {
        for own_ms in [NOON_MS, NOON_MS + DAY_MS] {
            let (node, _) = clock(NOON_MS);
            let shard = ShardClock::new(node);
            shard.follow(ShardHead {
                clock_ms: own_ms,
                ..ShardHead::default()
            });

            shard.catch_up(own_ms + FOLLOWED_GAP_MAX_MS + 1);
            assert_eq!(shard.now().now_ms, own_ms);
            shard.catch_up(own_ms + FOLLOWED_GAP_MAX_MS);
            assert_eq!(shard.now().now_ms, own_ms + FOLLOWED_GAP_MAX_MS);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_without_peers_trusts_its_system_and_inexact_readings_do_not_count() {
        let (clock, system) = clock(NOON_MS);
        clock.compare_with(2, 0, Duration::ZERO);
        clock.compare_with(2, 1, FIRST_ROUND_TRIP_MAX * 2);
        system.store(NOON_MS + DAY_MS, Ordering::Relaxed);
        clock.correct();
        assert_eq!(clock.now().now_ms, NOON_MS + DAY_MS);
        clock.compare_with(2, NOON_MS, Duration::from_millis(100));
        assert_eq!(clock.now().now_ms, NOON_MS + 50 + SKEW_MAX_MS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_link_still_reveals_a_wrong_clock() {
        let (clock, _) = clock(NOON_MS + DAY_MS);
        clock.compare_with(2, NOON_MS, Duration::from_millis(800));
        assert_eq!(clock.now().now_ms, NOON_MS + 400 + SKEW_MAX_MS);
        clock.compare_with(2, 1, Duration::from_millis(800));
        assert_eq!(
            clock.now().now_ms,
            NOON_MS + 400 + SKEW_MAX_MS,
            "later readings must be exact"
        );
    }
}
