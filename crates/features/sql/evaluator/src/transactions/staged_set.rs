//! Replicates the pages of a change that is too large for one command.

use std::time::Duration;

use cirrus_evaluator::pause_after_part;
use cirrus_proto::Failure;
use cirrus_proto::feature_level::SQL_DELTAS;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{Command, Done, SqlChange, SqlCommit, SweepOutcome, reply};
use cirrus_sql::{PendingChange, StagedChange, StagedContents};
use prost::Message as _;
use tokio::time::Instant;

use super::target::Target;

const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Pages that are being staged. However their commit ends, they are deleted unless the database
/// uses them.
pub(super) struct StagedSet {
    pub(super) target: Target,
    /// Never 0, which stands for pages that were never staged.
    pub(super) page_set: u64,
}

impl StagedSet {
    /// Replicates a change's pages, with one command for each part. Returns the rest of the change,
    /// which only makes the database use the staged pages.
    pub(super) async fn stage(&self, change: PendingChange) -> Result<SqlChange, Failure> {
        let target = &self.target;
        let write_set_bytes = target.shard.limits().write_set_bytes;
        let level = target.context.node.catalog.current()?.feature_level()?;
        let contents = if level.has_reached(SQL_DELTAS) {
            change.cheapest_staging(write_set_bytes)
        } else {
            StagedContents::WholeDatabase
        };

        let prepare = move |_: &Target| StagedChange::new(change, contents);
        let mut change = target.blocking(prepare).await?;
        target.check_quota(change.growth_bytes())?;
        if change.needs_merge() {
            self.merge_earlier_delta().await?;
        }

        loop {
            let take_part = move |_: &Target| {
                let part = change.next_part(write_set_bytes)?;
                Ok((part, change))
            };
            let (part, remainder) = target.blocking(take_part).await?;
            change = remainder;
            let Some(part) = part else {
                return Ok(change.into_message(self.page_set));
            };

            let shares = &target.context.node.shares;
            shares.charge_bytes(target.claim(), part.encoded_len(), true);
            self.send_part(Step::Stage(part)).await?;
        }
    }

    /// Does what the sweep has not done yet, since a database has room for one delta.
    async fn merge_earlier_delta(&self) -> Result<(), Failure> {
        loop {
            let reply = self.send_part(Step::Merge(Done {})).await?;
            if !SweepOutcome::try_from(reply)?.more {
                return Ok(());
            }
        }
    }

    async fn send_part(&self, step: Step) -> Result<Option<reply::Kind>, Failure> {
        let began = Instant::now();
        let target = &self.target;
        let command = self.command(step);
        let executed = target.shard.execute(command, target.deadline).await?;

        pause_after_part(began).await;
        Ok(executed.reply.kind)
    }

    /// Builds the command for a step on this page set. It is the cluster's own command, since the
    /// pages count towards a quota only once the database uses them.
    fn command(&self, step: Step) -> Command {
        let commit = SqlCommit {
            page_set: self.page_set,
            ..self.target.step_message(step)
        };
        Command::own(Kind::SqlCommit(Box::new(commit)))
    }
}

impl Drop for StagedSet {
    fn drop(&mut self) {
        let shard = self.target.shard.clone();
        let command = self.command(Step::Discard(Done {}));

        // If this fails, the leader deletes the pages later, as abandoned ones.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                let deadline = Instant::now() + DISCARD_TIMEOUT;
                shard.execute(command, deadline).await
            });
        }
    }
}
