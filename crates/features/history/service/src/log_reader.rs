//! Reads a shard's log from its replicas, or from the archive once they have purged it.

use std::ops::ControlFlow;
use std::sync::Arc;

use cirrus_archive::{ArchivedLog, included_by};
use cirrus_proto::Failure;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::history_request::Kind;
use cirrus_proto::internal::v1::{Blank, LogCursor, LogSegment, LoggedProposal, Manifest};
use cirrus_proto::v1::SlotRange;
use cirrus_routing::RequestPath;

use crate::backup::archiver::Archivers;

/// One reader's way through the logs.
pub(crate) struct LogReader {
    path: RequestPath,
    archivers: Arc<Archivers>,
    /// Set once the replicas have lacked an entry.
    archived: Option<OpenArchive>,
}

struct OpenArchive {
    archive_id: u64,
    log: ArchivedLog,
}

/// The places in the logs after which all changes from some time on come.
pub(crate) struct LogStart {
    pub(crate) cursors: Vec<LogCursor>,
    /// If the history begins after that time, the time from which it is complete. Otherwise 0.
    pub(crate) begins_at_ms: u64,
}

/// Returns the places in the logs after which all changes come that are later than a backup. Their
/// clocks show at least the backup's time.
pub(crate) fn cursors_after(manifest: &Manifest) -> Vec<LogCursor> {
    let mut cursors = Vec::new();
    for shard in &manifest.shards {
        let mut cursor = included_by(shard);
        cursor.clock_ms = cursor.clock_ms.max(manifest.at_ms);
        cursors.push(cursor);
    }
    cursors
}

impl LogReader {
    pub(crate) fn new(path: &RequestPath, archivers: &Arc<Archivers>) -> Self {
        LogReader {
            path: path.clone(),
            archivers: archivers.clone(),
            archived: None,
        }
    }

    /// Returns a start before all changes of the wanted slots from a time on, as far as the history
    /// reaches.
    pub(crate) async fn start_at(
        &self,
        since_ms: u64,
        is_wanted: impl Fn(SlotRange) -> bool + Copy,
    ) -> Result<LogStart, Failure> {
        let manifest = self.backup_near(since_ms).await?;
        let cursors = match &manifest {
            Some(manifest) => {
                let mut cursors = cursors_after(manifest);
                cursors.retain(|cursor| cursor.slots.is_some_and(is_wanted));
                cursors
            }
            None => self.path.reader.log_ends(is_wanted).await?,
        };
        let mut start = LogStart {
            cursors,
            begins_at_ms: 0,
        };
        if manifest.is_some_and(|manifest| manifest.at_ms < since_ms) {
            return Ok(start);
        }

        // No backup is early enough, but the replicas' logs may reach further back.
        let mut complete_from_ms = 0;
        for cursor in &mut start.cursors {
            let log_start = self.log_start(cursor).await?;
            if log_start.index <= cursor.index {
                *cursor = log_start;
            }
            complete_from_ms = cursor.clock_ms.max(complete_from_ms);
        }
        if complete_from_ms > since_ms {
            start.begins_at_ms = complete_from_ms;
        }
        Ok(start)
    }

    /// Returns the newest backup before a time, or else the oldest one; `None` if there is none.
    async fn backup_near(&self, at_ms: u64) -> Result<Option<Manifest>, Failure> {
        let Some(archive) = self.archivers.current_archive().await? else {
            return Ok(None);
        };
        archive.nearest_manifest(at_ms.saturating_sub(1)).await
    }

    /// Returns the place at which a replica's log of a cursor's shard begins, with the cursor's
    /// slots.
    pub(crate) async fn log_start(&self, cursor: &LogCursor) -> Result<LogCursor, Failure> {
        let answer = self
            .path
            .reader
            .ask_replicas(cursor.shard_id, Kind::LogStart(Blank {}))
            .await?;
        Ok(LogCursor {
            slots: cursor.slots,
            ..answer.position.unwrap_or_default()
        })
    }

    /// Returns the next entries after a cursor; none if there are none yet. May leave out changes
    /// before `since_ms`.
    pub(crate) async fn read(
        &mut self,
        cursor: &LogCursor,
        since_ms: u64,
    ) -> Result<LogSegment, Failure> {
        let purged = match self.path.reader.read_replicas(cursor).await {
            Err(failure) if failure.is_only_purged() => failure,
            other => return other,
        };
        let Some(target) = self.path.cluster.backups().archive().cloned() else {
            return Err(Failure {
                message: format!(
                    "{}, and the cluster has no archive; to keep older changes in future, start \
                     continuous backups with `cirrus backup create URL`",
                    purged.message
                ),
                ..purged
            });
        };

        // The cluster may have begun another archive since the last read.
        let reusable = self
            .archived
            .take_if(|archived| archived.archive_id == target.archive_id);
        let opened = match reusable {
            Some(archived) => archived,
            None => {
                let archive = self.archivers.archiver(&target).checked().await?;
                OpenArchive {
                    archive_id: target.archive_id,
                    log: ArchivedLog::new(archive),
                }
            }
        };
        let archived = self.archived.insert(opened);
        archived.log.read(cursor, since_ms).await?.ok_or(purged)
    }

    /// Calls `visit` for each command after these cursors, through splits, up to all that are
    /// acknowledged. May leave out those before `since_ms`. Follows only the shards whose slots
    /// are wanted, and returns their new cursors.
    pub(crate) async fn visit(
        &mut self,
        cursors: Vec<LogCursor>,
        since_ms: u64,
        has_wanted_slot: impl Fn(SlotRange) -> bool,
        mut visit: impl FnMut(&LoggedCommand<'_>, &LogCursor) -> Result<(), Failure>,
    ) -> Result<Vec<LogCursor>, Failure> {
        let visit_entry = |entry: &LoggedProposal, cursor: &LogCursor| {
            for command in entry.commands(cursor.shard_id) {
                visit(&command, cursor)?;
            }
            Ok(ControlFlow::Continue(()))
        };
        self.walk(cursors, since_ms, has_wanted_slot, visit_entry)
            .await
    }

    /// Like [`Self::visit`], but for whole entries. If `visit` breaks, that shard's cursor stays
    /// before the entry.
    pub(crate) async fn walk(
        &mut self,
        mut cursors: Vec<LogCursor>,
        since_ms: u64,
        has_wanted_slot: impl Fn(SlotRange) -> bool,
        mut visit: impl FnMut(&LoggedProposal, &LogCursor) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<Vec<LogCursor>, Failure> {
        let is_wanted = |cursor: &LogCursor| cursor.slots.is_some_and(&has_wanted_slot);
        let mut reached = Vec::new();
        while let Some(mut cursor) = cursors.pop() {
            if !is_wanted(&cursor) {
                continue;
            }

            // A split may take the wanted slots away, so `is_wanted` is asked again and again.
            let last_index = self.path.reader.log_end_after(&cursor).await?;
            'shard: while cursor.index < last_index && is_wanted(&cursor) {
                let segment = self.read(&cursor, since_ms).await?;
                for entry in &segment.entries {
                    if visit(entry, &cursor)?.is_break() {
                        break 'shard;
                    }
                    if let Some(child) = cursor.pass(entry) {
                        cursors.push(child);
                    }
                }
                cursor.finish(&segment);

                let replica_is_behind = segment.last_index == segment.after_index;
                if replica_is_behind {
                    self.path
                        .reader
                        .await_log(&cursor, cursor.index + 1)
                        .await?;
                }
            }

            if is_wanted(&cursor) {
                reached.push(cursor);
            }
        }
        Ok(reached)
    }
}
