//! On the catalog's leader: finishes the restores of users whose attempts have failed or stalled.
//!
//! The catalog only has a job's plan. The shards' logs say which of its users are restored already,
//! so a later attempt leaves those alone, with all that was written after their restore.
//!
//! A job's plan is stored only after the search, so interrupting a mistyped request is harmless.
//! The users' differences are never stored, since they contain users' values.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use cirrus_catalog::{Committed, user_restores};
use cirrus_control_plane::jobs::{JobWorker, NextStep};
use cirrus_kv::View;
use cirrus_platform::tasks::Cadence;
use cirrus_proto::Failure;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{LogCursor, StoredUserRestore, UserRestorePlan};
use cirrus_proto::v1::{Moment, SlotRange, UserToRestore};
use futures::FutureExt as _;

use super::UserRestore;
use super::attempt::Attempt;
use super::claim::{Claim, HEARTBEAT_INTERVAL, TakenOver};
use super::cordons::Cordons;
use super::partner_search::is_published_restore;
use super::partners::Treatment;

/// An attempt that has sent no heartbeat for this long is replaced.
const SILENCE_MAX: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);

impl JobWorker for UserRestore {
    type Job = StoredUserRestore;

    const NAME: &str = "finishing restores of users";
    const CADENCE: Cadence = Cadence::every_ms(1000);
    const WARNS_OF_RETRIES: bool = true;
    /// Each may take hundreds of megabytes.
    const JOBS_AT_ONCE_MAX: usize = 1;

    fn read(catalog: &dyn View) -> Result<Vec<StoredUserRestore>, Failure> {
        let mut jobs = user_restores::all(&Committed(catalog))?;
        jobs.retain(StoredUserRestore::is_running);
        Ok(jobs)
    }

    fn patience(job: &StoredUserRestore) -> Duration {
        if job.has_given_up {
            Duration::ZERO
        } else {
            SILENCE_MAX
        }
    }

    async fn step(&self, job: &StoredUserRestore) -> Result<NextStep, Failure> {
        self.take_over(job).boxed().await?;
        Ok(NextStep::Later)
    }
}

impl UserRestore {
    /// Makes the next attempt of a job, unless the job has moved on meanwhile.
    async fn take_over(&self, stalled: &StoredUserRestore) -> Result<(), Failure> {
        let first_ring = self.past.keys.ring()?;
        let Some(TakenOver { claim, stored }) =
            Claim::take_over(&self.path.router, stalled).await?
        else {
            return Ok(());
        };

        let restore_id = stalled.restore_id();
        let attempt = Attempt {
            service: self,
            responses: None,
            dry_run: false,
            may_replace: stored.plan.replace,
            treatment: Treatment::of(stored.plan.with_partners),
            stops_at_partners: false,
            restore_id,
            cordons: Some(Cordons::new(&self.path.router, restore_id)),
            claim: Some(claim),
            first_ring,
            damages: BTreeMap::new(),
        };
        attempt.supervise(attempt.resume(&stored).boxed()).await
    }

    /// Returns the moment to which a restore has last taken each user in the shards of a plan.
    pub(super) async fn restored_to(
        &self,
        restore_id: u64,
        plan: &UserRestorePlan,
    ) -> Result<BTreeMap<Bytes, Option<Moment>>, Failure> {
        let targets = plan.users.iter().map(UserToRestore::target);
        let slots: BTreeSet<u32> = targets.map(|user| SlotRange::of_user(user).first).collect();
        let has_user = |range: SlotRange| slots.range(range.first..=range.last).next().is_some();

        let mut restored_to = BTreeMap::new();
        let add = |command: &LoggedCommand<'_>, _: &LogCursor| {
            let record = command.record;
            if is_published_restore(record) && record.transaction_id == restore_id {
                let user = Bytes::copy_from_slice(&record.routing_key);
                restored_to.insert(user, record.restored_to);
            }
            Ok(())
        };
        let start = self.start_before_restore(restore_id).await?;
        let mut log = self.past.log_reader();
        log.visit(start.cursors, 0, has_user, add).await?;
        Ok(restored_to)
    }
}
