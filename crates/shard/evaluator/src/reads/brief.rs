//! Answers the commands that only read from the leader's applied state, without a log entry.

use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::limits::Limits;
use cirrus_replication::{BriefView, Shard};
use tokio::time::Instant;

use super::command::{CommandRead, ReadRun, check_rights};
use super::query::Reader;
use crate::context::NodeContext;

impl Reader {
    /// Runs a command on the leader's state in memory. The executor must run it if it writes,
    /// fails, meets a lock, or needs time or the disk.
    pub(crate) async fn try_as_read(
        &self,
        context: &NodeContext,
        shard: &Shard,
        command: &Command,
        seed: Seed,
        limits: Limits,
        deadline: Instant,
    ) -> Result<ReadRun, Failure> {
        shard.read_barrier(deadline).await?;
        check_rights(&context.rights, shard, command, deadline).await?;

        let view = BriefView::without_scans(shard.state());
        let Some(head) = shard.head_in_memory() else {
            return Ok(ReadRun::NeedsExecutor);
        };
        let read = CommandRead {
            context,
            command,
            seed: Some(seed),
            limits: &limits,
            shard_id: shard.id(),
            clock: shard.clock(),
            view: &view,
            head,
            remote: None,
            remote_clock_ms: None,
        };
        let run = read.run_in_feature(&self.attachments);

        // Whatever the outcome is, it may rest on a read that was given up.
        if view.has_given_up() {
            return Ok(ReadRun::NeedsExecutor);
        }
        Ok(run)
    }
}
