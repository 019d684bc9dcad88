//! Chooses the backup with which a restore begins, and the place at which it stops in each shard's
//! log.

use cirrus_archive::{Archive, ArchivedLog, Stores, end_of, included_by};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{ArchiveEnd, LogCursor, LogSegment, Manifest};
use cirrus_proto::v1::restore_request::Until;
use cirrus_proto::v1::{ChangeAddress, Moment, Origin, RequestId, RestoreRequest};
use cirrus_proto::{Failure, Reason, time_with_ms};

/// How far a restore may move its cut from the wanted moment, in either direction, to keep
/// transactions whole. This is well above the distance between the clocks of two nodes.
pub(super) const LEEWAY_MS: u64 = 5000;

pub(super) struct RestorePlan {
    pub(super) archive: Archive,
    pub(super) manifest: Manifest,
    pub(super) origin: Origin,
    end: ArchiveEnd,
    stop: Stop,
}

#[derive(Clone, Copy)]
enum Stop {
    AtBackup,
    At(Moment),
    AtArchiveEnd,
}

impl RestorePlan {
    pub(super) async fn new(
        stores: &Stores,
        request: &RestoreRequest,
    ) -> Result<RestorePlan, Failure> {
        let archive = stores.open(&request.url).await?;
        let cluster_id = archive.required_marker().await?.cluster_id;
        let number = request.backup_number;
        let numbers = archive.backup_numbers().await?;
        if number != 0 && !numbers.contains(&number) {
            return Err(Failure::invalid_field(
                "backup_number",
                format!("{} has no backup {number}", archive.url()),
            ));
        }
        let stop = match &request.until {
            Some(Until::AtMs(at_ms)) => Stop::At(Moment::at(*at_ms)),
            Some(Until::BeforeRequest(id)) => Stop::At(moment_before(&archive, id).await?),
            None if number == 0 => Stop::AtArchiveEnd,
            None => Stop::AtBackup,
        };
        let latest_ms = if let Stop::At(moment) = stop {
            moment.at_ms
        } else {
            u64::MAX
        };
        let manifest = if number == 0 {
            archive.manifest_until(latest_ms).await?
        } else {
            archive.manifest(number).await?
        };
        if manifest.at_ms > latest_ms {
            let problem = format!(
                "backup {number} is of {}, which is after that moment",
                time_with_ms(manifest.at_ms)
            );
            return Err(Failure::invalid_field("backup_number", problem));
        }
        // A backup has all that its own moment needs. Those of earlier programs did not, and have
        // no `included`.
        let is_complete = manifest.shards.iter().all(|shard| shard.included.is_some());
        let stop = match stop {
            Stop::At(moment) if moment == Moment::at(manifest.at_ms) && is_complete => {
                Stop::AtBackup
            }
            other => other,
        };
        let end = if let Stop::AtBackup = stop {
            ArchiveEnd::default()
        } else {
            archive.required_end().await?
        };
        let until_ms = end.reached_ms().max(manifest.at_ms);
        if matches!(stop, Stop::At(Moment { at_ms, before: None }) if at_ms > until_ms) {
            return Err(not_reached(&archive, until_ms));
        }
        let origin = Origin {
            timer_count: 0,
            cluster_id,
            url: archive.url().to_owned(),
            backup_number: manifest.number,
            at_ms: until_ms.min(latest_ms),
            ..Origin::default()
        };
        Ok(RestorePlan {
            archive,
            manifest,
            origin,
            end,
            stop,
        })
    }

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

    /// Returns a test for the commands of one shard, with their times, that are before the wanted
    /// moment and not after `latest_ms`.
    pub(super) fn includes(
        &self,
        shard_id: u32,
        latest_ms: u64,
    ) -> impl Fn(ChangeAddress, u64) -> bool + use<> {
        let stop = self.stop;
        let backup_ms = self.manifest.at_ms;
        let backup_end = self.backup_end(shard_id);
        let backed_up = self.backed_up(shard_id);
        move |address, at_ms| match stop {
            _ if backed_up.is_some_and(|included| address.index <= included.index) => true,
            _ if at_ms > latest_ms => false,
            Stop::AtBackup => address.index <= backup_end && at_ms <= backup_ms,
            Stop::At(moment) => moment.includes_change(address, at_ms),
            Stop::AtArchiveEnd => true,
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
            Ok(None)
            | Err(Failure {
                reason: Reason::HistoryPurged,
                ..
            }) if self.ends_before_gap(cursor) => Ok(None),
            Ok(None) => self.check_last(cursor).map(|()| None),
            other => other.map_err(with_remedy),
        }
    }

    /// Whether a shard's log need not be read any further.
    fn ends_at(&self, cursor: &LogCursor) -> bool {
        matches!(self.stop, Stop::AtBackup) && cursor.index >= self.backup_end(cursor.shard_id)
    }

    /// Whether the cursor is at a gap that began after the wanted moment.
    fn ends_before_gap(&self, cursor: &LogCursor) -> bool {
        let before = self.end.before_gap(cursor.shard_id, cursor.index);
        matches!((self.stop, before), (Stop::At(moment), Some(before)) if moment.at_ms <= before.until_ms)
    }

    /// Checks that nothing is missing if a shard's segments end at this cursor.
    fn check_last(&self, cursor: &LogCursor) -> Result<(), Failure> {
        let shard_id = cursor.shard_id;
        let end = self
            .end
            .shards
            .get(&cursor.shard_id)
            .copied()
            .unwrap_or_default();
        if let Some(before) = self.end.before_gap(shard_id, cursor.index) {
            let url = self.archive.url();
            let time = time_with_ms(before.until_ms);
            return Err(Failure::new(
                Reason::HistoryPurged,
                format!(
                    "{url} has a gap after {time}. Choose an earlier time, or a backup by its \
                     number"
                ),
            ));
        }
        if cursor.index < end.index.max(self.backup_end(shard_id)) {
            let text = format!(
                "{} lacks the file with entry {} of shard {shard_id}",
                self.archive.url(),
                cursor.index + 1
            );
            return Err(Failure::new(Reason::ArchiveDamaged, text));
        }
        let until_ms = end.until_ms.max(cursor.clock_ms).max(self.manifest.at_ms);
        match self.stop {
            Stop::At(Moment {
                at_ms,
                before: None,
            }) if at_ms > until_ms => Err(not_reached(&self.archive, until_ms)),
            _ => Ok(()),
        }
    }
}

fn with_remedy(failure: Failure) -> Failure {
    let remedy = if failure.reason == Reason::HistoryPurged {
        ". Choose an earlier time, or a backup by its number"
    } else {
        ""
    };
    Failure {
        message: format!("{}{remedy}", failure.message),
        ..failure
    }
}

fn not_reached(archive: &Archive, until_ms: u64) -> Failure {
    let text = format!(
        "{} is only complete up to {}. Choose an earlier time, or none to restore everything that \
         is there",
        archive.url(),
        time_with_ms(until_ms)
    );
    Failure::new(Reason::HistoryPurged, text)
}

/// Searches the archived log for a request, from the newest backup to the oldest. For a transaction
/// across shards, finds its commit.
async fn moment_before(archive: &Archive, id: &RequestId) -> Result<Moment, Failure> {
    cirrus_kv::sessions::check_request_id(id)?;
    let mut searched: Vec<LogCursor> = Vec::new();
    for manifest in archive
        .manifests()
        .await?
        .0
        .into_iter()
        .rev()
        .collect::<Vec<_>>()
    {
        let starts: Vec<LogCursor> = manifest.shards.iter().map(included_by).collect();
        let mut cursors = starts.clone();
        let mut log = ArchivedLog::new(archive.clone());
        while let Some(mut cursor) = cursors.pop() {
            let last_index = searched
                .iter()
                .find(|start| start.shard_id == cursor.shard_id)
                .map_or(u64::MAX, |start| start.index);
            while cursor.index < last_index {
                let segment = match log.read(&cursor, 0).await {
                    Ok(Some(segment)) => segment,
                    Err(failure) if failure.reason != Reason::HistoryPurged => return Err(failure),
                    _ => break,
                };
                for entry in &segment.entries {
                    let is_it = |command: &LoggedCommand<'_>| {
                        !command.is_release()
                            && command.record.sequence == id.sequence
                            && command.record.client_id == id.client_id
                    };
                    if let Some(command) = entry.commands(cursor.shard_id).find(is_it) {
                        return Ok(Moment::just_before(command.address, command.at_ms));
                    }
                    cursors.extend(cursor.pass(entry));
                }
                cursor.finish(&segment);
            }
        }
        searched = starts;
    }
    let text = format!(
        "{} has no change by this request after its oldest backup",
        archive.url()
    );
    Err(Failure::new(Reason::HistoryPurged, text))
}
