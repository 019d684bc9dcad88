//! What a node says to a shard's leader about one blocking command: its attempts, that its client
//! still waits, and that it has left.

use cirrus_proto::internal::v1::redis_waiter::Step;
use cirrus_proto::internal::v1::{RedisJob, RedisWaiter};
use cirrus_proto::v1::RedisResult;
use cirrus_redis_commands::Postponement;

use crate::lanes::PendingUnit;
use crate::socket::Closed;
use crate::tenant::Tenant;

pub(crate) struct Attempts<'t> {
    tenant: &'t Tenant,
    pub(crate) pending: PendingUnit,
    waiter: RedisWaiter,
    /// Whether the leader may be keeping a place for the client.
    has_place: bool,
    /// Set while the attempts are postponed.
    postponement: Option<Postponement>,
}

impl<'t> Attempts<'t> {
    pub(crate) fn new(tenant: &'t Tenant, pending: PendingUnit) -> Self {
        Attempts {
            tenant,
            pending,
            waiter: tenant.waiters.new_identity(),
            has_place: false,
            postponement: None,
        }
    }

    pub(crate) fn number(&self) -> u64 {
        self.waiter.number
    }

    /// Runs the command once. Returns `None` if it is postponed, since others have waited longer.
    pub(crate) async fn run(&mut self) -> Result<Option<RedisResult>, Closed> {
        let job = RedisJob {
            is_overdue: self
                .postponement
                .as_ref()
                .is_some_and(Postponement::is_overdue),
            ..self.job(Step::Attempt)
        };
        let units = std::slice::from_ref(&self.pending);
        let mut progress = self.tenant.lanes.try_run(units, job).await?;
        let Some(result) = progress.results.pop() else {
            self.postponement.get_or_insert_with(Postponement::begin);
            return Ok(None);
        };

        self.postponement = None;
        if let Some(wait) = &result.wait {
            self.waiter.ticket = wait.ticket;
            self.has_place = true;
        } else if !result.is_aborted {
            self.has_place = false;
        }
        Ok(Some(result))
    }

    /// Waits until an attempt is due although no key has changed: after a postponed one, or once
    /// the leader does not know the client. It takes nothing, and so may be cancelled.
    pub(crate) async fn due(&mut self) {
        if let Some(postponement) = &mut self.postponement {
            return postponement.pause().await;
        }

        loop {
            tokio::time::sleep_until(self.tenant.waiters.next_renewal()).await;
            let renewal = self
                .tenant
                .lanes
                .submit(&[self.pending.without_commands()], self.job(Step::Renew));

            // A failure must not end the client's wait. The next renewal makes up for it.
            if let Ok(Ok(results)) = renewal.await
                && results.iter().all(|result| result.wait.is_none())
            {
                return;
            }
        }
    }

    /// Gives up the client's place, if it still has one.
    pub(crate) fn withdraw(&self) {
        if self.has_place {
            self.tenant.lanes.withdraw(&self.pending, self.waiter);
        }
    }

    fn job(&self, step: Step) -> RedisJob {
        let waiter = RedisWaiter {
            step: step.into(),
            ..self.waiter
        };
        RedisJob {
            waiter: Some(waiter),
            ..RedisJob::default()
        }
    }
}
