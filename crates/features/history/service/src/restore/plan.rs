//! Chooses the backup with which a restore begins, and the place at which it stops in each shard's
//! log.

use cirrus_archive::{Archive, ArchivedLog, Stores, end_of, included_by};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{ArchiveEnd, LogCursor, LogSegment, Manifest, StoredRestore};
use cirrus_proto::v1::restore_request::Until;
use cirrus_proto::v1::{ChangeAddress, Moment, Origin, RequestId, RestoreRequest};
use cirrus_proto::{Failure, Reason, time_with_ms};

use super::chunks::{bytes_of, chunks_of};

/// How far a restore may move its cut from the wanted moment, in either direction, to keep
/// transactions whole. This is well above the distance between the clocks of two nodes.
pub(super) const LEEWAY_MS: u64 = 5000;
/// A request with this `backup_number` leaves the choice of the backup to the plan.
const ANY_BACKUP: u64 = 0;

pub(super) struct RestorePlan {
    pub(super) archive: Archive,
    pub(super) manifest: Manifest,
    pub(super) origin: Origin,
    archive_id: u64,
    end: ArchiveEnd,
    stop: Stop,
}

#[derive(Clone, Copy)]
enum Stop {
    AtBackup,
    At(Moment),
    AtArchiveEnd,
}

/// Refuses an archive that a recovery has ended, if the cluster has made later backups.
async fn check_is_latest(archive: &Archive) -> Result<(), Failure> {
    let Some(later_url) = archive.superseded_by().await? else {
        return Ok(());
    };
    let problem = format!(
        "{} ends at a recovery of the cluster. Restore {later_url} for the latest data, or name a \
         time with --at for the data before the recovery",
        archive.url()
    );
    Err(Failure::invalid_field("url", problem))
}

impl Stop {
    /// Returns where a request wants to stop. That may take a search through the archived log.
    async fn of(request: &RestoreRequest, archive: &Archive) -> Result<Stop, Failure> {
        Ok(match &request.until {
            Some(Until::AtMs(at_ms)) => Stop::At(Moment::at(*at_ms)),
            Some(Until::BeforeRequest(id)) => Stop::At(moment_before(archive, id).await?),
            None if request.backup_number == ANY_BACKUP => {
                check_is_latest(archive).await?;
                Stop::AtArchiveEnd
            }
            None => Stop::AtBackup,
        })
    }

    fn of_job(job: &StoredRestore) -> Stop {
        match job.moment {
            Some(moment) => Stop::At(moment),
            None if job.stops_at_backup => Stop::AtBackup,
            None => Stop::AtArchiveEnd,
        }
    }

    /// Returns how far the archive reaches. A backup alone can be restored without the file END.
    async fn end_of(self, archive: &Archive) -> Result<ArchiveEnd, Failure> {
        match self {
            Stop::AtBackup => Ok(ArchiveEnd::default()),
            Stop::At(_) | Stop::AtArchiveEnd => archive.required_end().await,
        }
    }

    /// Whether the wanted moment is exactly the backup's time, so that the backup alone can restore
    /// it. Backups by earlier versions of Cirrus, which have no `included`, may lack some changes
    /// up to their time.
    fn is_served_by(self, manifest: &Manifest) -> bool {
        let Stop::At(moment) = self else {
            return false;
        };
        let is_complete = manifest.shards.iter().all(|shard| shard.included.is_some());
        is_complete && moment == Moment::at(manifest.at_ms)
    }

    /// Fails if this is a time after `reached_ms`. The moment before a request always passes, since
    /// that request was found in the archive.
    fn check_reached(self, archive: &Archive, reached_ms: u64) -> Result<(), Failure> {
        match self {
            Stop::At(moment) if moment.before.is_none() && moment.at_ms > reached_ms => {
                Err(not_reached(archive, reached_ms))
            }
            _ => Ok(()),
        }
    }
}

/// Selects those commands of one shard that are before the wanted moment, and not after a time.
pub(super) struct WantedCommands {
    stop: Stop,
    latest_ms: u64,
    backup_ms: u64,
    backup_end_index: u64,
    backed_up: Option<LogCursor>,
}

impl WantedCommands {
    pub(super) fn include(&self, address: ChangeAddress, at_ms: u64) -> bool {
        // The backup cannot leave these out, whatever their times are.
        if let Some(backed_up) = self.backed_up
            && address.index <= backed_up.index
        {
            return true;
        }
        if at_ms > self.latest_ms {
            return false;
        }
        match self.stop {
            Stop::AtBackup => address.index <= self.backup_end_index && at_ms <= self.backup_ms,
            Stop::At(moment) => moment.includes_change(address, at_ms),
            Stop::AtArchiveEnd => true,
        }
    }
}

impl RestorePlan {
    /// Chooses the backup and the stop for a request, and checks that the archive reaches that far.
    pub(super) async fn new(
        stores: &Stores,
        request: &RestoreRequest,
    ) -> Result<RestorePlan, Failure> {
        let archive = stores.open(&request.url).await?;
        // The first request has no retries, so that wrong credentials are reported at once.
        let marker = archive.required_marker().await?;
        let archive = archive.with_retries();

        let number = request.backup_number;
        let numbers = archive.backup_numbers().await?;
        if number != ANY_BACKUP && !numbers.contains(&number) {
            return Err(Failure::invalid_field(
                "backup_number",
                format!(
                    "{} has no backup {number}; `cirrus backup list` shows the available backups",
                    archive.url()
                ),
            ));
        }

        let mut stop = Stop::of(request, &archive).await?;
        let latest_ms = match stop {
            Stop::At(moment) => moment.at_ms,
            Stop::AtBackup | Stop::AtArchiveEnd => u64::MAX,
        };
        let manifest = choose_backup(&archive, number, latest_ms).await?;
        if stop.is_served_by(&manifest) {
            stop = Stop::AtBackup;
        }

        let end = stop.end_of(&archive).await?;
        let reached_ms = end.reached_ms().max(manifest.at_ms);
        stop.check_reached(&archive, reached_ms)?;

        let origin = Origin {
            cluster_id: marker.cluster_id,
            url: archive.url().to_owned(),
            backup_number: manifest.number,
            at_ms: reached_ms.min(latest_ms),
            ..Origin::default()
        };
        Ok(RestorePlan {
            archive,
            manifest,
            origin,
            archive_id: marker.archive_id,
            end,
            stop,
        })
    }

    /// Returns what the layout must store so that every attempt follows this plan.
    pub(super) fn to_job(&self, request: RestoreRequest) -> StoredRestore {
        let moment = match self.stop {
            Stop::At(moment) => Some(moment),
            Stop::AtBackup | Stop::AtArchiveEnd => None,
        };
        StoredRestore {
            request: Some(request),
            archive_id: self.archive_id,
            origin: Some(self.origin.clone()),
            moment,
            stops_at_backup: matches!(self.stop, Stop::AtBackup),
            total_bytes: chunks_of(&self.manifest).iter().map(bytes_of).sum(),
            ..StoredRestore::default()
        }
    }

    /// The reverse of [`Self::to_job`].
    pub(super) async fn of_job(
        stores: &Stores,
        job: &StoredRestore,
    ) -> Result<RestorePlan, Failure> {
        let archive = open_archive_of(stores, job).await?;
        let mut origin = job.origin.clone().unwrap_or_default();
        let manifest = archive.manifest(origin.backup_number).await?;
        let stop = Stop::of_job(job);
        let end = stop.end_of(&archive).await?;

        // The old cluster may still be running, and everything includes its latest changes.
        if matches!(stop, Stop::AtArchiveEnd) {
            origin.at_ms = origin.at_ms.max(end.reached_ms());
        }
        Ok(RestorePlan {
            archive,
            manifest,
            origin,
            archive_id: job.archive_id,
            end,
            stop,
        })
    }

    /// Returns the last entry of a shard's log that the backup needs; 0 if the shard was split off
    /// later.
    fn backup_end(&self, shard_id: u32) -> u64 {
        self.manifest
            .shards
            .iter()
            .map(end_of)
            .find(|end| end.shard_id == shard_id)
            .map_or(0, |end| end.index)
    }

    /// Returns the place in a shard's log up to which the backup cannot leave anything out. A shard
    /// that was split off later has none.
    pub(super) fn backed_up(&self, shard_id: u32) -> Option<LogCursor> {
        self.manifest
            .shards
            .iter()
            .map(included_by)
            .find(|included| included.shard_id == shard_id)
    }

    /// Returns the time up to which every shard's changes are restored, wherever the transactions
    /// make the cut lie.
    pub(super) fn settled_ms(&self) -> u64 {
        self.origin.at_ms.saturating_sub(LEEWAY_MS)
    }

    /// Selects those commands of one shard that are before the wanted moment, and not after
    /// `latest_ms`.
    pub(super) fn wanted_commands(&self, shard_id: u32, latest_ms: u64) -> WantedCommands {
        WantedCommands {
            stop: self.stop,
            latest_ms,
            backup_ms: self.manifest.at_ms,
            backup_end_index: self.backup_end(shard_id),
            backed_up: self.backed_up(shard_id),
        }
    }

    /// Whether a command must be left out even if a transaction needs it.
    pub(super) fn forbids(&self, address: ChangeAddress) -> bool {
        match self.stop {
            Stop::AtBackup => address.index > self.backup_end(address.shard_id),
            Stop::At(Moment {
                before: Some(before),
                ..
            }) => {
                before.shard_id == address.shard_id
                    && (before.index, before.number) <= (address.index, address.number)
            }
            Stop::At(_) | Stop::AtArchiveEnd => false,
        }
    }

    /// Returns the next entries after a cursor; `None` if the log ends there, and has all that the
    /// wanted moment needs.
    pub(super) async fn read(
        &self,
        log: &mut ArchivedLog,
        cursor: &LogCursor,
    ) -> Result<Option<LogSegment>, Failure> {
        if self.ends_at(cursor) {
            return Ok(None);
        }

        match log.read(cursor, 0).await {
            Ok(Some(segment)) => Ok(Some(segment)),
            Ok(None) if self.ends_before_gap(cursor) => Ok(None),
            Ok(None) => {
                self.check_nothing_missing(cursor)?;
                Ok(None)
            }
            Err(failure) if failure.reason != Reason::HistoryPurged => Err(failure),
            // The remaining error is HISTORY_PURGED: the archive has a gap at the cursor.
            Err(_) if self.ends_before_gap(cursor) => Ok(None),
            Err(purged) => Err(with_remedy(purged)),
        }
    }

    /// Whether a shard's log need not be read any further.
    fn ends_at(&self, cursor: &LogCursor) -> bool {
        matches!(self.stop, Stop::AtBackup) && cursor.index >= self.backup_end(cursor.shard_id)
    }

    /// Whether the cursor is at a gap that began after the wanted moment.
    fn ends_before_gap(&self, cursor: &LogCursor) -> bool {
        let Stop::At(moment) = self.stop else {
            return false;
        };
        self.end
            .before_gap(cursor.shard_id, cursor.index)
            .is_some_and(|before| moment.at_ms <= before.until_ms)
    }

    /// Checks that nothing is missing if a shard's segments end at this cursor.
    fn check_nothing_missing(&self, cursor: &LogCursor) -> Result<(), Failure> {
        let shard_id = cursor.shard_id;
        if let Some(before) = self.end.before_gap(shard_id, cursor.index) {
            let url = self.archive.url();
            let time = time_with_ms(before.until_ms);
            return Err(Failure::new(
                Reason::HistoryPurged,
                format!(
                    "the archive at {url} has a gap after {time}. Choose an earlier time, or a \
                     backup by its number"
                ),
            ));
        }

        let end = self.end.shards.get(&shard_id).copied().unwrap_or_default();
        if cursor.index < end.index.max(self.backup_end(shard_id)) {
            let text = format!(
                "{} lacks the file with entry {} of shard {shard_id}, so later changes cannot be \
                 restored; run `cirrus backup verify`, and choose an earlier time or another \
                 backup",
                self.archive.url(),
                cursor.index + 1
            );
            return Err(Failure::new(Reason::ArchiveDamaged, text));
        }

        let reached_ms = end.until_ms.max(cursor.clock_ms).max(self.manifest.at_ms);
        self.stop.check_reached(&self.archive, reached_ms)
    }
}

/// Opens the archive of a stored restore. Checks that this node sees the same one as the node that
/// has begun the restore, since its files would otherwise seem to be lost.
pub(super) async fn open_archive_of(
    stores: &Stores,
    job: &StoredRestore,
) -> Result<Archive, Failure> {
    let archive = stores.open(job.url()).await?.with_retries();
    let marker = archive.marker().await?;
    if marker.is_some_and(|marker| marker.archive_id == job.archive_id) {
        return Ok(archive);
    }

    let text = format!(
        "this node does not see the backups at {}. All nodes must share the directory: check its \
         mount",
        archive.url()
    );
    Err(Failure::new(Reason::ArchiveUnavailable, text))
}

/// Returns the backup with a number, or for [`ANY_BACKUP`], the newest one up to `latest_ms`. Fails
/// if the backup is later than that.
async fn choose_backup(
    archive: &Archive,
    number: u64,
    latest_ms: u64,
) -> Result<Manifest, Failure> {
    let manifest = if number == ANY_BACKUP {
        archive.manifest_until(latest_ms).await?
    } else {
        archive.manifest(number).await?
    };
    if manifest.at_ms > latest_ms {
        let problem = format!(
            "backup {number} dates from {}, which is after the requested time; choose an earlier \
             backup or a later time",
            time_with_ms(manifest.at_ms)
        );
        return Err(Failure::invalid_field("backup_number", problem));
    }
    Ok(manifest)
}

/// Tells the operator what to do about entries that the archive lacks.
fn with_remedy(purged: Failure) -> Failure {
    let message = format!(
        "{}. Choose an earlier time, or a backup by its number",
        purged.message
    );
    Failure { message, ..purged }
}

fn not_reached(archive: &Archive, until_ms: u64) -> Failure {
    let text = format!(
        "{} is only complete up to {}. Choose an earlier time, or omit the time to restore the \
         latest archived state",
        archive.url(),
        time_with_ms(until_ms)
    );
    Failure::new(Reason::HistoryPurged, text)
}

/// Searches the archived log for a request, from the newest backup to the oldest. For a transaction
/// across shards, finds its commit.
async fn moment_before(archive: &Archive, id: &RequestId) -> Result<Moment, Failure> {
    cirrus_kv::sessions::check_request_id(id)?;

    let (mut manifests, _damaged) = archive.manifests().await?;
    // The logs after these places have been searched already.
    let mut searched_from: Vec<LogCursor> = Vec::new();
    while let Some(manifest) = manifests.pop() {
        let starts: Vec<LogCursor> = manifest.shards.iter().map(included_by).collect();
        if let Some(moment) = search_between(archive, id, &starts, &searched_from).await? {
            return Ok(moment);
        }
        searched_from = starts;
    }

    let text = format!(
        "cannot restore to before this request: {} has no change by this request after its oldest \
         backup; check the request's id with `cirrus history`, or restore to a time with --at",
        archive.url()
    );
    Err(Failure::new(Reason::HistoryPurged, text))
}

/// Searches the logs from `starts` to `ends`, through splits, and returns the moment just before a
/// request. A log without an end is searched as far as it goes.
async fn search_between(
    archive: &Archive,
    id: &RequestId,
    starts: &[LogCursor],
    ends: &[LogCursor],
) -> Result<Option<Moment>, Failure> {
    let mut pending = starts.to_vec();
    let mut log = ArchivedLog::new(archive.clone());
    while let Some(mut cursor) = pending.pop() {
        let end = ends.iter().find(|end| end.shard_id == cursor.shard_id);
        let last_index = end.map_or(u64::MAX, |end| end.index);
        while cursor.index < last_index {
            let segment = match log.read(&cursor, 0).await {
                Ok(Some(segment)) => segment,
                Ok(None) => break,
                // Despite this gap, another log may have the request.
                Err(failure) if failure.reason == Reason::HistoryPurged => break,
                Err(failure) => return Err(failure),
            };
            for entry in &segment.entries {
                let mut commands = entry.commands(cursor.shard_id);
                if let Some(command) = commands.find(|command| is_request(command, id)) {
                    return Ok(Some(Moment::just_before(command.address, command.at_ms)));
                }
                if let Some(child) = cursor.pass(entry) {
                    pending.push(child);
                }
            }
            cursor.finish(&segment);
        }
    }
    Ok(None)
}

/// Whether a command is the request with this id. The unlocks of a transaction have its id, too,
/// but come after its commit.
fn is_request(command: &LoggedCommand<'_>, id: &RequestId) -> bool {
    let record = command.record;
    let has_id = record.sequence == id.sequence && record.client_id == id.client_id;
    has_id && !command.is_unlock()
}
