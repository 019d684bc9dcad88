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
    /// With the archive's id.
    archived: Option<(u64, ArchivedLog)>,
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
        let archived = match self
            .archived
            .take_if(|(archive_id, _)| *archive_id == target.archive_id)
        {
            Some((_, archived)) => archived,
            None => ArchivedLog::new(self.archivers.archiver(&target).checked().await?),
        };
        let (_, archived) = self.archived.insert((target.archive_id, archived));
        archived.read(cursor, since_ms).await?.ok_or(purged)
    }

    /// Shows the commands after these cursors, through splits, up to all that are acknowledged. May
    /// leave out those before `since_ms`. Follows only the shards whose cursors are wanted.
    pub(crate) async fn visit(
        &mut self,
        mut cursors: Vec<LogCursor>,
        since_ms: u64,
        is_wanted: impl Fn(&LogCursor) -> bool,
        mut visit: impl FnMut(&LoggedCommand<'_>, &LogCursor) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        while let Some(mut cursor) = cursors.pop() {
            let last_index = if is_wanted(&cursor) {
                self.reader.log_end_after(&cursor).await?
            } else {
                continue;
            };
            while cursor.index < last_index && is_wanted(&cursor) {
                let segment = self.read(&cursor, since_ms).await?;
                for entry in &segment.entries {
                    entry
                        .commands(cursor.shard_id)
                        .try_for_each(|command| visit(&command, &cursor))?;
                    cursors.extend(cursor.pass(entry));
                }
                cursor.finish(&segment);
                if segment.last_index == segment.after_index {
                    self.reader.await_log(&cursor, cursor.index + 1).await?;
                }
            }
        }
        Ok(())
    }
}
