//! Reads a shard's log from its replicas, or from the archive once they have purged it.

use cirrus_archive::ArchivedLog;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{LogCursor, LogSegment};

use crate::node::ClusterNode;

#[derive(Default)]
pub(super) struct LogReader {
    /// With the archive's id.
    archived: Option<(u64, ArchivedLog)>,
}

impl LogReader {
    /// Returns the next entries after a cursor; none if there are none yet. May leave out changes before `since_ms`.
    pub(super) async fn read(
        &mut self,
        node: &ClusterNode,
        cursor: &LogCursor,
        since_ms: u64,
    ) -> Result<LogSegment, Failure> {
        let purged = match node.read_replicas(cursor).await {
            Err(failure) if failure.is_only_purged() => failure,
            other => return other,
        };
        let Some(target) = node.backups().archive().cloned() else {
            return Err(Failure { message: format!("{}, and the cluster has no archive", purged.message), ..purged });
        };
        let archived = match self.archived.take_if(|(archive_id, _)| *archive_id == target.archive_id) {
            Some((_, archived)) => archived,
            None => ArchivedLog::new(node.archiver(&target).checked().await?),
        };
        let (_, archived) = self.archived.insert((target.archive_id, archived));
        archived.read(cursor, since_ms).await?.ok_or(purged)
    }
}
