//! Stops writes before the disk is full.
//!
//! If a node's disk is full, the node cannot write its log, and all its replicas wait for space.
//! Therefore every node keeps a reserve of free space:
//!
//! | free space | the node |
//! | --- | --- |
//! | less than the reserve | refuses commands that store data, and lets other nodes lead its shards |
//! | less than half of it | also refuses entries for its follower replicas, unless the shard needs this node for a majority |
//! | less than a quarter of it | accepts entries for such shards only until they have used half of the space that was left |
//!
//! Nodes report low space in their pings, so that a leader refuses commands that a majority could
//! not store. The leader still proposes deletions, but they need a majority, too. That is why a
//! follower with little space still accepts entries if too many of the other voters are short of
//! space or down. It always accepts the small entries with which a leader begins its term, since
//! otherwise the shard could not even be read. Once it has space again, it catches up by itself.
//!
//! The reserve grows while a backlog of compactions needs more space than usual, so that a fast
//! import cannot leave these compactions without room.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::{DiskUsage, threads};
use parking_lot::Mutex;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// With less free space than this, writes could use up the reserve between two looks.
const CLOSE_WATCH_BELOW_BYTES: u64 = 256 << 20;
const CLOSE_WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// What the flushes and compactions of a few replicas need, however small their disk is.
const WORKING_SPACE_BYTES: u64 = 64 << 20;

/// Reads the usage of the disk that holds the node's data. Returns `None` if it is unknown.
pub type ReadDiskUsage = Arc<dyn Fn() -> Option<DiskUsage> + Send + Sync>;

/// The levels of free space in the table above. Each value is what the reserve is divided by.
#[derive(Clone, Copy)]
enum Level {
    Reserve = 1,
    Half = 2,
    Quarter = 4,
}

/// Returns the largest reserve for a disk of this size, since the configured one could be most of a
/// small disk.
fn reserve_max(total_bytes: u64) -> u64 {
    let working_space_bytes = WORKING_SPACE_BYTES.min(total_bytes / 3);
    (total_bytes / 8).max(working_space_bytes)
}

/// The free space on the node's disk.
pub(crate) struct DiskSpace {
    read: ReadDiskUsage,
    /// The configured reserve, in bytes.
    reserve: u64,
    /// The reserve that applies to this disk, in bytes. Like `free`, it is updated at each check.
    reserved: AtomicU64,
    /// The input size of the compactions that wait or run, in bytes.
    backlog: AtomicU64,
    /// The part of `backlog` for which the usual reserve has no room, in bytes.
    excess_backlog: AtomicU64,
    free: AtomicU64,
    free_gauge: metrics::Gauge,
    /// How many bytes of entries the node still accepts while less than a quarter of the reserve is
    /// free.
    last_bytes: AtomicU64,
    /// Space that running snapshot transfers may still need, in bytes.
    promised: AtomicU64,
    /// The other nodes whose disks are nearly full.
    low_peers: Mutex<BTreeSet<u64>>,
    /// Whether there are any, which each command asks.
    has_low_peers: AtomicBool,
}

impl DiskSpace {
    pub(crate) fn new(read: ReadDiskUsage, reserve: u64) -> Arc<DiskSpace> {
        metrics::describe_gauge!(
            "cirrus_disk_free_bytes",
            metrics::Unit::Bytes,
            "Free space on the disk that holds the data directory."
        );
        let space = DiskSpace {
            read,
            reserve,
            reserved: AtomicU64::new(0),
            backlog: AtomicU64::new(0),
            excess_backlog: AtomicU64::new(0),
            free: AtomicU64::new(u64::MAX),
            free_gauge: metrics::gauge!("cirrus_disk_free_bytes"),
            last_bytes: AtomicU64::new(0),
            promised: AtomicU64::new(0),
            low_peers: Mutex::default(),
            has_low_peers: AtomicBool::new(false),
        };
        space.look();
        Arc::new(space)
    }

    #[cfg(test)]
    pub(crate) fn unlimited() -> Arc<DiskSpace> {
        DiskSpace::new(Arc::new(|| None), 0)
    }

    /// Reads the free space, updates the limits that depend on it, and logs if the disk has become
    /// nearly full or has space again. This may wait for the disk.
    pub(crate) fn look(&self) {
        let Some(DiskUsage { total, free }) = (self.read)() else {
            return;
        };
        let was_low = self.is_low();
        let was_below_quarter = self.is_below(Level::Quarter);

        let usual_reserve = self.reserve.min(reserve_max(total));
        // Half of the usual reserve is for compactions, and the rest for the log and the flushes.
        let backlog = self.backlog.load(Ordering::Relaxed);
        let excess_backlog = backlog.saturating_sub(usual_reserve / 2);
        self.excess_backlog.store(excess_backlog, Ordering::Relaxed);

        let reserve = usual_reserve + excess_backlog;
        // Require a little more free space before the node stores data again, so that it does not
        // have to stop again immediately.
        let margin = if was_low { usual_reserve / 4 } else { 0 };
        self.reserved.store(reserve + margin, Ordering::Relaxed);
        self.free.store(free, Ordering::Relaxed);
        self.free_gauge.set(free as f64);

        // From now on, entries may use half of what is left. The log itself needs the other half.
        if !was_below_quarter && self.is_below(Level::Quarter) {
            self.last_bytes.store(free / 2, Ordering::Relaxed);
        }

        match (was_low, self.is_low()) {
            (false, true) => tracing::error!(
                free,
                reserve,
                "the disk is nearly full, so the node stores no new data; free or add disk space"
            ),
            (true, false) => tracing::info!(free, reserve, "the disk has space again"),
            _ => {}
        }
    }

    /// Stores the input size of the compactions that wait or run. The next look reserves room for
    /// their output.
    pub(crate) fn note_backlog(&self, bytes: u64) {
        self.backlog.store(bytes, Ordering::Relaxed);
    }

    fn look_interval(&self) -> Duration {
        if self.free() < CLOSE_WATCH_BELOW_BYTES {
            CLOSE_WATCH_INTERVAL
        } else {
            LOOK_INTERVAL
        }
    }

    /// Returns the free space at the last look, in bytes.
    pub(crate) fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    pub(crate) fn reserved(&self) -> u64 {
        self.reserved.load(Ordering::Relaxed)
    }

    /// Whether this node has too little free space to store new data.
    pub(crate) fn is_low(&self) -> bool {
        self.is_below(Level::Reserve)
    }

    /// Whether less than this part of the reserve is free.
    fn is_below(&self, level: Level) -> bool {
        let divisor = level as u64;
        self.free() < self.reserved() / divisor
    }

    /// Stores what another node's ping reports about its disk.
    pub(crate) fn note_peer(&self, node_id: u64, is_low: bool) {
        let mut low = self.low_peers.lock();
        if is_low {
            low.insert(node_id);
        } else {
            low.remove(&node_id);
        }
        self.has_low_peers.store(!low.is_empty(), Ordering::Relaxed);
    }

    /// Whether the disk of this node or of another one is nearly full.
    pub(crate) fn is_any_low(&self) -> bool {
        self.is_low() || self.has_low_peers.load(Ordering::Relaxed)
    }

    /// Returns the nodes whose disks are nearly full.
    pub(crate) fn low_nodes(&self, own_id: u64) -> BTreeSet<u64> {
        let mut low = self.low_peers.lock().clone();
        if self.is_low() {
            low.insert(own_id);
        }
        low
    }

    /// Whether another node has reported that its disk is nearly full.
    pub(crate) fn is_peer_low(&self, node_id: u64) -> bool {
        self.low_peers.lock().contains(&node_id)
    }

    /// Whether this node must refuse entries of this size for one of its follower replicas, so that
    /// its disk does not fill up. `is_needed` says whether the shard has no majority without this
    /// node. Accepted entries may use up some of `last_bytes`.
    pub(crate) fn refuses_entries(&self, bytes: u64, is_needed: impl FnOnce() -> bool) -> bool {
        // Always accept a request without data: it only begins a leader's term, changes the
        // membership or reports a commit.
        if bytes == 0 || !self.is_below(Level::Half) {
            return false;
        }
        if !is_needed() {
            return true;
        }
        if !self.is_below(Level::Quarter) {
            return false;
        }

        let take_bytes = |left: u64| left.checked_sub(bytes);
        let taken = self
            .last_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, take_bytes);
        taken.is_err()
    }

    /// Reserves `bytes` of disk space for an incoming snapshot, until the result is dropped.
    /// Returns `None` if there is too little space. The node's reserve must stay free even after
    /// the snapshot has been written. If the snapshot is smaller than the state that it replaces
    /// (`replaced_bytes`), a quarter of the reserve is enough, since replacing the state will free
    /// more space than the snapshot needs.
    pub(crate) fn promise(&self, bytes: u64, replaced_bytes: u64) -> Option<PromisedSpace<'_>> {
        let reserved = self.reserved();
        let free_min = if bytes < replaced_bytes {
            reserved / 4
        } else {
            reserved
        };

        let add_if_it_fits = |promised: u64| {
            let total = promised.checked_add(bytes)?;
            let free_afterwards = self.free().checked_sub(total)?;
            (free_afterwards >= free_min).then_some(total)
        };
        self.promised
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add_if_it_fits)
            .ok()?;
        Some(PromisedSpace {
            space: self,
            bytes,
            free_min,
        })
    }

    /// Returns the space that a compaction may take for a while. Like a snapshot that frees space
    /// afterwards, it may use all but a quarter of the reserve, which is its working space.
    pub(crate) fn room_for_compaction(&self) -> u64 {
        let free_min = self.reserved() / Level::Quarter as u64;
        let promised = self.promised.load(Ordering::Relaxed);
        let backlog = self.excess_backlog.load(Ordering::Relaxed);
        self.free().saturating_sub(free_min + promised + backlog)
    }

    /// Whether a snapshot of `bytes`, which was refused, would fit if the state that it replaces
    /// were deleted first. Returns false while other snapshots arrive, since their space may be
    /// free again afterwards.
    pub(crate) fn fits_only_in_place_of(&self, bytes: u64, replaced_bytes: u64) -> bool {
        let needed = bytes.saturating_add(self.reserved());
        let is_alone = self.promised.load(Ordering::Relaxed) == 0;
        let free = self.free();
        is_alone && free < needed && free.saturating_add(replaced_bytes) >= needed
    }
}

/// Space for a snapshot that is being received. All of it counts as needed until this is dropped,
/// even if part of the snapshot has already been written.
pub(crate) struct PromisedSpace<'a> {
    space: &'a DiskSpace,
    bytes: u64,
    /// How many bytes should stay free.
    free_min: u64,
}

impl PromisedSpace<'_> {
    /// Whether something else has used so much space that the transfer must stop.
    pub(crate) fn is_lost(&self) -> bool {
        self.space.free() < self.free_min / 2
    }
}

impl Drop for PromisedSpace<'_> {
    fn drop(&mut self) {
        self.space.promised.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Checks the free space regularly while the node is running.
pub(crate) async fn watch(space: Weak<DiskSpace>) {
    while let Some(interval) = space.upgrade().map(|space| space.look_interval()) {
        tokio::time::sleep(interval).await;
        let Some(space) = space.upgrade() else { return };
        // The call may block if the disk hangs, so it must not run on a thread that sends
        // heartbeats.
        if let Err(error) = threads::spawn_blocking(move || space.look()).await {
            tracing::warn!(%error, "cannot measure the free disk space; check this node's disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_low_below_its_reserve_and_until_there_is_somewhat_more() {
        let free = Arc::new(AtomicU64::new(1000));
        let read = free.clone();
        let usage = move || {
            Some(DiskUsage {
                total: 10_000,
                free: read.load(Ordering::Relaxed),
            })
        };
        let space = DiskSpace::new(Arc::new(usage), 100);
        let levels = |now| {
            free.store(now, Ordering::Relaxed);
            space.look();
            let refuses = |is_needed| space.refuses_entries(10, || is_needed);
            (space.is_low(), refuses(false), refuses(true))
        };
        assert_eq!(levels(100), (false, false, false));
        assert_eq!(levels(99), (true, false, false));
        assert_eq!(levels(49), (true, true, false));
        assert_eq!(
            levels(24),
            (true, true, false),
            "12 bytes may still be used"
        );
        assert_eq!(
            levels(20),
            (true, true, true),
            "the rest is for the log itself"
        );
        assert!(
            !space.refuses_entries(0, || false),
            "a leader can begin its term"
        );
        assert_eq!(
            levels(110),
            (true, false, false),
            "somewhat more is needed now"
        );
        assert_eq!(levels(130), (false, false, false));
        assert_eq!(levels(100), (false, false, false));
        let small = DiskSpace::new(
            Arc::new(|| {
                Some(DiskUsage {
                    total: 80,
                    free: 30,
                })
            }),
            100,
        );
        assert!(!small.is_low(), "the reserve leaves most of the disk");
        let unknown = DiskSpace::new(Arc::new(|| None), 100);
        assert!(!unknown.is_low());
    }

    #[test]
    fn even_a_small_disk_reserves_space_for_compactions() {
        const MIB: u64 = 1 << 20;
        assert_eq!(reserve_max(2048 * MIB), 256 * MIB);
        assert_eq!(reserve_max(256 * MIB), 64 * MIB);
        assert_eq!(reserve_max(150 * MIB), 50 * MIB);
    }

    #[test]
    fn writes_stop_early_enough_for_a_backlog_of_compactions() {
        const MIB: u64 = 1 << 20;
        let usage = || {
            Some(DiskUsage {
                total: 100_000 * MIB,
                free: 1000 * MIB,
            })
        };
        let space = DiskSpace::new(Arc::new(usage), 512 * MIB);
        let is_low_with = |backlog_bytes| {
            space.note_backlog(backlog_bytes);
            space.look();
            space.is_low()
        };

        assert!(!is_low_with(256 * MIB));
        assert!(is_low_with(900 * MIB));
        assert_eq!(space.room_for_compaction(), 67 * MIB);
        assert!(!is_low_with(0));
    }

    #[test]
    fn a_small_disk_reserves_room_for_a_small_backlog() {
        const MIB: u64 = 1 << 20;
        let usage = || {
            Some(DiskUsage {
                total: 800 * MIB,
                free: 200 * MIB,
            })
        };
        let space = DiskSpace::new(Arc::new(usage), 512 * MIB);
        space.note_backlog(180 * MIB);
        space.look();
        assert_eq!(space.reserved(), 230 * MIB);
    }

    #[test]
    fn snapshots_share_the_space_above_the_reserve_and_smaller_states_may_use_some_of_it() {
        let space = DiskSpace::new(
            Arc::new(|| {
                Some(DiskUsage {
                    total: 10_000,
                    free: 300,
                })
            }),
            100,
        );
        assert!(space.promise(201, 0).is_none());
        assert!(space.promise(u64::MAX, u64::MAX).is_none());
        let first = space.promise(150, 0);
        assert!(first.as_ref().is_some_and(|first| !first.is_lost()));
        assert!(
            space.promise(100, 0).is_none(),
            "the first snapshot needs the space"
        );
        assert!(
            space.promise(100, 101).is_some(),
            "this one frees more than it needs"
        );
        drop(first);
        assert!(space.promise(200, 0).is_some());
    }

    #[test]
    fn a_state_makes_way_for_a_snapshot_only_if_that_helps_and_waiting_does_not() {
        let usage = || {
            Some(DiskUsage {
                total: 10_000,
                free: 300,
            })
        };
        let space = DiskSpace::new(Arc::new(usage), 100);
        assert!(space.fits_only_in_place_of(500, 300));
        assert!(!space.fits_only_in_place_of(501, 300), "it never fits");
        assert!(!space.fits_only_in_place_of(200, 300), "it fits anyway");

        let _other = space.promise(10, 0);
        assert!(!space.fits_only_in_place_of(500, 400), "another arrives");
    }
}
