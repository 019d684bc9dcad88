//! What the tasks for one URL share, and what a node knows and reports about all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::{Archive, Stores, end_of};
use cirrus_control_plane::{ArchiveProbe, Condition, HealthSource};
use cirrus_kv::archiving;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{
    ArchiveEnd, ArchivedLogProgress, ArchivingAnswer, ArchivingReport, ArchivingRequest,
    BackupTarget, Base, Command, NoteArchive, ShardArchiving, execute_request,
};
use cirrus_proto::settings::ARCHIVE_INTERVAL_MS;
use cirrus_proto::v1::NodeDetails;
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, time_with_ms};
use cirrus_replication::Shard;
use cirrus_routing::{REQUEST_TIMEOUT, RequestPath};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::cut::until_ms;

/// The pause after a failure.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The name under which the coordinator records problems with pruning.
pub(super) const PRUNING: &str = "pruning";

/// What the status says about an archive.
#[derive(Clone, Default)]
pub(super) struct Restorable {
    /// The latest moment that can be restored; 0 if none is known.
    pub(super) until_ms: u64,
    /// Why no later one can, until the next backup is complete.
    pub(super) interruption: Option<String>,
}

/// Names an archive in one place.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ArchiveKey {
    archive_id: u64,
    url: String,
}

impl ArchiveKey {
    pub(super) fn of(target: &BackupTarget) -> ArchiveKey {
        ArchiveKey {
            archive_id: target.archive_id,
            url: target.url.clone(),
        }
    }
}

/// What a shard has noted about one archive.
pub(super) struct ShardNotes {
    /// How far its log is archived.
    pub(super) log: Option<ArchivedLogProgress>,
    /// Its newest base.
    pub(super) base: Option<Base>,
}

/// What this node's tasks for one URL share.
pub(crate) struct Archiver {
    pub(super) archive_id: u64,
    pub(super) url: String,
    pub(super) path: RequestPath,
    stores: Stores,
    archive: OnceCell<Archive>,
    /// The progress of the shards that this node leads.
    pub(super) shards: Mutex<BTreeMap<u32, ShardArchiving>>,
    /// The shards for whose logs a backup waits, so that they should not wait for their interval.
    pub(super) awaited: Mutex<BTreeSet<u32>>,
    /// For each shard, the number of the last backup after whose start this node has archived the
    /// shard's log.
    pub(super) log_archived_for: Mutex<BTreeMap<u32, u64>>,
    /// For each shard, the number of the last backup for which this node has read the files of
    /// earlier backups, and found them intact.
    pub(super) verified_for: Mutex<BTreeMap<u32, u64>>,
    /// Only known on the catalog's leader.
    pub(super) restorable: Mutex<Restorable>,
    /// The last problem of each task.
    problems: Mutex<BTreeMap<&'static str, String>>,
}

impl Archiver {
    /// Opens the archive on first use, and returns it. Checks each time that the URL still leads to
    /// the archive with the expected id.
    pub(crate) async fn checked(&self) -> Result<Archive, Failure> {
        let archive = self
            .archive
            .get_or_try_init(|| self.stores.open(&self.url))
            .await?;
        archive.check_is(self.archive_id).await?;
        Ok(archive.clone())
    }

    /// Returns its entry in the current catalog.
    pub(super) fn target(&self) -> Option<BackupTarget> {
        let backups = self.path.cluster.backups();
        let mut targets = backups.targets.iter();
        targets
            .find(|target| target.archive_id == self.archive_id)
            .cloned()
    }

    /// Returns the time between two rounds of archiving.
    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.path.cluster.layout().setting(&ARCHIVE_INTERVAL_MS))
    }

    /// Records how a round of a task has ended. A shard that has no leader, or has another one, is
    /// no problem of the archive.
    pub(super) fn note_outcome(&self, work: &'static str, outcome: Result<(), Failure>) {
        let mut problems = self.problems.lock();
        match outcome {
            Ok(()) => {
                let had_problem = problems.remove(work).is_some();
                if had_problem {
                    tracing::info!(url = self.url, "{work} works again");
                }
            }
            Err(failure) if is_problem(&failure) => {
                metrics::counter!("cirrus_archive_failures_total").increment(1);
                let is_new = problems.insert(work, failure.message.clone()).is_none();
                if is_new {
                    tracing::warn!(%failure, "{work} failed; retrying");
                }
            }
            Err(failure) => tracing::debug!(%failure, "{work} failed temporarily; retrying"),
        }
    }

    /// Returns the problems that keep the archive from being up to date, as texts for operators:
    /// the last error of each failing task, and the reason why recent changes cannot be restored.
    pub(super) fn problems(&self) -> BTreeSet<String> {
        let Restorable {
            until_ms,
            interruption,
        } = self.restorable.lock().clone();

        let mut by_task = self.problems.lock().clone();
        by_task.remove(PRUNING);
        let mut problems: BTreeSet<String> = by_task.into_values().collect();
        if let Some(cause) = interruption {
            let has_restorable_moment = until_ms > 0;
            let subject = if has_restorable_moment {
                format!("nothing after {}", time_with_ms(until_ms))
            } else {
                "nothing".to_owned()
            };
            problems.insert(format!(
                "{subject} can be restored until the next backup is complete: {cause}"
            ));
        }
        problems
    }

    /// Returns why the last pruning has failed, if it has. The archive is up to date nevertheless.
    fn pruning_problem(&self) -> Option<String> {
        self.problems.lock().get(PRUNING).cloned()
    }

    /// Whether a shard's base was written for the target's last backup, or was verified for it.
    pub(super) fn is_known_intact(
        &self,
        shard_id: u32,
        base: &Base,
        target: &BackupTarget,
    ) -> bool {
        let verified_for = self.verified_for.lock().get(&shard_id).copied();
        base.backup_number == target.last_number || verified_for == Some(target.last_number)
    }

    /// Reads what a shard has noted about this archive.
    pub(super) async fn notes(&self, shard: &Shard) -> Result<ShardNotes, Failure> {
        let archive_id = self.archive_id;
        let reading = shard.read_state(move |view| {
            let logs = archiving::logs(view)?;
            let log = logs.into_iter().find(|log| log.archive_id == archive_id);
            let base = archiving::base(view, archive_id)?;
            Ok(ShardNotes { log, base })
        });
        reading.await
    }
}

/// Whether operators should see a failure, unlike one that passes by itself, such as an election.
pub(super) fn is_problem(failure: &Failure) -> bool {
    failure.reason == Reason::ArchiveUnavailable || failure.is_permanent()
}

/// Stores in a shard that this node leads how much of its log or its base an archive has. Without a
/// note, the shard forgets the archive, and no longer keeps log entries for it.
pub(super) async fn note_archive(
    shard: &Shard,
    archive_id: u64,
    note: Option<Note>,
) -> Result<(), Failure> {
    let command = Command::own(Kind::NoteArchive(NoteArchive { archive_id, note }));
    shard
        .execute(command, Instant::now() + REQUEST_TIMEOUT)
        .await
        .map(drop)
}

/// What the nodes report about one URL.
#[derive(Default)]
pub(crate) struct Reports {
    pub(crate) shards: BTreeMap<u32, ShardArchiving>,
    pub(crate) problems: Vec<String>,
    /// The latest moment that can be restored, if the catalog's leader knows one.
    pub(crate) restorable_until_ms: Option<u64>,
}

impl Reports {
    /// Adds one node's report.
    fn add(&mut self, node_id: u64, report: ArchivingReport) {
        for problem in &report.problems {
            self.problems.push(format!("node {node_id}: {problem}"));
        }

        // Only the catalog's leader reports a time. If a deposed leader still does, either of the
        // two may be the one that has noticed a loss, so the earlier time counts.
        let reported_ms = report.restorable_until_ms;
        if reported_ms > 0 {
            let known_ms = self.restorable_until_ms.unwrap_or(u64::MAX);
            self.restorable_until_ms = Some(known_ms.min(reported_ms));
        }

        for shard in report.shards {
            let backup = shard.backup.as_ref();
            let shard_id = backup.map_or(CATALOG_SHARD, |backup| end_of(backup).shard_id);
            let known = self.shards.entry(shard_id).or_default();

            // A deposed leader may still report, so the report that reaches further counts.
            if backup.map(until_ms) >= known.backup.as_ref().map(until_ms) {
                *known = shard;
            }
        }
    }
}

/// This node's progress for each URL to which the cluster writes.
pub struct Archivers {
    /// Opens archives at the cluster's feature level.
    pub(crate) stores: Stores,
    path: RequestPath,
    archivers: Mutex<BTreeMap<ArchiveKey, Arc<Archiver>>>,
    /// What is late in the cluster's archive, if anything is.
    pub(super) delay_problem: Mutex<Option<String>>,
    /// Why this node's last attempt to resume the backups after a recovery has failed.
    pub(super) resumption_problem: Mutex<Option<String>>,
}

impl Archivers {
    /// Creates it without progress for any URL.
    pub fn new(stores: Stores, path: &RequestPath) -> Arc<Self> {
        let cluster = path.cluster.clone();
        let stores = stores.at_level(move || cluster.feature_level());
        Arc::new(Archivers {
            stores,
            path: path.clone(),
            archivers: Mutex::default(),
            delay_problem: Mutex::default(),
            resumption_problem: Mutex::default(),
        })
    }

    /// Tells operators that the backups have not resumed since a recovery.
    pub(super) fn describe_interruption(&self, interrupted: &BackupTarget) -> String {
        let text = format!(
            "a recovery has ended the archive at {}, and no new archive has begun yet \
             (`cirrus backup create URL` begins one elsewhere)",
            interrupted.url
        );
        match &*self.resumption_problem.lock() {
            Some(problem) => format!("{text}: {problem}"),
            None => text,
        }
    }

    /// Forgets the URLs that the cluster no longer uses.
    pub(super) fn retain(&self, is_used: impl Fn(&ArchiveKey) -> bool) {
        self.archivers.lock().retain(|key, _| is_used(key));
    }

    /// Asks all nodes about one archive. Leaves out those that do not answer.
    pub(crate) async fn archiving_reports(
        &self,
        archive_id: u64,
        request: ArchivingRequest,
    ) -> Reports {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let question = execute_request::Kind::Archiving(request);
        let own_answer = async { Ok(self.describe_archiving(request)) };
        let answers = self.path.ask_members(&question, own_answer, deadline).await;

        let mut reports = Reports::default();
        for (node_id, answer) in answers.responses {
            for report in answer.reports {
                if report.archive_id == archive_id {
                    reports.add(node_id, report);
                }
            }
        }
        reports
    }

    /// Returns what the tasks for a target share, and creates it on first use.
    pub(crate) fn archiver(&self, target: &BackupTarget) -> Arc<Archiver> {
        let new = || Archiver {
            archive_id: target.archive_id,
            url: target.url.clone(),
            path: self.path.clone(),
            stores: self.stores.clone(),
            archive: OnceCell::new(),
            shards: Mutex::default(),
            awaited: Mutex::default(),
            log_archived_for: Mutex::default(),
            verified_for: Mutex::default(),
            restorable: Mutex::default(),
            problems: Mutex::default(),
        };
        self.archivers
            .lock()
            .entry(ArchiveKey::of(target))
            .or_insert_with(|| Arc::new(new()))
            .clone()
    }

    /// Opens the cluster's archive; `None` if it has none.
    pub(crate) async fn current_archive(&self) -> Result<Option<Archive>, Failure> {
        let backups = self.path.cluster.backups();
        let Some(target) = backups.archive() else {
            return Ok(None);
        };
        self.archiver(target).checked().await.map(Some)
    }

    /// Describes the progress of the shards that this node leads.
    pub fn describe_archiving(&self, request: ArchivingRequest) -> ArchivingAnswer {
        let archivers = self.archivers.lock().clone();
        let led_shards = self.path.replication.led_shards();

        let mut reports = Vec::new();
        for archiver in archivers.into_values() {
            let mut shards = archiver.shards.lock().clone();
            shards.retain(|shard_id, _| led_shards.contains_key(shard_id));

            if request.is_completing {
                // The backup waits for these logs.
                archiver.awaited.lock().extend(shards.keys());
            } else {
                // Only a manifest needs the bases, which list all chunks.
                for backup in shards.values_mut().flat_map(|shard| &mut shard.backup) {
                    backup.base = None;
                }
            }

            let mut problems = archiver.problems();
            problems.extend(archiver.pruning_problem());
            let restorable_until_ms = archiver.restorable.lock().until_ms;
            reports.push(ArchivingReport {
                archive_id: archiver.archive_id,
                shards: shards.into_values().collect(),
                problems: Vec::from_iter(problems),
                restorable_until_ms,
            });
        }
        ArchivingAnswer { reports }
    }
}

impl HealthSource for Archivers {
    fn describe(&self, details: &mut NodeDetails) {
        let id = self.path.cluster.node_id();
        let backups = self.path.cluster.backups();
        let archive_key = backups.archive().map(ArchiveKey::of);
        let archivers = self.archivers.lock().clone();

        let mut warnings = Vec::new();
        for (key, archiver) in archivers {
            if let Some(problem) = archiver.pruning_problem() {
                warnings.push(format!("node {id} could not prune old backups: {problem}"));
            }

            let Some(problem) = archiver.problems().pop_first() else {
                continue;
            };
            let is_beside_archive = archive_key.as_ref().is_some_and(|archive| *archive != key);
            if is_beside_archive {
                warnings.push(format!("node {id} cannot write a single backup: {problem}"));
            } else {
                details.backup_problems.push(problem);
            }
        }
        details
            .findings
            .extend(Condition::BackupProblem.findings(warnings));

        if details.backup_problems.is_empty() {
            details
                .backup_problems
                .extend(self.delay_problem.lock().clone());
        }
    }
}

impl ArchiveProbe for Archivers {
    fn end<'p>(
        &'p self,
        target: &'p BackupTarget,
    ) -> BoxFuture<'p, Result<Option<ArchiveEnd>, Failure>> {
        Box::pin(async move { self.archiver(target).checked().await?.end().await })
    }
}
