//! Reads a shard's log from its replicas, or from the archive once they have purged it.

use std::sync::Arc;

use cirrus_archive::ArchivedLog;
use cirrus_proto::Failure;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{LogCursor, LogSegment};
use cirrus_routing::{ClusterView, ReplicaReader};

use crate::backup::archiver::Archivers;

/// One reader's way through the logs.
pub(crate) struct LogReader {
    cluster: Arc<ClusterView>,
    reader: Arc<ReplicaReader>,
    archivers: Arc<Archivers>,
    /// Set once the replicas have lacked an entry.
    archived: Option<OpenArchive>,
}

struct OpenArchive {
    archive_id: u64,
    log: ArchivedLog,
}

impl LogReader {
    pub(crate) fn new(
        cluster: &Arc<ClusterView>,
        reader: &Arc<ReplicaReader>,
        archivers: &Arc<Archivers>,
    ) -> Self {
        LogReader {
            cluster: cluster.clone(),
            reader: reader.clone(),
            archivers: archivers.clone(),
            archived: None,
        }
    }

    /// Returns the next entries after a cursor; none if there are none yet. May leave out changes
    /// before `since_ms`.
    pub(crate) async fn read(
        &mut self,
        cursor: &LogCursor,
        since_ms: u64,
    ) -> Result<LogSegment, Failure> {
        let purged = match self.reader.read_replicas(cursor).await {
            Err(failure) if failure.is_only_purged() => failure,
            other => return other,
        };
        let Some(target) = self.cluster.backups().archive().cloned() else {
            return Err(Failure {
                message: format!("{}, and the cluster has no archive", purged.message),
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
    /// acknowledged. May leave out those before `since_ms`. Follows only the shards whose cursors
    /// are wanted.
    pub(crate) async fn visit(
        &mut self,
        mut cursors: Vec<LogCursor>,
        since_ms: u64,
        is_wanted: impl Fn(&LogCursor) -> bool,
        mut visit: impl FnMut(&LoggedCommand<'_>, &LogCursor) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        while let Some(mut cursor) = cursors.pop() {
            if !is_wanted(&cursor) {
                continue;
            }

            // A split may take the wanted slots away, so `is_wanted` is asked again and again.
            let last_index = self.reader.log_end_after(&cursor).await?;
            while cursor.index < last_index && is_wanted(&cursor) {
                let segment = self.read(&cursor, since_ms).await?;
                for entry in &segment.entries {
                    for command in entry.commands(cursor.shard_id) {
                        visit(&command, &cursor)?;
                    }
                    if let Some(child) = cursor.pass(entry) {
                        cursors.push(child);
                    }
                }
                cursor.finish(&segment);

                let replica_is_behind = segment.last_index == segment.after_index;
                if replica_is_behind {
                    self.reader.await_log(&cursor, cursor.index + 1).await?;
                }
            }
        }
        Ok(())
    }
}
