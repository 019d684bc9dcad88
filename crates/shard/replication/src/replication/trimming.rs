//! Keeps the logs of a node's shards within their limits: takes snapshots when they are due, and
//! purges old entries.
//!
//! openraft's own policies count entries, whose size can be anything from a few bytes to megabytes.
//! These policies are therefore switched off and replaced by this module. It checks every shard a
//! few times per second.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_kv::archiving;
use cirrus_platform::threads;
use cirrus_proto::SHARDS_MAX;
use cirrus_storage::NodeLog;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::MissedTickBehavior;

use crate::replication::groups::Groups;
use crate::shard::Shard;
use crate::snapshot::quiet::{Activity, Quiet, reclaim_space};
use crate::snapshot::retention::{Bounds, LogStatus, Plan};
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
    metrics::describe_gauge!(
        "cirrus_shard_log_bytes",
        metrics::Unit::Bytes,
        "Entries in a replica's log"
    );
    metrics::describe_counter!(
        "cirrus_followers_left_behind_total",
        "Followers that were too slow for the log that is kept"
    );
    let mut rounds = tokio::time::interval(INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    metrics::describe_counter!(
        "cirrus_snapshots_skipped_total",
        "Snapshots that arrived after their entries"
    );
    metrics::describe_counter!(
        "cirrus_snapshot_sent_bytes_total",
        metrics::Unit::Bytes,
        "Snapshots sent to followers"
    );
    let mut activities = BTreeMap::new();
    let mut last_record = 0;
    let period = Duration::from_millis(timing.quiet_after_ms);
    let (to_reclaim, quiet_states) = tokio::sync::mpsc::channel(SHARDS_MAX as usize);
    tokio::spawn(reclaim_space(quiet_states));
    for round in 0..u64::MAX {
        rounds.tick().await;
        let Some(groups) = groups.upgrade() else {
            return;
        };
        let shards: Vec<Arc<Shard>> = groups.all().into_values().collect();
        drop(groups);
        let sizes: Vec<u64> = shards
            .iter()
            .map(|shard| shard.log().bytes_after(0))
            .collect();
        let bounds = Bounds::new(
            &timing,
            sizes.iter().sum(),
            links.peers().space().free(),
            shards.len(),
        );
        let mut due = Vec::new();
        activities.retain(|shard_id, _| shards.iter().any(|shard| shard.id() == *shard_id));
        for (shard, bytes) in shards.iter().zip(sizes) {
            if !round.is_multiple_of(SLEEPING_ROUNDS) && shard.is_asleep() {
                continue;
            }
            shard.log_bytes().set(bytes as f64);
            let log_status = log_status(shard, &links);
            let activity = activities
                .entry(shard.id())
                .or_insert_with(|| Activity::new(log_status.last));
            let quiet = if activity.was_quiet(period, log_status.last, shard.log()) {
                quiet(shard).await
            } else {
                None
            };
            if quiet.is_some() {
                // If the channel is full, the next quiet period tries again.
                let _ = to_reclaim.try_send(Arc::downgrade(shard.state()));
            }
            let bounds = quiet.map_or(bounds, |quiet| {
                bounds.when_quiet(quiet.state_bytes, quiet.has_deletions)
            });
            let mut plan = Plan::new(&log_status, &bounds, shard.log());
            if plan.purge_upto.is_some() {
                // If the state cannot be read now, assume that an archive needs everything.
                let archived = archived(shard).await.unwrap_or(Some(0));
                plan = Plan::new(
                    &LogStatus {
                        archived,
                        ..log_status
                    },
                    &bounds,
                    shard.log(),
                );
            }
            if plan.takes_snapshot {
                due.push((quiet.is_some(), bytes, shard));
            }
            if let Some(upto) = plan.purge_upto {
                purge(shard, upto, &plan.left_behind).await;
            }
        }
        due.sort_unstable_by_key(|(_, bytes, _)| std::cmp::Reverse(*bytes));
        for (_, _, shard) in due.drain(..due.len().min(SNAPSHOTS_MAX)) {
            // This has no effect while the shard is already taking a snapshot. Errors do not
            // matter, since a stopped group needs no snapshot.
            let _ = tokio::time::timeout(ASK_MAX, shard.group().trigger().snapshot()).await;
        }
        for (_, _, shard) in due.into_iter().filter(|(is_quiet, ..)| *is_quiet) {
            activities.entry(shard.id()).and_modify(Activity::repeat);
        }
        if let Some(log) = log.upgrade()
            && std::mem::replace(&mut last_record, log.last_record()) == last_record
        {
            // The supervisor deals with a log that has failed.
            let _ = log.compact();
        }
    }
}

/// Looks at a quiet shard's state. Returns `None` if it does not answer in time.
async fn quiet(shard: &Shard) -> Option<Quiet> {
    let state = shard.state().clone();
    tokio::time::timeout(ASK_MAX, threads::spawn_blocking(move || Quiet::of(&state)))
        .await
        .ok()?
        .ok()
}

fn log_status(shard: &Shard, links: &Links) -> LogStatus {
    let metrics = shard.group().data_metrics();
    let metrics = metrics.borrow_watched();
    let index = |log_id: &Option<crate::raft::types::LogId>| log_id.map(|log_id| log_id.index);
    let server = shard.group().server_metrics();
    let membership = server.borrow_watched().membership_config.clone();
    let is_reached = |id: &u64| {
        membership
            .membership()
            .get_node(id)
            .is_some_and(|node| links.is_connected(node.node_id))
    };
    let reached = metrics
        .replication
        .iter()
        .flatten()
        .filter(|(id, _)| is_reached(id));
    let followers = reached.map(|(id, matched)| {
        let sent = shard.followers().snapshot_sent_to(*id);
        (*id, index(matched).max(sent).unwrap_or(0))
    });
    LogStatus {
        last: index(&metrics.last_log).unwrap_or(0),
        applied: index(&metrics.last_applied).unwrap_or(0),
        snapshot: index(&metrics.snapshot),
        purged: shard.log().state().last_purged.map(|purged| purged.index),
        followers: followers.collect(),
        archived: None,
    }
}

/// Returns the last entry that all archives have, if the shard has any. Returns `None` if the state
/// does not answer in time.
async fn archived(shard: &Shard) -> Option<Option<u64>> {
    if let Ok(archived) = archiving::needed_after(&MemoryView::new(shard.state())) {
        return Some(archived);
    }
    let state = shard.state().clone();
    let reading = threads::spawn_blocking(move || archiving::needed_after(&StateView(&state)));
    tokio::time::timeout(ASK_MAX, reading)
        .await
        .ok()?
        .ok()?
        .ok()
}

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
