//! What the tasks for one URL share, and what a node knows and reports about all of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::{Archive, Stores, end_of};
use cirrus_control_plane::{ArchiveProbe, HealthSource};
use cirrus_kv::archiving;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::note_archive::Note;
use cirrus_proto::internal::v1::{
    ArchiveEnd, ArchivedLogProgress, ArchivingAnswer, ArchivingReport, ArchivingRequest,
    BackupTarget, Base, Command, NoteArchive, ShardArchiving, execute_request, execute_response,
};
use cirrus_proto::v1::NodeDetails;
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, time_with_ms};
use cirrus_replication::{Node, Replication, Shard, StateView};
use cirrus_routing::{ClusterView, PeerClient, REQUEST_TIMEOUT};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::cut::until_ms;

/// The pause after a failure.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// What the status says about an archive.
#[derive(Clone, Default)]
pub(super) struct Restorable {
    /// The latest moment that can be restored; 0 if none is known.
    pub(super) until_ms: u64,
    /// Why no later one can, until the next backup is complete.
    pub(super) interruption: Option<String>,
}

/// What this node's tasks for one URL share.
pub(crate) struct Archiver {
    pub(super) archive_id: u64,
    url: String,
    stores: Stores,
    archive: OnceCell<Archive>,
    /// The progress of the shards that this node leads.
    pub(super) shards: Mutex<BTreeMap<u32, ShardArchiving>>,
    /// The shards for whose logs a backup waits, so that they should not wait for their interval.
    pub(super) awaited: Mutex<BTreeSet<u32>>,
    /// Only known on the catalog's leader.
    pub(super) restorable: Mutex<Restorable>,
    /// The last problem of each task.
    problems: Mutex<BTreeMap<&'static str, String>>,
}

impl Archiver {
    /// Returns the archive, after checking that this node sees it.
    pub(crate) async fn checked(&self) -> Result<Archive, Failure> {
        let archive = self
            .archive
            .get_or_try_init(|| self.stores.open(&self.url))
            .await?;
        archive.check_is(self.archive_id).await?;
        Ok(archive.clone())
    }

    /// Records how a round of a task has ended. A shard that has no leader, or has another one, is
    /// no problem of the archive.
    pub(super) fn note_outcome(&self, work: &'static str, outcome: Result<(), Failure>) {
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
    pub(super) fn problems(&self) -> BTreeSet<String> {
        let Restorable {
            until_ms,
            interruption,
        } = self.restorable.lock().clone();
        let after = if until_ms == 0 {
            String::new()
        } else {
            format!(" after {}", time_with_ms(until_ms))
        };
        let interruption = interruption.map(|why| {
            format!("nothing{after} can be restored until the next backup is complete: {why}")
        });
        self.problems
            .lock()
            .values()
            .cloned()
            .chain(interruption)
            .collect()
    }

    /// Returns how far a shard's log is archived, and its newest base.
    pub(super) async fn notes(
        &self,
        shard: &Shard,
    ) -> Result<(Option<ArchivedLogProgress>, Option<Base>), Failure> {
        let state = shard.state().clone();
        let archive_id = self.archive_id;
        let reading = threads::spawn_blocking(move || {
            let log = archiving::logs(&StateView(&state))?
                .into_iter()
                .find(|log| log.archive_id == archive_id);
            Ok((log, archiving::base(&StateView(&state), archive_id)?))
        });
        reading.await.map_err(Failure::internal)?
    }
}

pub(super) fn is_problem(failure: &Failure) -> bool {
    failure.reason == Reason::ArchiveUnavailable || failure.is_permanent()
}

pub(super) async fn note(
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

/// This node's progress for each URL to which the cluster writes.
pub struct Archivers {
    stores: Stores,
    cluster: Arc<ClusterView>,
    replication: Arc<Replication>,
    peers: Arc<PeerClient>,
    /// By the id and the URL of their archives.
    archivers: Mutex<BTreeMap<(u64, String), Arc<Archiver>>>,
}

impl Archivers {
    /// Creates it without progress for any URL.
    pub fn new(
        stores: Stores,
        cluster: &Arc<ClusterView>,
        replication: &Arc<Replication>,
        peers: &Arc<PeerClient>,
    ) -> Arc<Self> {
        Arc::new(Archivers {
            stores,
            cluster: cluster.clone(),
            replication: replication.clone(),
            peers: peers.clone(),
            archivers: Mutex::default(),
        })
    }

    /// Forgets the URLs that the cluster no longer uses.
    pub(super) fn retain(&self, is_used: impl Fn(&(u64, String)) -> bool) {
        self.archivers.lock().retain(|key, _| is_used(key));
    }

    /// Asks all nodes. Leaves out those that do not answer.
    pub(crate) async fn archiving_reports(&self, archive_id: u64, is_completing: bool) -> Reports {
        let mut all = Reports::default();
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let request = ArchivingRequest { is_completing };
        let ask = |node: Node| async move {
            if node.node_id == self.cluster.node_id() {
                return Some((node.node_id, self.describe_archiving(request)));
            }
            let kind = execute_request::Kind::Archiving(request);
            match self
                .peers
                .ask(&(&node).into(), CATALOG_SHARD, kind, deadline)
                .await
            {
                Ok(Some(execute_response::Kind::Archiving(answer))) => Some((node.node_id, answer)),
                _ => None,
            }
        };
        let answers = futures::future::join_all(
            self.cluster
                .members()
                .into_values()
                .map(ask)
                .collect::<Vec<_>>(),
        )
        .await;
        for (node_id, answer) in answers.into_iter().flatten() {
            for report in answer
                .reports
                .into_iter()
                .filter(|report| report.archive_id == archive_id)
            {
                all.problems.extend(
                    report
                        .problems
                        .iter()
                        .map(|problem| format!("node {node_id}: {problem}")),
                );
                // If a deposed leader still reports, either of the two may be the one that has
                // noticed a loss.
                let until = Some(report.restorable_until_ms).filter(|until_ms| *until_ms > 0);
                all.restorable_until_ms = all.restorable_until_ms.into_iter().chain(until).min();
                for shard in report.shards {
                    let known = all
                        .shards
                        .entry(
                            shard
                                .backup
                                .as_ref()
                                .map_or(0, |backup| end_of(backup).shard_id),
                        )
                        .or_default();
                    // A deposed leader may still report.
                    if known.backup.as_ref().map(until_ms) <= shard.backup.as_ref().map(until_ms) {
                        *known = shard;
                    }
                }
            }
        }
        all
    }

    pub(crate) fn archiver(&self, target: &BackupTarget) -> Arc<Archiver> {
        let new = || Archiver {
            archive_id: target.archive_id,
            url: target.url.clone(),
            stores: self.stores.clone(),
            archive: OnceCell::new(),
            shards: Mutex::default(),
            awaited: Mutex::default(),
            restorable: Mutex::default(),
            problems: Mutex::default(),
        };
        self.archivers
            .lock()
            .entry((target.archive_id, target.url.clone()))
            .or_insert_with(|| Arc::new(new()))
            .clone()
    }

    /// Returns an archiver's entry in the current catalog.
    pub(super) fn target_of(&self, archiver: &Archiver) -> Option<BackupTarget> {
        self.cluster
            .backups()
            .targets
            .iter()
            .find(|target| target.archive_id == archiver.archive_id)
            .cloned()
    }

    pub(super) fn led_shards(&self) -> BTreeMap<u32, Arc<Shard>> {
        self.replication
            .shards()
            .into_iter()
            .filter(|(_, shard)| shard.leads())
            .collect()
    }

    /// Describes the progress of the shards that this node leads.
    pub fn describe_archiving(
        &self,
        ArchivingRequest { is_completing }: ArchivingRequest,
    ) -> ArchivingAnswer {
        let archivers = self.archivers.lock().clone();
        let led = self.led_shards();
        let report = |archiver: Arc<Archiver>| {
            let mut shards = archiver.shards.lock().clone();
            shards.retain(|shard_id, _| led.contains_key(shard_id));
            shards
                .values_mut()
                .flat_map(|shard| &mut shard.backup)
                .for_each(|backup| drop(backup.base.take_if(|_| !is_completing)));
            archiver
                .awaited
                .lock()
                .extend(shards.keys().filter(|_| is_completing));
            let restorable_until_ms = archiver.restorable.lock().until_ms;
            ArchivingReport {
                archive_id: archiver.archive_id,
                shards: shards.into_values().collect(),
                problems: Vec::from_iter(archiver.problems()),
                restorable_until_ms,
            }
        };
        ArchivingAnswer {
            reports: archivers.into_values().map(report).collect(),
        }
    }
}

impl HealthSource for Archivers {
    fn describe(&self, details: &mut NodeDetails) {
        details.backup_problems = self
            .archivers
            .lock()
            .values()
            .filter_map(|archiver| archiver.problems().pop_first())
            .collect();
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
