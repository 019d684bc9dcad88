//! Settings for a group's time limits and for how much log it keeps.

use std::sync::Arc;
use std::time::Duration;

use crate::raft::election_pace::ElectionPace;

/// How long a leader may be silent before it counts as gone, as a multiple of the maximum election
/// timeout. A new leader is elected within two of these timeouts, or within four if the votes were
/// split twice.
const SILENT_ELECTIONS: u64 = 5;

/// The settings for a group's time limits and log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between a leader's heartbeats, in milliseconds. This is also the time limit for one
    /// heartbeat, apart from round trips.
    pub heartbeat_ms: u64,
    /// Minimum of the random time that a follower waits before it starts an election, in
    /// milliseconds. A follower that no longer hears from its leader first waits until the leader's
    /// lease has expired (`election_max_ms`), and then for this random time.
    pub election_min_ms: u64,
    /// Maximum of that random time, and length of openraft's lease, in milliseconds.
    pub election_max_ms: u64,
    /// Number of heartbeats without a write after which a group goes to sleep.
    pub idle_heartbeats: u32,
    /// Number of entries after which a shard takes a new snapshot.
    pub snapshot_log_entries: u64,
    /// Total size of the entries after which a shard takes a new snapshot, in bytes. The snapshot
    /// is due as soon as one of the two limits is reached.
    pub snapshot_log_bytes: u64,
    /// How long entries are kept for watchers that return, as far as the limits on sizes allow, in
    /// milliseconds.
    pub keep_log_ms: u64,
    /// Maximum number of entries that are kept although a snapshot covers them, for watchers and
    /// for followers that lag slightly behind.
    pub keep_log_entries: u64,
    /// Maximum size of the entries that are kept although a snapshot covers them, in bytes. Of the
    /// two limits, the one that keeps fewer entries applies.
    pub keep_log_bytes: u64,
    /// Maximum size of a shard's log that a leader keeps for reachable followers that are catching
    /// up, in bytes. A follower that needs more gets a snapshot.
    pub catch_up_log_bytes: u64,
    /// Maximum total size of the logs of all shards on a node, in bytes. Above this size, each
    /// shard is limited to an equal share.
    pub node_log_bytes: u64,
    /// After a shard was hardly written for this long, its log shrinks and its deletions free their
    /// space. Busy shards are checked for deleted data at this interval. In milliseconds; 0: never.
    pub quiet_after_ms: u64,
    /// Whether this node gives up its leaderships while it is much slower than its peers.
    pub avoids_slow_nodes: bool,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            // With these defaults, a silent leader is replaced after 1.0 to 1.2 s, or after 1.8 s
            // if the first votes were split.
            heartbeat_ms: 100,
            election_min_ms: 400,
            election_max_ms: 600,
            idle_heartbeats: 20,
            snapshot_log_entries: 100_000,
            snapshot_log_bytes: 64 << 20,
            keep_log_ms: 3_600_000,
            keep_log_entries: 2_000_000,
            keep_log_bytes: 1 << 30,
            catch_up_log_bytes: 2 << 30,
            node_log_bytes: 4 << 30,
            quiet_after_ms: 20_000,
            avoids_slow_nodes: true,
        }
    }
}

/// Limits on the silence of a leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SilenceLimits {
    /// How long a leader may be silent before it counts as gone. This is longer than an election
    /// takes on healthy machines.
    pub(crate) silence_max: Duration,
    /// How often to check whether a silent leader has been heard from again.
    pub(crate) listen_interval: Duration,
}

impl SilenceLimits {
    /// Returns how long a shard may have no leader before it is pointless to wait for one.
    pub(crate) fn leaderless_max(&self, pace: ElectionPace) -> Duration {
        self.silence_max.max(pace.election())
    }
}

impl Timing {
    /// Of the entries that are older than `keep_log_ms`, at most this size is kept for followers
    /// that may return, in bytes.
    pub const OLD_LOG_BYTES_MAX: u64 = 64 << 20;
    /// The same as a number of entries. It is generous, since sending such a follower a snapshot
    /// can trigger openraft issue #2116.
    pub(crate) const OLD_LOG_ENTRIES_MAX: u64 = 50_000;

    pub(crate) fn silence_limits(&self) -> SilenceLimits {
        SilenceLimits {
            silence_max: Duration::from_millis(
                self.election_max_ms.saturating_mul(SILENT_ELECTIONS),
            ),
            listen_interval: Duration::from_millis((self.heartbeat_ms / 2).max(1)),
        }
    }

    /// Returns how long a follower that has acknowledged a message needs no heartbeat, so that a
    /// busy group sends none.
    fn heartbeat_suppression_ms(&self) -> u64 {
        // It must be shorter than the interval, or each heartbeat would suppress the next. And the
        // heartbeat after a suppressed one must still arrive well before an election.
        let slack_ms = self.election_min_ms.saturating_sub(self.heartbeat_ms);
        self.heartbeat_ms.min(slack_ms) / 2
    }

    pub(crate) fn raft_config(
        &self,
        shard_id: u32,
    ) -> Result<Arc<openraft::Config>, openraft::ConfigError> {
        let config = openraft::Config {
            cluster_name: format!("shard-{shard_id}"),
            heartbeat_interval: self.heartbeat_ms,
            heartbeat_min_interval: Some(self.heartbeat_suppression_ms()),
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            enable_pre_vote: Some(true),
            // A restarted leader must not continue in its old term, since the overlay with its
            // in-flight effects is lost.
            enable_leader_restore: Some(false),
            // `trimming` takes snapshots and purges the log instead.
            snapshot_policy: openraft::SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            max_payload_entries: 4096,
            // Repeat the value, so that all pauses are equal. openraft would keep doubling a single
            // value, up to a second, and a returning follower would have to wait that long.
            backoff: Some("50ms 50ms 50ms".to_owned()),
            ..openraft::Config::default()
        };
        Ok(Arc::new(config.validate()?))
    }
}
