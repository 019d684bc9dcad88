//! Operators' requests to begin, schedule, watch and stop backups.

use std::sync::Arc;
use std::time::Duration;

use cirrus_archive::{Archive, normal_url};
use cirrus_control_plane::{Freshness, Surveyor};
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    ArchiveMarker, ArchivingRequest, BackupTarget, ChangeBackups, Command, RunningBackup,
    StoredBackups, StoredRestore,
};
use cirrus_proto::v1::retention::Rule;
use cirrus_proto::v1::{
    BackupTargetStatus, CreateBackupRequest, CreateBackupResponse, GetBackupStatusRequest,
    GetBackupStatusResponse, ScheduleBackupsRequest, ScheduleBackupsResponse, StopBackupsRequest,
    StopBackupsResponse,
};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason, refused};
use cirrus_routing::RequestPath;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::archiver::{Archivers, Reports};
use super::places;

const CLAIMS_MAX: usize = 4;
const EVERY_MS_MIN: u64 = 1000;
/// The attempts to change the record.
const RETRY: RetryPolicy =
    RetryPolicy::fixed(Duration::from_millis(100)).with_margin(Duration::from_secs(1));

/// The archive at a URL that this cluster has claimed for its backups.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    archive_id: u64,
    /// The number of its last backup; 0 if it has none.
    pub(super) last_number: u64,
}

/// Makes the target's next backup the running one, and adds the event.
pub(super) fn begin_backup(
    target: &mut BackupTarget,
    running: RunningBackup,
    now_ms: u64,
    events: &mut Vec<String>,
) {
    target.last_number = target.last_number.saturating_add(1);
    target.last_begun_at_ms = now_ms;
    target.running = Some(running);
    let cause = if running.automatic {
        ", after a split, a gap, a recovery or lost files"
    } else {
        ""
    };
    events.push(format!(
        "backup {} to {} has begun{cause}",
        target.last_number, target.url
    ));
}

/// Returns whether a URL is or becomes the cluster's archive. The first one that an operator names
/// does, unless `once` asks for a single backup. Refuses a single backup while another one is
/// running.
fn is_archive(backups: &StoredBackups, url: &str, once: bool) -> Result<bool, Failure> {
    let is_archive = match backups.archive() {
        Some(archive) => archive.url == url,
        None => !once,
    };
    if is_archive {
        return Ok(true);
    }

    let other_single_backup = backups
        .targets
        .iter()
        .find(|target| !target.is_archive && target.url != url);
    match other_single_backup {
        Some(other) => Err(refused(format!(
            "a backup to {0} is running: wait for it to finish, or run `cirrus backup stop {0}`",
            other.url
        ))),
        None => Ok(false),
    }
}

/// Refuses a place whose marker names another history than this cluster's.
fn check_same_history(
    url: &str,
    found: &ArchiveMarker,
    expected: &ArchiveMarker,
) -> Result<(), Failure> {
    if found.cluster_id != expected.cluster_id {
        return Err(refused(format!(
            "{url} has the backups of cluster {}: choose an empty location",
            found.cluster_id.escape_debug()
        )));
    }
    if found.recoveries < expected.recoveries {
        return Err(refused(format!(
            "{url} has this cluster's backups from before its recovery: use the archive that \
             `cirrus backup status` shows, or choose an empty location"
        )));
    }
    if found.history_id != expected.history_id || found.recoveries != expected.recoveries {
        return Err(refused(format!(
            "{url} has the backups of another cluster with the same id and certificates: choose \
             an empty location"
        )));
    }
    Ok(())
}

/// Refuses a URL if the cluster writes to the same archive under another one.
fn check_is_no_copy(backups: &StoredBackups, url: &str, archive_id: u64) -> Result<(), Failure> {
    let original = backups
        .targets
        .iter()
        .find(|target| target.archive_id == archive_id && target.url != url);
    match original {
        Some(original) => Err(refused(format!(
            "{url} is a copy of {}, or the same location, to which the cluster already writes \
             backups; choose an empty location",
            original.url
        ))),
        None => Ok(()),
    }
}

/// Removes a URL's target from the record, and returns it. If the record has none for the archive
/// that is there now, returns a new one, and forgets the recent backups that are no longer there.
pub(super) fn take_target(backups: &mut StoredBackups, url: &str, claim: Claim) -> BackupTarget {
    let position = backups.targets.iter().position(|target| target.url == url);
    let recorded = match position {
        Some(position) => backups.targets.remove(position),
        None => BackupTarget::default(),
    };
    if recorded.archive_id == claim.archive_id {
        return BackupTarget {
            url: url.to_owned(),
            ..recorded
        };
    }

    // The URL is new, or the place was emptied. Only its schedule stays.
    backups
        .recent
        .retain(|backup| backup.url != url || backup.number <= claim.last_number);
    BackupTarget {
        archive_id: claim.archive_id,
        url: url.to_owned(),
        schedule: recorded.schedule,
        ..Default::default()
    }
}

/// Makes a target the archive. It takes over the schedule of one that a recovery has interrupted.
pub(super) fn make_archive(backups: &mut StoredBackups, target: &mut BackupTarget) {
    if let Some(interrupted) = backups.interrupted.take() {
        target.schedule = interrupted.schedule;
    }
    target.is_archive = true;
}

/// Whether a running backup is as good as the one that an operator asks for. An automatic one is
/// not: it may lack the latest writes, and pruning does not count it.
fn satisfies(running: RunningBackup, requested: RunningBackup) -> bool {
    let is_full_enough = running.full || !requested.full;
    !running.automatic && is_full_enough
}

/// Describes a target for operators, from what the nodes report about it.
fn target_status(target: BackupTarget, reports: Reports) -> BackupTargetStatus {
    let mut status = BackupTargetStatus {
        // The number of the running backup; 0 if there is none.
        running: target.running.map_or(0, |_| target.last_number),
        copied_bytes: 0,
        total_bytes: 0,
        archived_until_ms: reports.restorable_until_ms.unwrap_or(0),
        url: target.url,
        is_archive: target.is_archive,
        schedule: target.schedule,
        problems: reports.problems,
    };
    if status.running != 0 {
        for shard in reports.shards.values() {
            status.copied_bytes += shard.copied_bytes;
            status.total_bytes += shard.total_bytes.max(shard.copied_bytes);
        }
    }
    status
}

/// Serves operators' requests about backups, and changes the catalog's record of them.
pub struct Backups {
    path: RequestPath,
    surveyor: Arc<Surveyor>,
    pub(super) archivers: Arc<Archivers>,
    /// Limits how many new places for backups are being read.
    claims: Arc<Semaphore>,
}

impl Backups {
    /// Creates the service. The tasks of the supervisor write the files.
    pub fn new(
        path: &RequestPath,
        surveyor: &Arc<Surveyor>,
        archivers: &Arc<Archivers>,
    ) -> Arc<Self> {
        Arc::new(Backups {
            path: path.clone(),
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
        self.path.cluster.check_knows_cluster()?;
        self.path.cluster.check_not_restoring(None)?;
        // Only the error matters here: a request should be refused before `claim` writes to the
        // URL.
        is_archive(&self.path.cluster.backups(), &url, once)?;

        let Ok(claimed) = tokio::time::timeout_at(deadline, self.claim(&url, full)).await else {
            let text = format!(
                "{url} does not answer; check that the nodes can reach the backup location, and \
                 retry"
            );
            return Err(Failure::new(Reason::ArchiveUnavailable, text));
        };
        let claim = claimed?;

        let requested = RunningBackup {
            full,
            automatic: false,
        };
        let now_ms = self.path.cluster.now_ms();
        self.change_backups(deadline, move |backups, events| {
            let is_archive = is_archive(backups, &url, once)?;
            check_is_no_copy(backups, &url, claim.archive_id)?;
            let mut target = take_target(backups, &url, claim);
            if is_archive {
                make_archive(backups, &mut target);
            }

            let was_running = target
                .running
                .is_some_and(|running| satisfies(running, requested));
            if !was_running {
                // The place may have backups that the record does not know of.
                target.last_number = target.last_number.max(claim.last_number);
                begin_backup(&mut target, requested, now_ms, events);
            }

            let response = CreateBackupResponse {
                url: url.clone(),
                number: target.last_number,
                was_running,
                is_archive,
            };
            backups.targets.push(target);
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
            let survey = self.surveyor.survey_and_catch_up(deadline).await?;

            let mut backups = StoredBackups::clone(&self.path.cluster.backups());
            let mut events = Vec::new();
            // Store even a record that has not changed. Only the catalog's leader can confirm that
            // it is the current one.
            let failure = match change(&mut backups, &mut events) {
                Ok(answer) => match self.store(backups, events, deadline).await {
                    Ok(()) => return Ok(answer),
                    Err(failure) => failure,
                },
                Err(failure) => failure,
            };

            if !survey.may_pass(&failure) || !retries.can_retry() {
                return Err(failure);
            }
            retries.pause().await;
        }
    }

    /// Replaces the catalog's record, unless it has changed since it was read, and logs the events.
    async fn store(
        &self,
        backups: StoredBackups,
        events: Vec<String>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let command = Command::own(Kind::ChangeBackups(ChangeBackups {
            backups: Some(backups),
            events: events.clone(),
        }));
        self.path
            .router
            .command(CATALOG_SHARD, command, deadline, true)
            .await?;

        for event in events {
            tracing::info!("{event}");
        }
        Ok(())
    }

    /// Claims a URL for this cluster's backups by writing a marker there, unless it has this
    /// cluster's marker already. Refuses a URL with the marker of another cluster or history.
    /// Unless `may_be_emptied`, also refuses a URL that is a backup target but has lost its marker.
    pub(super) async fn claim(&self, url: &str, may_be_emptied: bool) -> Result<Claim, Failure> {
        let archive = self.archivers.stores.open(url).await?;
        let cluster_id = self.path.cluster.require_info()?.cluster_id.clone();
        let (history_id, recoveries) = self.path.cluster.history_id_and_recoveries()?;
        let mut marker = ArchiveMarker {
            cluster_id,
            history_id,
            recoveries,
            ..Default::default()
        };

        if let Some(found) = self.read_marker(&archive).await? {
            check_same_history(url, &found, &marker)?;
            let numbers = archive.backup_numbers().await?;
            return Ok(Claim {
                archive_id: found.archive_id,
                last_number: numbers.last().copied().unwrap_or(0),
            });
        }

        // Most likely, a share is not mounted, and the backup would go to the node's own disk.
        let backups = self.path.cluster.backups();
        let is_in_use = backups.targets.iter().any(|target| target.url == url);
        if is_in_use && !may_be_emptied {
            return Err(archive.not_found());
        }

        marker.origin = self.path.cluster.layout().origin().cloned();
        marker.archive_id = rand::random::<u64>().max(1);
        archive.begin(&marker).await?;
        Ok(Claim {
            archive_id: marker.archive_id,
            last_number: 0,
        })
    }

    /// Reads the marker file that says which cluster an archive belongs to. At most `CLAIMS_MAX` of
    /// these reads run at once.
    async fn read_marker(&self, archive: &Archive) -> Result<Option<ArchiveMarker>, Failure> {
        // Reading a place that hangs blocks a thread, even after the request has ended. So a task
        // keeps the permit until then.
        let permit = self.claims.clone().acquire_owned().await;
        let archive = archive.clone();
        let reading = tokio::spawn(async move {
            let marker = archive.marker().await;
            drop(permit);
            marker
        });
        reading.await?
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
        let freshness = self.surveyor.try_to_catch_up(deadline).await?;
        let backups = StoredBackups::clone(&self.path.cluster.backups());

        let request = ArchivingRequest {
            is_completing: false,
        };
        let mut targets = Vec::new();
        for target in backups.targets {
            let reports = self
                .archivers
                .archiving_reports(target.archive_id, request)
                .await;
            targets.push(target_status(target, reports));
        }
        if let Some(interrupted) = backups.interrupted {
            let reports = Reports {
                problems: vec![self.archivers.describe_interruption(&interrupted)],
                ..Reports::default()
            };
            let stopped = BackupTarget {
                running: None,
                ..interrupted
            };
            targets.push(target_status(stopped, reports));
        }

        let layout = self.path.cluster.layout();
        Ok(GetBackupStatusResponse {
            targets,
            recent: backups.recent,
            origin: layout.origin().cloned(),
            restore: layout.unfinished_restore().map(StoredRestore::status),
            may_be_outdated: freshness == Freshness::Unknown,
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
            let Some(archive) = backups.targets.iter_mut().find(|target| target.is_archive) else {
                return Err(refused(
                    "the cluster has no archive; start continuous backups with `cirrus backup \
                     create URL`",
                ));
            };
            if archive.schedule != Some(schedule) {
                archive.schedule = Some(schedule);
                events.push("an operator has changed the schedule of backups".to_owned());
            }
            Ok(ScheduleBackupsResponse {})
        })
        .await
    }

    /// Stops writing to a URL, or without one, to the cluster's archive. The response has no URL if
    /// the cluster was not writing there.
    ///
    /// # Errors
    /// INVALID_FIELD, NOT_READY.
    pub async fn stop_backups(
        &self,
        request: StopBackupsRequest,
        deadline: Instant,
    ) -> Result<StopBackupsResponse, Failure> {
        let requested_url = if request.url.is_empty() {
            None
        } else {
            Some(normal_url(&request.url)?)
        };

        self.change_backups(deadline, move |backups, events| {
            let is_requested = |target: &BackupTarget| match &requested_url {
                Some(url) => *url == target.url,
                None => target.is_archive,
            };
            if let Some(BackupTarget { url, .. }) =
                backups.interrupted.take_if(|target| is_requested(target))
            {
                events.push(format!("the backups to {url} will not resume"));
                return Ok(StopBackupsResponse { url });
            }
            let Some(position) = backups.targets.iter().position(is_requested) else {
                // Ending the renewal of the key ring takes a request of its own, since the next
                // erasure then makes the backups there unreadable by themselves.
                let url = requested_url.clone().unwrap_or_default();
                if !places::forget(backups, &url, events) {
                    return Ok(StopBackupsResponse::default());
                }
                return Ok(StopBackupsResponse { url });
            };

            let url = backups.targets.remove(position).url;
            events.push(format!("the cluster no longer writes to {url}"));
            Ok(StopBackupsResponse { url })
        })
        .await
    }
}
