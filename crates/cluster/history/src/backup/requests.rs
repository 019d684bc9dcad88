//! Operators' requests to begin, schedule, watch and stop backups.

use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::{Stores, normal_url};
use cirrus_control_plane::Surveyor;
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    ArchiveMarker, BackupTarget, ChangeBackups, Command, RunningBackup, StoredBackups,
};
use cirrus_proto::v1::retention::Rule;
use cirrus_proto::v1::{
    BackupTargetStatus, CreateBackupRequest, CreateBackupResponse, GetBackupStatusRequest,
    GetBackupStatusResponse, ScheduleBackupsRequest, ScheduleBackupsResponse, StopBackupsRequest,
    StopBackupsResponse,
};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, feature_level};
use cirrus_routing::{ClusterView, Router};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::archiver::Archivers;

const CLAIMS_MAX: usize = 4;
const EVERY_MS_MIN: u64 = 1000;
/// The attempts to change the record.
const RETRY: RetryPolicy =
    RetryPolicy::fixed(Duration::from_millis(100)).with_margin(Duration::from_secs(1));

fn refused(text: impl Into<String>) -> Failure {
    Failure::new(Reason::ChangeRefused, text)
}

/// Makes the target's next backup the running one, and returns the event.
pub(super) fn begin_backup(
    target: &mut BackupTarget,
    running: RunningBackup,
    now_ms: u64,
) -> String {
    target.last_number = target.last_number.saturating_add(1);
    target.last_begun_at_ms = now_ms;
    target.running = Some(running);
    let why = if running.automatic {
        ", after a split, a gap or lost files"
    } else {
        ""
    };
    format!(
        "backup {} to {} has begun{why}",
        target.last_number, target.url
    )
}

/// Returns whether a URL is or becomes the archive. Refuses a second single backup.
fn is_archive(backups: &StoredBackups, url: &str, once: bool) -> Result<bool, Failure> {
    if backups
        .archive()
        .map_or(!once, |archive| archive.url == url)
    {
        return Ok(true);
    }
    match backups
        .targets
        .iter()
        .find(|target| !target.is_archive && target.url != url)
    {
        Some(BackupTarget { url, .. }) => Err(refused(format!(
            "a backup to {url} is running: wait, or use `cirrus backup stop {url}`"
        ))),
        None => Ok(false),
    }
}

/// Serves operators' requests about backups, and changes the catalog's record of them.
pub struct Backups {
    stores: Stores,
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    surveyor: Arc<Surveyor>,
    archivers: Arc<Archivers>,
    /// Limits how many new places for backups are being read.
    claims: Arc<Semaphore>,
}

impl Backups {
    /// Creates the service. The tasks of the supervisor write the files.
    pub fn new(
        stores: Stores,
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        surveyor: &Arc<Surveyor>,
        archivers: &Arc<Archivers>,
    ) -> Arc<Self> {
        Arc::new(Backups {
            stores,
            cluster: cluster.clone(),
            router: router.clone(),
            surveyor: surveyor.clone(),
            archivers: archivers.clone(),
            claims: Arc::new(Semaphore::new(CLAIMS_MAX)),
        })
    }

    /// Begins a backup, unless one to this URL is running.
    ///
    /// # Errors
    /// INVALID_FIELD, CHANGE_REFUSED, ARCHIVE_UNAVAILABLE, ARCHIVE_DAMAGED.
    pub async fn create_backup(
        &self,
        request: CreateBackupRequest,
        deadline: Instant,
    ) -> Result<CreateBackupResponse, Failure> {
        let CreateBackupRequest { url, full, once } = request;
        let url = normal_url(&url)?;
        self.surveyor.catch_up(deadline).await?;
        self.cluster.check_has_history()?;
        self.cluster.check_not_restoring(None)?;
        is_archive(&self.cluster.backups(), &url, once)?;
        let silent = |_| Failure::new(Reason::ArchiveUnavailable, format!("{url} does not answer"));
        let (archive_id, last_number) = tokio::time::timeout_at(deadline, self.claim(&url, full))
            .await
            .map_err(silent)??;
        let now_ms = self.cluster.now_ms();
        self.change_backups(deadline, move |backups, events| {
            let is_archive = is_archive(backups, &url, once)?;
            let StoredBackups {
                targets, recent, ..
            } = backups;
            if let Some(other) = targets
                .iter()
                .find(|target| target.archive_id == archive_id && target.url != url)
            {
                return Err(refused(format!(
                    "{url} is a copy of {}, or the same place, and the cluster writes there",
                    other.url
                )));
            }
            let known = targets
                .iter()
                .position(|target| target.url == url)
                .map(|position| targets.remove(position))
                .unwrap_or_default();
            // If the id has changed, the place was emptied.
            let known = if known.archive_id == archive_id {
                known
            } else {
                recent.retain(|backup| backup.url != url || backup.number <= last_number);
                BackupTarget {
                    schedule: known.schedule,
                    ..Default::default()
                }
            };
            let mut target = BackupTarget {
                archive_id,
                url: url.clone(),
                is_archive,
                ..known
            };
            // An automatic backup gives way. It may lack the latest writes, and pruning does not
            // count it.
            let was_running = target
                .running
                .is_some_and(|running| !running.automatic && (running.full || !full));
            target.last_number = if was_running {
                target.last_number
            } else {
                target.last_number.max(last_number)
            };
            let event = (!was_running).then(|| {
                begin_backup(
                    &mut target,
                    RunningBackup {
                        full,
                        automatic: false,
                    },
                    now_ms,
                )
            });
            let response = CreateBackupResponse {
                url: url.clone(),
                number: target.last_number,
                was_running,
                is_archive,
            };
            targets.push(target);
            events.extend(event);
            Ok(response)
        })
        .await
    }

    /// Lets `change` edit the current record and add events, and stores the result. Begins again if
    /// another change came first.
    pub(super) async fn change_backups<T>(
        &self,
        deadline: Instant,
        change: impl Fn(&mut StoredBackups, &mut Vec<String>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let mut retries = RETRY.start_until(deadline);
        loop {
            let survey = self.surveyor.catch_up(deadline).await?;
            self.cluster.check_feature_level(feature_level::LAYOUT)?;
            let mut backups = StoredBackups::clone(&self.cluster.backups());
            let mut events = Vec::new();
            // Store even a record that has not changed. Only the catalog's leader can confirm that
            // it is the current one.
            let failure = match change(&mut backups, &mut events) {
                Ok(answer) => {
                    let command = Kind::ChangeBackups(ChangeBackups {
                        backups: Some(backups),
                        events: events.clone(),
                    });
                    let Err(failure) = self
                        .router
                        .command(CATALOG_SHARD, Command::own(command), deadline, true)
                        .await
                    else {
                        events.iter().for_each(|event| tracing::info!("{event}"));
                        return Ok(answer);
                    };
                    failure
                }
                Err(failure) => failure,
            };
            if !survey.may_pass(&failure) || !retries.can_retry() {
                return Err(failure);
            }
            retries.pause().await;
        }
    }

    /// Makes a place this cluster's, unless it is already. Returns the archive's id, and the number
    /// of its last backup.
    async fn claim(&self, url: &str, may_be_emptied: bool) -> Result<(u64, u64), Failure> {
        let archive = self.stores.open(url).await?;
        let cluster_id = self.cluster.require_info()?.cluster_id.clone();
        let (history_id, recoveries) = self.cluster.history_id_and_recoveries()?;
        // Reading a place that hangs blocks a thread, even after the request has ended. So the task
        // keeps its permit until then.
        let permit = self.claims.clone().acquire_owned().await;
        let read = archive.clone();
        let marker = tokio::spawn(async move { (read.marker().await, permit).0 });
        match marker.await.map_err(Failure::internal)?? {
            Some(found) if found.cluster_id != cluster_id => Err(refused(format!(
                "{url} has the backups of cluster {}: choose an empty place",
                found.cluster_id.escape_debug()
            ))),
            Some(found) if found.recoveries < recoveries => Err(refused(format!(
                "{url} has this cluster's history from before its recovery: choose an empty place"
            ))),
            Some(found) if (found.history_id, found.recoveries) != (history_id, recoveries) => {
                Err(refused(format!(
                    "{url} has the history of another cluster with the same id and certificates: \
                     choose an empty place"
                )))
            }
            Some(found) => Ok((
                found.archive_id,
                archive.backup_numbers().await?.last().copied().unwrap_or(0),
            )),
            // Most likely, a share is not mounted, and the backup would go to the node's own disk.
            None if !may_be_emptied
                && self
                    .cluster
                    .backups()
                    .targets
                    .iter()
                    .any(|target| target.url == url) =>
            {
                Err(archive.not_found())
            }
            None => {
                let origin = self.cluster.layout().origin().cloned();
                let marker = ArchiveMarker {
                    archive_id: rand::random::<u64>().max(1),
                    cluster_id,
                    recoveries,
                    origin,
                    history_id,
                };
                archive
                    .begin(&marker)
                    .await
                    .map(|()| (marker.archive_id, 0))
            }
        }
    }

    /// Returns where the cluster writes, and how far it is.
    ///
    /// # Errors
    /// NOT_READY, DEADLINE_EXCEEDED.
    pub async fn get_backup_status(
        &self,
        _: GetBackupStatusRequest,
        deadline: Instant,
    ) -> Result<GetBackupStatusResponse, Failure> {
        self.surveyor.catch_up(deadline).await?;
        let backups = StoredBackups::clone(&self.cluster.backups());
        let mut targets = Vec::new();
        for target in backups.targets {
            let reports = self
                .archivers
                .archiving_reports(target.archive_id, false)
                .await;
            let shards = reports.shards.values();
            let running = target.running.map_or(0, |_| target.last_number);
            targets.push(BackupTargetStatus {
                running,
                copied_bytes: shards
                    .clone()
                    .filter(|_| running != 0)
                    .map(|shard| shard.copied_bytes)
                    .sum(),
                total_bytes: shards
                    .filter(|_| running != 0)
                    .map(|shard| shard.total_bytes.max(shard.copied_bytes))
                    .sum(),
                archived_until_ms: reports.restorable_until_ms.unwrap_or(0),
                url: target.url,
                is_archive: target.is_archive,
                schedule: target.schedule,
                problems: reports.problems,
            });
        }
        Ok(GetBackupStatusResponse {
            targets,
            recent: backups.recent,
            origin: self.cluster.layout().origin().cloned(),
        })
    }

    /// Sets the schedule of the cluster's archive.
    ///
    /// # Errors
    /// INVALID_FIELD; CHANGE_REFUSED if there is no archive.
    pub async fn schedule_backups(
        &self,
        request: ScheduleBackupsRequest,
        deadline: Instant,
    ) -> Result<ScheduleBackupsResponse, Failure> {
        let schedule = request.schedule.unwrap_or_default();
        if (1..EVERY_MS_MIN).contains(&schedule.every_ms) {
            return Err(Failure::invalid_field(
                "every_ms",
                format!(
                    "must be 0 or at least {EVERY_MS_MIN}, not {}",
                    schedule.every_ms
                ),
            ));
        }
        if schedule
            .keep
            .is_some_and(|keep| keep.rule == Some(Rule::Backups(0)))
        {
            return Err(Failure::invalid_field(
                "keep",
                "must be at least 1 backup, not 0",
            ));
        }
        self.change_backups(deadline, move |backups, events| {
            let archive = backups.targets.iter_mut().find(|target| target.is_archive);
            let archive = archive.ok_or_else(|| {
                refused("the cluster has no archive: `cirrus backup create URL` begins one")
            })?;
            let has_changed = archive.schedule.replace(schedule) != Some(schedule);
            events.extend(
                has_changed.then(|| "an operator has changed the schedule of backups".to_owned()),
            );
            Ok(ScheduleBackupsResponse {})
        })
        .await
    }

    /// Stops writing to a URL.
    ///
    /// # Errors
    /// INVALID_FIELD, NOT_READY.
    pub async fn stop_backups(
        &self,
        request: StopBackupsRequest,
        deadline: Instant,
    ) -> Result<StopBackupsResponse, Failure> {
        let url = (!request.url.is_empty())
            .then(|| normal_url(&request.url))
            .transpose()?;
        self.change_backups(deadline, move |backups, events| {
            let targets = &mut backups.targets;
            let position = targets.iter().position(|target| {
                url.as_ref()
                    .map_or(target.is_archive, |url| *url == target.url)
            });
            let stopped = position.map(|position| targets.remove(position).url);
            events.extend(
                stopped
                    .as_ref()
                    .map(|url| format!("the cluster no longer writes to {url}")),
            );
            Ok(StopBackupsResponse {
                url: stopped.unwrap_or_default(),
            })
        })
        .await
    }
}
