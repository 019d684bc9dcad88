//! Decides how much of its log a shard keeps, based on the log's size and the followers' positions.
//!
//! ```text
//!   purged        upto                  snapshot          applied
//!     ├────────────┼───── keep ─────────────┼──── up to snapshot_* ──┤
//!                  └ earlier if the watchers' window or a reachable follower
//!                    needs older entries, but at most catch_up_bytes are kept
//! ```
//! The decision is a pure function of these positions and sizes. `replication/trimming.rs` collects
//! them, and carries out the plan.

use cirrus_storage::ShardLog;

use crate::timing::Timing;

/// Limits on one shard's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// The next snapshot is due after this many applied entries or this many bytes of applied
    /// entries, whichever comes first.
    snapshot_entries: u64,
    snapshot_bytes: u64,
    /// Maximum number and total size of the entries that are kept although a snapshot covers them,
    /// unless the window or a follower needs more.
    keep_entries: u64,
    keep_bytes: u64,
    /// The same for the entries in the window.
    window_entries: u64,
    window_bytes: u64,
    /// Maximum total size of the entries kept for followers that are catching up, in bytes.
    catch_up_bytes: u64,
}

/// On a small or nearly full disk, the logs of a node may still take up this much.
const NODE_BYTES_MIN: u64 = 64 << 20;
/// A quiet shard keeps at least this much of its log, for followers that return.
const QUIET_BYTES_MIN: u64 = 1 << 20;

impl Bounds {
    /// Returns the limits for each shard of a node. `bytes` is the total size of the logs of all
    /// these shards, and `free` the free space on their disk. If the logs are larger than the
    /// configured maximum, or take up more than a quarter of the space that they could have, each
    /// shard is limited to an equal share.
    pub(crate) fn new(timing: &Timing, bytes: u64, free: u64, shards: usize) -> Self {
        let configured = Bounds {
            snapshot_entries: timing.snapshot_log_entries,
            snapshot_bytes: timing.snapshot_log_bytes,
            keep_entries: timing.keep_log_entries.min(Timing::OLD_LOG_ENTRIES_MAX),
            keep_bytes: timing.keep_log_bytes.min(Timing::OLD_LOG_BYTES_MAX),
            window_entries: timing.keep_log_entries,
            window_bytes: timing.keep_log_bytes,
            catch_up_bytes: timing.catch_up_log_bytes,
        };

        let quarter_of_space = bytes.saturating_add(free) / 4;
        let allowed_by_disk = quarter_of_space.max(NODE_BYTES_MIN);
        let node_bytes_max = timing.node_log_bytes.min(allowed_by_disk);
        if bytes <= node_bytes_max {
            return configured;
        }

        // The entries after a snapshot and those before it must together fit into the share.
        let share = node_bytes_max / shards.max(1) as u64;
        Bounds {
            snapshot_bytes: configured.snapshot_bytes.min(share / 2),
            keep_bytes: configured.keep_bytes.min(share / 4),
            catch_up_bytes: configured.catch_up_bytes.min(share),
            ..configured
        }
    }

    /// Returns these limits, with a window of at most this size.
    pub(crate) fn with_window_up_to(self, bytes_max: u64) -> Self {
        Bounds {
            window_bytes: self.window_bytes.min(bytes_max),
            ..self
        }
    }

    /// Returns tighter limits for a shard that is hardly written. Apart from the window, its log is
    /// limited to a quarter of the state's size, but not below `QUIET_BYTES_MIN`, since a follower
    /// that lacks more than that may as well get a snapshot.
    pub(crate) fn when_quiet(self, state_bytes: u64, has_deletions: bool) -> Self {
        let bytes_max = (state_bytes / 4).max(QUIET_BYTES_MIN);
        // A snapshot flushes the deletions, so one entry is then enough to take it.
        let snapshot_entries = if has_deletions {
            1
        } else {
            self.snapshot_entries
        };
        Bounds {
            snapshot_entries,
            snapshot_bytes: self.snapshot_bytes.min(bytes_max),
            keep_bytes: self.keep_bytes.min(bytes_max),
            ..self
        }
    }
}

/// Measures the parts of a log.
pub(crate) trait Sizes {
    /// Returns the total size of the entries after `index`.
    fn bytes_after(&self, index: u64) -> u64;
    /// Returns the last index to purge so that the remaining entries, up to and including `last`,
    /// take up at most `bytes`.
    fn index_before(&self, last: u64, bytes: u64) -> Option<u64>;
}

impl Sizes for ShardLog {
    fn bytes_after(&self, index: u64) -> u64 {
        ShardLog::bytes_after(self, index)
    }

    fn index_before(&self, last: u64, bytes: u64) -> Option<u64> {
        ShardLog::index_before(self, last, bytes)
    }
}

/// A replica's positions: the indexes of the last entry in its log, in its state and in its
/// snapshot, and of the last purged entry.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogStatus {
    pub(crate) last: u64,
    pub(crate) applied: u64,
    pub(crate) snapshot: Option<u64>,
    pub(crate) purged: Option<u64>,
    /// For a leader: the reachable followers.
    pub(crate) followers: Vec<FollowerPosition>,
    /// The last entry that all archives have. Every replica keeps the later ones as if a follower
    /// needed them, since it may lead next.
    pub(crate) archived: Option<u64>,
    /// The last entry that is too old for the window. `None`: all are.
    pub(crate) last_old: Option<u64>,
}

/// How far a follower has come.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FollowerPosition {
    pub(crate) replica_id: u64,
    /// Its last entry, or the last entry of the snapshot that it is receiving.
    pub(crate) last_index: u64,
}

impl LogStatus {
    /// Whether enough has been applied since the last snapshot to take the next.
    fn needs_snapshot(&self, bounds: &Bounds, log: &impl Sizes) -> bool {
        let snapshot = self.snapshot.unwrap_or(0);
        let entries = self.applied.saturating_sub(snapshot);
        let bytes = log
            .bytes_after(snapshot)
            .saturating_sub(log.bytes_after(self.applied));

        let is_at_limit = entries >= bounds.snapshot_entries || bytes >= bounds.snapshot_bytes;
        entries > 0 && is_at_limit
    }

    /// Returns the followers that can catch up from the log. One that needs entries which are
    /// already purged gets a snapshot instead, so the log need not keep any entries for it.
    fn followers_within_log(&self) -> impl Iterator<Item = &FollowerPosition> {
        let purged = self.purged.unwrap_or(0);
        self.followers
            .iter()
            .filter(move |follower| follower.last_index >= purged)
    }

    /// Returns the replica ids of the followers that expect to get an entry from the log.
    fn followers_that_need(&self, index: u64) -> Vec<u64> {
        self.followers_within_log()
            .filter(|follower| follower.last_index < index)
            .map(|follower| follower.replica_id)
            .collect()
    }

    /// Returns the last entry to purge, if there is anything new to purge.
    fn purge_upto(&self, bounds: &Bounds, log: &impl Sizes) -> Option<u64> {
        // Only entries that a snapshot covers can be purged.
        let snapshot = self.snapshot?;

        // Keep some of them. Of the two limits, the one that keeps fewer entries applies.
        let by_bytes = log.index_before(snapshot, bounds.keep_bytes).unwrap_or(0);
        let by_entries = snapshot.saturating_sub(bounds.keep_entries);
        let mut upto = by_bytes.max(by_entries);

        // Keep more if they are recent, so that watchers can resume.
        if let Some(last_old) = self.last_old {
            let by_bytes = log.index_before(snapshot, bounds.window_bytes).unwrap_or(0);
            let by_entries = snapshot.saturating_sub(bounds.window_entries);
            upto = upto.min(last_old.max(by_bytes).max(by_entries));
        }

        // Keep more if a follower or an archive still needs them.
        for follower in self.followers_within_log() {
            upto = upto.min(follower.last_index);
        }
        if let Some(archived) = self.archived {
            upto = upto.min(archived);
        }

        // But whoever needs them, do not let the log grow beyond `catch_up_bytes`.
        let by_catch_up = log.index_before(self.last, bounds.catch_up_bytes);
        let upto_min = by_catch_up.unwrap_or(0).min(snapshot);
        upto = upto.max(upto_min);

        (upto > self.purged.unwrap_or(0)).then_some(upto)
    }
}

/// The next steps that keep a log short.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) takes_snapshot: bool,
    /// Purge all entries up to and including this one.
    pub(crate) purge_upto: Option<u64>,
    /// Followers that still need some of the entries that will be purged.
    pub(crate) left_behind: Vec<u64>,
}

impl Plan {
    pub(crate) fn new(log_status: &LogStatus, bounds: &Bounds, log: &impl Sizes) -> Self {
        let takes_snapshot = log_status.needs_snapshot(bounds, log);
        let purge_upto = log_status.purge_upto(bounds, log);
        let left_behind = match purge_upto {
            Some(upto) => log_status.followers_that_need(upto),
            None => Vec::new(),
        };
        Plan {
            takes_snapshot,
            purge_upto,
            left_behind,
        }
    }

    /// Returns the next step towards purging an applied entry, whoever still needs it.
    pub(crate) fn to_purge(log_status: &LogStatus, index: u64) -> Self {
        if log_status.snapshot.is_none_or(|snapshot| snapshot < index) {
            return Plan {
                takes_snapshot: true,
                ..Plan::default()
            };
        }
        Plan {
            takes_snapshot: false,
            purge_upto: Some(index),
            left_behind: log_status.followers_that_need(index),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log whose last entry has this index. Each entry is ten bytes long.
    struct Tens(u64);

    impl Sizes for Tens {
        fn bytes_after(&self, index: u64) -> u64 {
            10 * self.0.saturating_sub(index)
        }

        fn index_before(&self, last: u64, bytes: u64) -> Option<u64> {
            last.checked_sub(bytes / 10)
        }
    }

    const BOUNDS: Bounds = Bounds {
        snapshot_entries: 1000,
        snapshot_bytes: 500,
        keep_entries: 1000,
        keep_bytes: 200,
        window_entries: 1000,
        window_bytes: 600,
        catch_up_bytes: 3000,
    };

    fn plan(log_status: LogStatus) -> Plan {
        Plan::new(&log_status, &BOUNDS, &Tens(log_status.last))
    }

    fn at(last: u64, snapshot: u64, purged: u64, followers: &[(u64, u64)]) -> LogStatus {
        let snapshot = Some(snapshot);
        let purged = Some(purged);
        let position = |&(replica_id, last_index): &(u64, u64)| FollowerPosition {
            replica_id,
            last_index,
        };
        LogStatus {
            last,
            applied: last,
            snapshot,
            purged,
            followers: followers.iter().map(position).collect(),
            archived: None,
            last_old: None,
        }
    }

    fn purge(upto: u64) -> Plan {
        Plan {
            purge_upto: Some(upto),
            ..Plan::default()
        }
    }

    #[test]
    fn a_snapshot_is_due_after_bytes_or_entries_that_were_applied() {
        let new = |last, applied| LogStatus {
            last,
            applied,
            ..LogStatus::default()
        };
        assert!(!plan(new(49, 49)).takes_snapshot);
        assert!(plan(new(50, 50)).takes_snapshot);
        assert!(
            !plan(new(90, 49)).takes_snapshot,
            "what is not applied is in no snapshot"
        );
        assert!(!plan(at(149, 100, 100, &[])).takes_snapshot);
        assert!(plan(at(150, 100, 100, &[])).takes_snapshot);
        let few_entries = Bounds {
            snapshot_entries: 5,
            ..BOUNDS
        };
        assert!(Plan::new(&at(105, 100, 100, &[]), &few_entries, &Tens(105)).takes_snapshot);
    }

    #[test]
    fn what_is_kept_behind_a_snapshot_is_bounded_in_bytes_and_entries() {
        assert_eq!(plan(at(100, 100, 0, &[])), purge(80));
        assert_eq!(plan(at(100, 100, 80, &[])), Plan::default());
        let few_entries = Bounds {
            keep_entries: 5,
            ..BOUNDS
        };
        assert_eq!(
            Plan::new(&at(100, 100, 0, &[]), &few_entries, &Tens(100)),
            purge(95)
        );
    }

    #[test]
    fn entries_stay_for_a_follower_that_is_reached_until_they_are_too_many() {
        assert_eq!(plan(at(149, 100, 10, &[(2, 149), (3, 30)])), purge(30));
        assert_eq!(
            plan(at(149, 100, 30, &[(2, 149), (3, 30)])),
            Plan::default()
        );
        assert_eq!(
            plan(at(340, 330, 30, &[(2, 340), (3, 30)])),
            Plan {
                left_behind: vec![3],
                ..purge(40)
            }
        );
        assert_eq!(
            plan(at(149, 100, 30, &[(2, 149), (3, 29)])),
            purge(80),
            "it gets a snapshot in any case"
        );
    }

    #[test]
    fn entries_stay_for_an_archive_until_they_are_too_many() {
        let archived = |index, log_status| {
            plan(LogStatus {
                archived: Some(index),
                ..log_status
            })
        };
        assert_eq!(archived(30, at(149, 100, 10, &[])), purge(30));
        assert_eq!(
            archived(5, at(149, 100, 10, &[])),
            Plan::default(),
            "a new shard has its parent's index"
        );
        assert_eq!(archived(30, at(340, 330, 30, &[])), purge(40));
    }

    #[test]
    fn recent_entries_stay_for_watchers_until_they_are_too_many() {
        let after = |last_old| LogStatus {
            last_old: Some(last_old),
            ..at(100, 100, 0, &[])
        };
        assert_eq!(plan(after(50)), purge(50));
        assert_eq!(plan(after(10)), purge(40));
        assert_eq!(plan(after(100)), purge(80));

        let quiet = Bounds::new(&Timing::default(), 0, u64::MAX, 8).when_quiet(0, false);
        let last = 1_000_000;
        let recent = LogStatus {
            last_old: Some(0),
            ..at(last, last, 0, &[])
        };
        assert_eq!(Plan::new(&recent, &quiet, &Tens(last)), Plan::default());
    }

    #[test]
    fn a_node_with_too_much_log_gives_each_shard_its_share() {
        let timing = Timing {
            node_log_bytes: 4000,
            snapshot_log_bytes: 500,
            keep_log_bytes: 500,
            ..Timing::default()
        };
        let bounds = |bytes| Bounds::new(&timing, bytes, u64::MAX, 8);
        assert_eq!(
            (bounds(4000).snapshot_bytes, bounds(4000).keep_bytes),
            (500, 500)
        );
        let short = bounds(4001);
        assert_eq!(
            (short.snapshot_bytes, short.keep_bytes, short.catch_up_bytes),
            (250, 125, 500)
        );
    }

    #[test]
    fn a_quiet_shard_flushes_its_deletions_and_keeps_a_log_that_fits_its_state() {
        let busy = Bounds::new(&Timing::default(), 0, u64::MAX, 8);
        assert!(
            Plan::new(&at(101, 100, 0, &[]), &busy.when_quiet(0, true), &Tens(101)).takes_snapshot
        );
        assert!(
            !Plan::new(
                &at(101, 100, 0, &[]),
                &busy.when_quiet(0, false),
                &Tens(101)
            )
            .takes_snapshot
        );
        let kept_mib = [0, 40 << 20, 1 << 40]
            .map(|state_bytes| busy.when_quiet(state_bytes, false).keep_bytes >> 20);
        assert_eq!(kept_mib, [1, 10, 64]);
    }

    #[test]
    fn on_a_small_disk_the_logs_leave_space_for_data() {
        let bounds = |bytes, free| Bounds::new(&Timing::default(), bytes, free, 8);
        assert_eq!(
            bounds(600 << 20, 10 << 30),
            bounds(0, u64::MAX),
            "there is enough space"
        );
        assert_eq!(bounds(600 << 20, 40 << 20).catch_up_bytes, 20 << 20);
        assert_eq!(bounds(100 << 20, 0).catch_up_bytes, NODE_BYTES_MIN / 8);
        assert_eq!(
            bounds(NODE_BYTES_MIN, 0),
            bounds(0, u64::MAX),
            "short logs stay as they are"
        );
    }
}
