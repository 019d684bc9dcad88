//! Keeps the logs of a node's shards within their limits: takes snapshots when they are due, and
//! purges old entries.
//!
//! openraft's own policies count entries, whose size can be anything from a few bytes to megabytes.
//! These policies are therefore switched off and replaced by this module. It checks every shard a
//! few times per second.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_kv::archiving;
use cirrus_platform::threads;
use cirrus_proto::SHARDS_MAX;
use cirrus_storage::{NodeLog, WriteLoad};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};

use crate::raft::types::LogId;
use crate::replication::groups::Groups;
use crate::shard::Shard;
use crate::snapshot::quiet::{Activity, Quiet, ReclaimRequest, reclaim_space};
use crate::snapshot::retention::{Bounds, FollowerPosition, LogStatus, Plan};
use crate::snapshot::window::{EntryAges, window_bytes_max};
use crate::state_view::{MemoryView, StateView};
use crate::timing::Timing;
use crate::transport::links::Links;

const INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of snapshots that are started in one round. The number is limited because each
/// snapshot flushes a state. The shards with the longest logs come first.
const SNAPSHOTS_MAX: usize = 4;
/// A sleeping shard gets no new entries, so it is only checked in one of this many rounds.
const SLEEPING_ROUNDS: u64 = 10;
/// Time limit for passing a request to a group. If a group hangs, it is asked again in the next
/// round.
const ASK_MAX: Duration = Duration::from_millis(50);

/// Keeps the logs short until the groups are gone.
pub(crate) async fn keep_logs_short(
    groups: Weak<Groups>,
    log: Weak<NodeLog>,
    links: Arc<Links>,
    timing: Timing,
) {
    describe_metrics();
    let mut rounds = tokio::time::interval(INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (to_reclaim, reclaim_requests) = mpsc::channel(SHARDS_MAX as usize);
    tokio::spawn(reclaim_space(reclaim_requests));
    let mut trimmer = Trimmer {
        links,
        timing,
        activities: BTreeMap::new(),
        entry_ages: BTreeMap::new(),
        to_reclaim,
        busy_reclaimed_at: Instant::now(),
        last_record: 0,
    };

    for round in 0..u64::MAX {
        rounds.tick().await;
        let Some(groups) = groups.upgrade() else {
            return;
        };
        let shards: Vec<Arc<Shard>> = groups.all().into_values().collect();
        drop(groups);

        trimmer.run_round(round, &shards).await;
        trimmer.reclaim_busy_if_due(&shards);
        if let Some(log) = log.upgrade() {
            trimmer.compact_if_idle(&log);
        }
    }
}

fn describe_metrics() {
    metrics::describe_gauge!(
        "cirrus_shard_log_bytes",
        metrics::Unit::Bytes,
        "Size of the entries in a replica's Raft log. Label: `shard`."
    );
    metrics::describe_counter!(
        "cirrus_followers_left_behind_total",
        "Times that a follower fell so far behind that it needed a snapshot. Label: `shard`."
    );
    metrics::describe_counter!(
        "cirrus_snapshots_skipped_total",
        "Snapshots that were received but not installed, because the replica had caught up \
         meanwhile."
    );
    metrics::describe_counter!(
        "cirrus_snapshot_sent_bytes_total",
        metrics::Unit::Bytes,
        "Size of the snapshots that this node has sent to followers."
    );
}

/// What lasts from one round to the next.
struct Trimmer {
    links: Arc<Links>,
    timing: Timing,
    /// How much each shard is written, by its id.
    activities: BTreeMap<u32, Activity>,
    /// How old each shard's entries are, by its id.
    entry_ages: BTreeMap<u32, EntryAges>,
    /// Takes states, to free the space of their deleted values.
    to_reclaim: mpsc::Sender<ReclaimRequest>,
    /// When the states of all shards were last queued for that.
    busy_reclaimed_at: Instant,
    /// The last record of the node's log at the end of the previous round.
    last_record: u64,
}

/// A shard that should take a snapshot.
#[derive(Clone, Copy)]
struct SnapshotCandidate<'a> {
    shard: &'a Shard,
    log_bytes: u64,
    is_quiet: bool,
}

impl Trimmer {
    /// Purges what each shard no longer needs, and then starts the most urgent snapshots.
    async fn run_round(&mut self, round: u64, shards: &[Arc<Shard>]) {
        let log_sizes: Vec<u64> = shards
            .iter()
            .map(|shard| shard.log().bytes_after(0))
            .collect();
        let total_bytes = log_sizes.iter().sum();
        let free_bytes = self.links.peers().space().free();
        let node_bounds = Bounds::new(&self.timing, total_bytes, free_bytes, shards.len())
            .with_window_up_to(window_bytes_max(&self.timing, &log_sizes, free_bytes));
        let window = Duration::from_millis(self.timing.keep_log_ms);

        // The shards are ordered by their ids.
        let exists = |shard_id: &u32| {
            shards
                .binary_search_by_key(shard_id, |shard| shard.id())
                .is_ok()
        };
        self.activities.retain(|shard_id, _| exists(shard_id));
        self.entry_ages.retain(|shard_id, _| exists(shard_id));

        let mut candidates = Vec::new();
        for (shard, log_bytes) in shards.iter().zip(log_sizes) {
            if !round.is_multiple_of(SLEEPING_ROUNDS) && shard.is_asleep() {
                continue;
            }
            shard.log_bytes().set(log_bytes as f64);

            let mut log_status = log_status(shard, &self.links);
            let entry_ages = self.entry_ages.entry(shard.id()).or_default();
            log_status.last_old = Some(entry_ages.advance(log_status.applied, window));

            let quiet = self.reclaim_if_quiet(shard, log_status.last).await;
            let bounds = match quiet {
                Some(quiet) => node_bounds.when_quiet(quiet.state_bytes, quiet.has_deletions),
                None => node_bounds,
            };

            let plan = plan(shard, log_status, &bounds).await;
            if plan.takes_snapshot {
                candidates.push(SnapshotCandidate {
                    shard,
                    log_bytes,
                    is_quiet: quiet.is_some(),
                });
            }
            if let Some(upto) = plan.purge_upto {
                purge(shard, upto, &plan.left_behind).await;
            }
        }
        self.start_snapshots(candidates).await;
    }

    /// If a shard has just been quiet for a period, queues its state to have its space freed, and
    /// describes that state. Returns `None` otherwise, or if the state does not answer in time.
    async fn reclaim_if_quiet(&mut self, shard: &Shard, last_index: u64) -> Option<Quiet> {
        let period = Duration::from_millis(self.timing.quiet_after_ms);
        let activity = self
            .activities
            .entry(shard.id())
            .or_insert_with(|| Activity::new(last_index));
        if !activity.was_quiet(period, last_index, shard.log()) {
            return None;
        }

        let state = shard.state().clone();
        let reading = threads::spawn_blocking(move || Quiet::of(&state));
        let Ok(Ok(quiet)) = tokio::time::timeout(ASK_MAX, reading).await else {
            return None;
        };

        self.queue_for_reclaim(shard, WriteLoad::Quiet);
        Some(quiet)
    }

    /// Once in each period, queues the states of all shards, since some may never become quiet.
    fn reclaim_busy_if_due(&mut self, shards: &[Arc<Shard>]) {
        let period = Duration::from_millis(self.timing.quiet_after_ms);
        if period.is_zero() || self.busy_reclaimed_at.elapsed() < period {
            return;
        }
        self.busy_reclaimed_at = Instant::now();

        for shard in shards {
            self.queue_for_reclaim(shard, WriteLoad::Busy);
        }
    }

    fn queue_for_reclaim(&self, shard: &Shard, load: WriteLoad) {
        // Rewriting files that the split's other shard links to would take space, not free it.
        // Dropping the leftovers rewrites these files within the disk's room.
        if shard.stores_leftovers() == Ok(true) {
            return;
        }

        let request = ReclaimRequest {
            state: Arc::downgrade(shard.state()),
            load,
        };
        // If the channel is full, the next period tries again.
        let _ = self.to_reclaim.try_send(request);
    }

    /// Starts snapshots of the shards with the longest logs. The others wait for a later round.
    async fn start_snapshots(&mut self, mut candidates: Vec<SnapshotCandidate<'_>>) {
        candidates.sort_unstable_by_key(|candidate| Reverse(candidate.log_bytes));
        let (chosen, postponed) = candidates.split_at(candidates.len().min(SNAPSHOTS_MAX));

        for candidate in chosen {
            // This has no effect while the shard is already taking a snapshot. Errors do not
            // matter, since a stopped group needs no snapshot.
            let group = candidate.shard.group();
            let _ = tokio::time::timeout(ASK_MAX, group.trigger().snapshot()).await;
        }

        // A quiet shard would otherwise have to wait for another whole period.
        for candidate in postponed {
            if candidate.is_quiet
                && let Some(activity) = self.activities.get_mut(&candidate.shard.id())
            {
                activity.repeat();
            }
        }
    }

    /// Compacts the node's log if nothing was written to it since the previous round. Otherwise,
    /// the writes themselves do that.
    fn compact_if_idle(&mut self, log: &NodeLog) {
        let previous_record = self.last_record;
        self.last_record = log.last_record();
        if self.last_record == previous_record {
            // The supervisor deals with a log that has failed.
            let _ = log.compact();
        }
    }
}

/// Collects a replica's positions, except for those of the archives and the window.
fn log_status(shard: &Shard, links: &Links) -> LogStatus {
    let data_metrics = shard.group().data_metrics();
    let metrics = data_metrics.borrow_watched();
    let members = shard.stored_membership();
    let index = |log_id: &Option<LogId>| log_id.map(|log_id| log_id.index);

    // Only a leader has metrics about its followers.
    let mut followers = Vec::new();
    for (replica_id, matched) in metrics.replication.iter().flatten() {
        let node = members.membership().get_node(replica_id);
        let is_reached = node.is_some_and(|node| links.is_connected(node.node_id));
        if !is_reached {
            continue;
        }
        let snapshot_index = shard.followers().snapshot_sent_to(*replica_id);
        followers.push(FollowerPosition {
            replica_id: *replica_id,
            last_index: index(matched).max(snapshot_index).unwrap_or(0),
        });
    }

    LogStatus {
        last: index(&metrics.last_log).unwrap_or(0),
        applied: index(&metrics.last_applied).unwrap_or(0),
        snapshot: index(&metrics.snapshot),
        purged: shard.log().state().last_purged.map(|purged| purged.index),
        followers,
        archived: None,
        last_old: None,
    }
}

/// Plans a shard's next steps. The archives can only hold a purge back, so their position is read
/// only if there is something to purge.
async fn plan(shard: &Shard, mut log_status: LogStatus, bounds: &Bounds) -> Plan {
    if let Some(index) = shard.dispensable_damaged_index() {
        return Plan::to_purge(&log_status, index);
    }

    let without_archives = Plan::new(&log_status, bounds, shard.log());
    if without_archives.purge_upto.is_none() {
        return without_archives;
    }
    log_status.archived = if shard.awaits_rebuild() {
        // The log must continue the leader's snapshot when that arrives. So keep as much of it as
        // for an archive that needs everything.
        Some(0)
    } else {
        last_archived(shard).await
    };
    Plan::new(&log_status, bounds, shard.log())
}

/// Returns the index of the last entry that all archives have stored, after which the log should be
/// kept; `None` if the shard has no archives.
async fn last_archived(shard: &Shard) -> Option<u64> {
    // Try memory first. If that fails, read the disk on a blocking thread, with a time limit.
    if let Ok(archived) = archiving::needed_after(&MemoryView::new(shard.state())) {
        return archived;
    }

    let state = shard.state().clone();
    let reading = threads::spawn_blocking(move || archiving::needed_after(&StateView(&state)));
    match tokio::time::timeout(ASK_MAX, reading).await {
        Ok(Ok(Ok(archived))) => archived,
        // If the state cannot be read now, assume that an archive needs everything.
        _ => Some(0),
    }
}

/// Asks the group to purge its log, and gives up the followers that still need those entries.
async fn purge(shard: &Shard, upto: u64, left_behind: &[u64]) {
    let asked = tokio::time::timeout(ASK_MAX, shard.group().trigger().purge_log(upto)).await;
    if !matches!(asked, Ok(Ok(()))) {
        return;
    }
    // openraft postpones a purge while it sends the same entries to a follower, so cancel what is
    // being sent.
    for follower in left_behind {
        shard.followers().leave_behind(*follower);
    }
}
