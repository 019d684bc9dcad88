//! Writes backups and the archive ([decision 47](../../../../docs/decisions/0047-a-backup-is-a-base-and-the-log.md)).
//!
//! The catalog names the URLs. For each of them, every node runs three loops:
//!
//! | file | on | does |
//! | --- | --- | --- |
//! | `log` | each shard's leader | writes the shard's new log entries every few seconds |
//! | `base` | each shard's leader | while a backup is running, copies the shard's state, unless an earlier copy will do |
//! | `coordinator` | the catalog's leader | begins backups that are due, and completes them at one moment (`cut`); records what can be restored (`coverage`) |
//!
//! Progress is stored in the shards (`cirrus_engine::archiving`) and in the catalog, so a later leader goes on where the last one stopped.

mod base;
mod coordinator;
mod coverage;
mod cut;
mod log;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::{Archive, Stores};
use cirrus_engine::archiving;
use cirrus_machine::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{
    ArchivedLogProgress, ArchivingAnswer, ArchivingReport, ArchivingRequest, BackupTarget, Base, Command, NoteArchive,
    ShardArchiving,
};
use cirrus_proto::{Advice, Failure, Reason, time_with_ms};
use cirrus_replication::{Shard, StateView};
use metrics::Unit;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::coverage::Restorable;
use crate::history::replicas::REQUEST_BOUND;
use crate::node::ClusterNode;

const TICK: Duration = Duration::from_millis(200);
/// The pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How often the shards are checked for the records of URLs that the cluster no longer uses.
const FORGET_INTERVAL: Duration = Duration::from_secs(60);

/// What this node's loops for one URL share.
pub(crate) struct Archiver {
    archive_id: u64,
    url: String,
    stores: Stores,
    archive: OnceCell<Archive>,
    /// The progress of the shards that this node leads.
    shards: Mutex<BTreeMap<u32, ShardArchiving>>,
    /// The shards for whose logs a backup waits, so that they should not wait for their interval.
    awaited: Mutex<BTreeSet<u32>>,
    /// Only known on the catalog's leader.
    restorable: Mutex<Restorable>,
    /// The last problem of each loop.
    problems: Mutex<BTreeMap<&'static str, String>>,
}

impl Archiver {
    /// Returns the archive, after checking that this node sees it.
    pub(crate) async fn checked(&self) -> Result<Archive, Failure> {
        let archive = self.archive.get_or_try_init(|| self.stores.open(&self.url)).await?;
        archive.check_is(self.archive_id).await?;
        Ok(archive.clone())
    }

    /// Records how a round of a loop has ended. A shard that has no leader, or has another one, is no problem of the archive.
    fn note_outcome(&self, work: &'static str, outcome: Result<(), Failure>) {
        let mut problems = self.problems.lock();
        match outcome {
            Ok(()) => {
                if problems.remove(work).is_some() {
                    tracing::info!(url = self.url, "{work} works again");
                }
            }
            Err(failure) if is_problem(&failure) => {
                metrics::counter!("cirrus_archive_failures_total").increment(1);
                if problems.insert(work, failure.message.clone()).is_none() {
                    tracing::warn!(%failure, "{work} fails, and is tried again");
                }
            }
            Err(failure) => tracing::debug!(%failure, "{work} is put off"),
        }
    }

    /// Returns what keeps the archive from having the present.
    fn problems(&self) -> BTreeSet<String> {
        let Restorable { until_ms, interruption } = self.restorable.lock().clone();
        let after = if until_ms == 0 { String::new() } else { format!(" after {}", time_with_ms(until_ms)) };
        let interruption =
            interruption.map(|why| format!("nothing{after} can be restored until the next backup is complete: {why}"));
        self.problems.lock().values().cloned().chain(interruption).collect()
    }

    /// Returns how far a shard's log is archived, and its newest base.
    async fn notes(&self, shard: &Shard) -> Result<(Option<ArchivedLogProgress>, Option<Base>), Failure> {
        let (state, archive_id) = (shard.state().clone(), self.archive_id);
        let reading = threads::spawn_blocking(move || {
            let log = archiving::logs(&StateView(&state))?.into_iter().find(|log| log.archive_id == archive_id);
            Ok((log, archiving::base(&StateView(&state), archive_id)?))
        });
        reading.await.map_err(Failure::internal)?
    }
}

fn is_problem(failure: &Failure) -> bool {
    failure.reason == Reason::ArchiveUnavailable || matches!(failure.advice(), Advice::Report | Advice::FixRequest)
}

async fn note(shard: &Shard, archive_id: u64, note: Option<Note>) -> Result<(), Failure> {
    let command = Command::own(Kind::NoteArchive(NoteArchive { archive_id, note }));
    shard.execute(command, Instant::now() + REQUEST_BOUND).await.map(drop)
}

impl ClusterNode {
    pub(crate) fn archiver(&self, target: &BackupTarget) -> Arc<Archiver> {
        let new = || Archiver {
            archive_id: target.archive_id,
            url: target.url.clone(),
            stores: self.config.stores.clone(),
            archive: OnceCell::new(),
            shards: Mutex::default(),
            awaited: Mutex::default(),
            restorable: Mutex::default(),
            problems: Mutex::default(),
        };
        self.archivers.lock().entry((target.archive_id, target.url.clone())).or_insert_with(|| Arc::new(new())).clone()
    }

    /// Returns an archiver's entry in the current catalog.
    fn target_of(&self, archiver: &Archiver) -> Option<BackupTarget> {
        self.backups().targets.iter().find(|target| target.archive_id == archiver.archive_id).cloned()
    }

    fn led_shards(&self) -> BTreeMap<u32, Arc<Shard>> {
        self.replication.shards().into_iter().filter(|(_, shard)| shard.leads()).collect()
    }

    /// Describes the progress of the shards that this node leads.
    pub fn describe_archiving(&self, ArchivingRequest { is_completing }: ArchivingRequest) -> ArchivingAnswer {
        let (archivers, led) = (self.archivers.lock().clone(), self.led_shards());
        let report = |archiver: Arc<Archiver>| {
            let mut shards = archiver.shards.lock().clone();
            shards.retain(|shard_id, _| led.contains_key(shard_id));
            shards
                .values_mut()
                .flat_map(|shard| &mut shard.backup)
                .for_each(|backup| drop(backup.base.take_if(|_| !is_completing)));
            archiver.awaited.lock().extend(shards.keys().filter(|_| is_completing));
            let restorable_until_ms = archiver.restorable.lock().until_ms;
            ArchivingReport {
                archive_id: archiver.archive_id,
                shards: shards.into_values().collect(),
                problems: Vec::from_iter(archiver.problems()),
                restorable_until_ms,
            }
        };
        ArchivingAnswer { reports: archivers.into_values().map(report).collect() }
    }

    /// Returns what keeps this node from writing backups.
    pub(crate) fn backup_problems(&self) -> Vec<String> {
        self.archivers.lock().values().filter_map(|archiver| archiver.problems().pop_first()).collect()
    }
}

/// Starts and stops the loops as the catalog changes, until the node stops.
pub(crate) async fn run(node: Arc<ClusterNode>) {
    describe_metrics();
    let mut running: BTreeMap<(u64, String), JoinSet<()>> = BTreeMap::new();
    let mut forgets_at = Instant::now() + FORGET_INTERVAL;
    loop {
        let backups = node.backups();
        let key = |target: &BackupTarget| (target.archive_id, target.url.clone());
        let is_named = |named: &(u64, String)| backups.targets.iter().any(|target| key(target) == *named);
        if !running.keys().all(is_named) {
            forgets_at = Instant::now() + RETRY_PAUSE;
        }
        running.retain(|key, _| is_named(key));
        node.archivers.lock().retain(|key, _| is_named(key));
        for target in &backups.targets {
            running.entry(key(target)).or_insert_with(|| {
                let (mut loops, archiver) = (JoinSet::new(), node.archiver(target));
                loops.spawn(log::run(node.clone(), archiver.clone()));
                loops.spawn(base::run(node.clone(), archiver.clone()));
                loops.spawn(coordinator::run(node.clone(), archiver));
                loops
            });
        }
        record_metrics(&node, backups.archive());
        if Instant::now() >= forgets_at {
            forgets_at = Instant::now() + FORGET_INTERVAL;
            for shard in node.led_shards().into_values() {
                if let Err(failure) = forget_unused(&node, &shard).await {
                    crate::upkeep::attempts::log_failure(shard.id(), "forgetting an archive", &failure);
                }
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

/// Lets a shard purge its log again after the cluster has stopped writing to a URL.
async fn forget_unused(node: &ClusterNode, shard: &Shard) -> Result<(), Failure> {
    let (state, backups) = (shard.state().clone(), node.backups());
    for log in
        threads::spawn_blocking(move || archiving::logs(&StateView(&state))).await.map_err(Failure::internal)??
    {
        // This node's record may be older than the one that began the archive.
        if backups.version > log.backups_version
            && !backups.targets.iter().any(|target| target.archive_id == log.archive_id)
        {
            note(shard, log.archive_id, None).await?;
        }
    }
    Ok(())
}

fn describe_metrics() {
    metrics::describe_gauge!(
        "cirrus_archive_lag_seconds",
        Unit::Seconds,
        "How far the archive is behind the shards that this node leads"
    );
    metrics::describe_gauge!(
        "cirrus_backup_age_seconds",
        Unit::Seconds,
        "Time since the last backup to the archive; 0 without an archive"
    );
    metrics::describe_gauge!(
        "cirrus_backup_interval_seconds",
        Unit::Seconds,
        "Time between two scheduled backups; 0 without a schedule"
    );
    metrics::describe_counter!(
        "cirrus_archive_bytes_total",
        Unit::Bytes,
        "Size of the chunks and segments that this node has written"
    );
    metrics::describe_counter!("cirrus_archive_failures_total", "Failed attempts to write a backup or the archive");
    metrics::describe_counter!(
        "cirrus_archive_gaps_total",
        "Times that a shard purged entries which the archive lacked"
    );
    // An alert on an increase needs the value before the first gap.
    metrics::counter!("cirrus_archive_gaps_total").increment(0);
}

fn record_metrics(node: &ClusterNode, archive: Option<&BackupTarget>) {
    let seconds_since =
        |at_ms: Option<u64>| at_ms.map_or(0, |at_ms| node.now_ms().saturating_sub(at_ms)) as f64 / 1000.0;
    let until_ms = archive.and_then(|target| {
        let archiver = node.archiver(target);
        let Restorable { until_ms, interruption } = archiver.restorable.lock().clone();
        let interrupted = interruption.map(|_| until_ms.max(target.last_completed_at_ms));
        let shards = archiver.shards.lock();
        shards.values().filter_map(|shard| shard.backup.as_ref()?.log).map(|log| log.until_ms).chain(interrupted).min()
    });
    let backed_up_ms = archive
        .map(|target| Some(target.last_completed_at_ms).filter(|at_ms| *at_ms > 0).unwrap_or(target.last_begun_at_ms));
    let every_ms = archive.and_then(|target| target.schedule).map_or(0, |schedule| schedule.every_ms);
    metrics::gauge!("cirrus_archive_lag_seconds").set(seconds_since(until_ms));
    metrics::gauge!("cirrus_backup_age_seconds").set(seconds_since(backed_up_ms));
    metrics::gauge!("cirrus_backup_interval_seconds").set(every_ms as f64 / 1000.0);
}
