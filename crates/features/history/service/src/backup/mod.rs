//! Writes backups and the archive.
//!
//! The catalog names the URLs, which operators change through `requests`. For each URL, every node
//! runs three tasks, which share an `archiver`:
//!
//! | file | on | does |
//! | --- | --- | --- |
//! | `rounds` | each shard's leader | writes the shard's new log entries (`log`) every few seconds |
//! | `base` | each shard's leader | while a backup is running, copies the shard's state, unless an earlier copy will do and is intact |
//! | `coordinator` | the catalog's leader | begins backups that are due, and completes them at one moment (`cut`); records what can be restored (`coverage`) |
//!
//! Progress is stored in the shards (`cirrus_kv::archiving`) and in the catalog, so a later leader
//! goes on where the last one stopped. After a recovery, `resumption` begins a new archive.

pub(crate) mod archiver;
mod base;
mod coordinator;
mod coverage;
mod cut;
mod delay;
mod log;
mod places;
pub(crate) mod requests;
mod resumption;
mod rounds;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::archiving;
use cirrus_platform::tasks::{Cadence, Next, Task, Tasks, log_failure};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{BackupTarget, StoredBackups};
use cirrus_replication::Shard;
use cirrus_routing::RequestPath;
use metrics::Unit;
use tokio::time::Instant;

use self::archiver::{ArchiveKey, Archivers, RETRY_PAUSE, note_archive};
use self::base::BaseCopy;
use self::coordinator::Coordinator;
use self::requests::Backups;
use self::resumption::Resumption;
use self::rounds::LogArchiving;

/// How often the shards are checked for the records of URLs that the cluster no longer uses.
const FORGET_INTERVAL: Duration = Duration::from_secs(60);

/// The task that starts and stops the tasks for each URL as the catalog changes.
pub struct BackupSupervisor {
    path: RequestPath,
    archivers: Arc<Archivers>,
    backups: Arc<Backups>,
    running: BTreeMap<ArchiveKey, Tasks>,
    resumption: Option<Tasks>,
    forgets_at: Instant,
}

impl BackupSupervisor {
    /// Creates the task. It does nothing until it is started.
    pub fn new(path: &RequestPath, backups: &Arc<Backups>) -> Self {
        describe_metrics();
        BackupSupervisor {
            path: path.clone(),
            archivers: backups.archivers.clone(),
            backups: backups.clone(),
            running: BTreeMap::new(),
            resumption: None,
            forgets_at: Instant::now() + FORGET_INTERVAL,
        }
    }

    fn start_tasks(&self, target: &BackupTarget) -> Tasks {
        let tasks = Tasks::default();
        let archiver = self.archivers.archiver(target);
        tasks.start(LogArchiving::new(&archiver));
        tasks.start(BaseCopy {
            archiver: archiver.clone(),
        });
        tasks.start(Coordinator::new(&archiver, &self.backups));
        tasks
    }

    /// Makes a shard forget the archives that are no longer backup targets. A shard keeps the log
    /// entries that one of its archives still lacks, so it could otherwise never purge its log.
    async fn forget_unused(&self, shard: &Shard) -> Result<(), Failure> {
        let backups = self.path.cluster.backups();
        let archived_logs = shard.read_state(archiving::logs).await?;

        for log in archived_logs {
            let is_used = backups
                .targets
                .iter()
                .any(|target| target.archive_id == log.archive_id);
            // This node's list of targets may be outdated, and lack an archive that was just added.
            // So an archive only counts as removed if the list is newer than one that named it.
            let is_list_newer = backups.version > log.backups_version;
            if is_list_newer && !is_used {
                note_archive(shard, log.archive_id, None).await?;
            }
        }
        Ok(())
    }

    /// Sets the gauges about the cluster's backups.
    fn record_metrics(&self, backups: &StoredBackups) {
        let archived_until_ms = match backups.archive() {
            Some(archive) => self.archived_until_ms(archive),
            // Of an interrupted archive, the catalog only knows that it has the last backup.
            None if backups.interrupted.is_some() => last_backup_ms(backups),
            None => None,
        };
        let every_ms = backups
            .archive()
            .or(backups.interrupted.as_ref())
            .and_then(|target| target.schedule)
            .map_or(0, |schedule| schedule.every_ms);

        let seconds_since = |at_ms: Option<u64>| match at_ms {
            Some(at_ms) => self.path.cluster.now_ms().saturating_sub(at_ms) as f64 / 1000.0,
            None => 0.0,
        };
        metrics::gauge!("cirrus_archive_lag_seconds").set(seconds_since(archived_until_ms));
        metrics::gauge!("cirrus_backup_age_seconds").set(seconds_since(last_backup_ms(backups)));
        metrics::gauge!("cirrus_backup_interval_seconds").set(every_ms as f64 / 1000.0);
    }

    /// Says what is late in the cluster's archive, if anything is.
    fn describe_delay(&self, backups: &StoredBackups) -> Option<String> {
        if let Some(archive) = backups.archive() {
            return delay::describe(&self.path.cluster, archive, self.archived_until_ms(archive));
        }

        // All nodes know of an interruption, and one report is enough.
        let interrupted = backups.interrupted.as_ref()?;
        let leads_catalog = self.path.cluster.leads_catalog();
        leads_catalog.then(|| self.archivers.describe_interruption(interrupted))
    }

    /// Runs the task that resumes the backups, as long as the catalog names an interrupted archive.
    fn follow_interruption(&mut self, backups: &StoredBackups) {
        if backups.interrupted.is_none() {
            self.resumption = None;
            *self.archivers.resumption_problem.lock() = None;
        } else if self.resumption.is_none() {
            let tasks = Tasks::default();
            tasks.start(Resumption {
                cluster: self.path.cluster.clone(),
                backups: self.backups.clone(),
            });
            self.resumption = Some(tasks);
        }
    }

    /// Returns the time up to which an archive has all shards that this node leads; `None` if the
    /// node knows of no such time.
    fn archived_until_ms(&self, target: &BackupTarget) -> Option<u64> {
        let archiver = self.archivers.archiver(target);

        // The shards may go on archiving while nothing new becomes restorable. Only the catalog's
        // leader knows that.
        let audited_ms = archiver.restorable.lock().until_ms;
        let restorable_ms = audited_ms.max(target.last_completed_at_ms);
        let has_problem = self.path.cluster.leads_catalog() && !archiver.problems().is_empty();
        let interrupted_at_ms = (has_problem && restorable_ms > 0).then_some(restorable_ms);

        let shards = archiver.shards.lock();
        shards
            .values()
            .filter_map(|shard| shard.backup.as_ref()?.log)
            .map(|log| log.until_ms)
            .chain(interrupted_at_ms)
            .min()
    }

    /// Stops the tasks for the URLs that are not among these targets, and starts those that are
    /// missing.
    fn follow_targets(&mut self, targets: &[BackupTarget]) {
        let keys: Vec<ArchiveKey> = targets.iter().map(ArchiveKey::of).collect();
        let is_used = |key: &ArchiveKey| keys.contains(key);
        if !self.running.keys().all(is_used) {
            // The shards keep their logs for a URL until they forget it, so that happens soon.
            self.forgets_at = Instant::now() + RETRY_PAUSE;
        }
        self.running.retain(|key, _| is_used(key));
        self.archivers.retain(is_used);

        for target in targets {
            if !self.running.contains_key(&ArchiveKey::of(target)) {
                let tasks = self.start_tasks(target);
                self.running.insert(ArchiveKey::of(target), tasks);
            }
        }
    }
}

impl Task for BackupSupervisor {
    const NAME: &str = "applying the backup configuration";
    const CADENCE: Cadence = Cadence::every_ms(200).at_once();

    async fn run(&mut self) -> Result<Next, Failure> {
        let backups = self.path.cluster.backups();
        self.follow_targets(&backups.targets);
        self.follow_interruption(&backups);
        self.record_metrics(&backups);
        let delay_problem = self.describe_delay(&backups);
        *self.archivers.delay_problem.lock() = delay_problem;

        if Instant::now() >= self.forgets_at {
            self.forgets_at = Instant::now() + FORGET_INTERVAL;
            for shard in self.path.replication.led_shards().into_values() {
                if let Err(failure) = self.forget_unused(&shard).await {
                    log_failure(shard.id(), "forgetting an archive", &failure);
                }
            }
        }
        Ok(Next::Period)
    }
}

/// Returns the time from which the age of the last backup counts.
fn last_backup_ms(backups: &StoredBackups) -> Option<u64> {
    let archive = backups.archive();
    let in_archive_ms = archive.map(|archive| archive.last_completed_at_ms);
    let anywhere_ms = backups.recent.last().map(|backup| backup.at_ms);
    let first_begun_ms = archive
        .or(backups.targets.first())
        .or(backups.interrupted.as_ref())
        .map(|target| target.last_begun_at_ms);

    let in_archive_ms = in_archive_ms.filter(|at_ms| *at_ms > 0);
    in_archive_ms.or(anywhere_ms).or(first_begun_ms)
}

fn describe_metrics() {
    metrics::describe_gauge!(
        "cirrus_archive_lag_seconds",
        Unit::Seconds,
        "How far the continuous backup (the archive) is behind the shards that this node leads."
    );
    metrics::describe_gauge!(
        "cirrus_backup_age_seconds",
        Unit::Seconds,
        "Time since the archive's last backup or, without one, since any last backup. 0 if the \
         cluster has never begun a backup."
    );
    metrics::describe_gauge!(
        "cirrus_backup_interval_seconds",
        Unit::Seconds,
        "Time between scheduled backups, or 0 if backups have no schedule."
    );
    metrics::describe_counter!(
        "cirrus_archive_bytes_total",
        Unit::Bytes,
        "Bytes that this node has written to backups and to the archive."
    );
    metrics::describe_counter!(
        "cirrus_restore_bytes_total",
        Unit::Bytes,
        "Bytes that this node has loaded from a backup for a restore."
    );
    metrics::describe_counter!(
        "cirrus_archive_failures_total",
        "Failed attempts to write a backup or the archive."
    );
    metrics::describe_counter!(
        "cirrus_archive_gaps_total",
        "Times that a shard dropped log entries before they were archived. A point in time within \
         such a gap cannot be restored."
    );
    // An alert on an increase needs the value before the first gap.
    metrics::counter!("cirrus_archive_gaps_total").increment(0);
}
