//! Lets a request wait for its turn, behind the earlier ones of its tenant.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::Policy;
use cirrus_proto::Failure;
use tokio::time::Instant;

use super::obstacles::waiting_before;
use super::partitions::Ledgers;
use super::{
    CALLERS, Claim, Ids, REFUSAL_MARGIN, Running, Shares, TenantKey, USERS, WAITING_MAX, Waiting,
    tenants,
};

/// How often the first waiting request checks for a free permit.
pub(super) const PERMIT_POLL: Duration = Duration::from_millis(1);

impl Shares {
    /// Returns the tenant in whose queue a request must wait for a permit, if it lacks one.
    #[inline]
    pub(super) fn queue_for_permit(
        &self,
        ledgers: &Ledgers<'_>,
        claim: Claim<'_>,
        ids: Ids,
    ) -> Option<TenantKey> {
        if let Some(account) = ids[CALLERS]
            && !ledgers[CALLERS].has_permit(account, None)
        {
            match ids[USERS] {
                // Another user may have taken all permits of the account. So a token for one user
                // may take a spare one, and otherwise waits in its own user's queue.
                Some(user) if claim.is_confined() => {
                    let gets_spare =
                        ledgers[USERS].is_idle(user) && ledgers[CALLERS].has_spare_permit(account);
                    if !gets_spare {
                        return Some(TenantKey::of_user(user));
                    }
                }
                _ => {
                    return Some(TenantKey {
                        ledger: CALLERS,
                        id: account,
                    });
                }
            }
        }

        if let Some(user) = ids[USERS]
            && !ledgers[USERS].has_permit(user, Some(self.user_permits))
        {
            return Some(TenantKey::of_user(user));
        }
        None
    }

    /// Waits for a request's turn.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED; SHARE_EXCEEDED if the turn does not come before the deadline.
    pub async fn enter(
        self: &Arc<Self>,
        claim: Claim<'_>,
        policy: &Policy,
        deadline: Instant,
    ) -> Result<Running, Failure> {
        let ids = self.ids(claim);
        let now = Instant::now();

        let tenant = {
            let mut ledgers = self.ledgers.lock(ids);
            let has_queue = |tenant: &TenantKey| waiting_before(&ledgers, claim, *tenant) > 0;
            // A request does not overtake those that wait, even if nothing else holds it back.
            let with_queue = tenants(ids).find(has_queue);
            if let Some(tenant) = with_queue {
                tenant
            } else if let Some(obstacle) = self.obstacle(&ledgers, claim, ids, now) {
                obstacle.tenant
            } else {
                return self.begin(&mut ledgers, claim, ids, policy, now);
            }
        };
        Box::pin(self.enter_in_turn(claim, tenant, policy, deadline)).await
    }

    /// Waits in a tenant's queue, and then in that of whichever tenant holds the request back,
    /// until it may begin.
    async fn enter_in_turn(
        self: &Arc<Self>,
        claim: Claim<'_>,
        mut tenant: TenantKey,
        policy: &Policy,
        deadline: Instant,
    ) -> Result<Running, Failure> {
        loop {
            let (queue, queue_length) = self.join_queue(claim, tenant);
            let _waiting = Waiting {
                shares: self,
                tenant,
            };

            // If the queue is too long, the request is refused unless it can go on at once.
            let give_up_at = if queue_length > WAITING_MAX {
                Instant::now()
            } else {
                deadline - REFUSAL_MARGIN
            };
            let in_turn = async {
                let _first = queue.lock().await;
                self.wait_at_head(claim, tenant, policy).await
            };
            let outcome = tokio::time::timeout_at(give_up_at, in_turn).await;

            match outcome {
                Ok(ControlFlow::Continue(next_tenant)) => tenant = next_tenant,
                Ok(ControlFlow::Break(entered)) => return entered,
                Err(_) => return Err(self.refuse(claim, tenant)),
            }
        }
    }

    /// Counts a request as waiting in a tenant's queue. The caller must create a [`Waiting`] to
    /// undo that. Returns the lock that orders the queue, and the queue's new length.
    pub(super) fn join_queue(
        &self,
        claim: Claim<'_>,
        key: TenantKey,
    ) -> (Arc<tokio::sync::Mutex<()>>, usize) {
        let mut ledger = self.ledgers.lock_one(key);
        let tenant = ledger.tenant(key.id, claim.user, Instant::now());
        tenant.waiting += 1;

        let queue = tenant.queue.get_or_insert_default().clone();
        (queue, tenant.waiting)
    }

    /// Waits at the head of a tenant's queue while that tenant holds the request back. Then either
    /// begins the request (`Break`), or returns the tenant whose queue comes next (`Continue`).
    async fn wait_at_head(
        self: &Arc<Self>,
        claim: Claim<'_>,
        tenant: TenantKey,
        policy: &Policy,
    ) -> ControlFlow<Result<Running, Failure>, TenantKey> {
        let ids = self.ids(claim);
        loop {
            let obstacle = {
                let mut ledgers = self.ledgers.lock(ids);
                let now = Instant::now();
                let Some(obstacle) = self.obstacle(&ledgers, claim, ids, now) else {
                    return ControlFlow::Break(self.begin(&mut ledgers, claim, ids, policy, now));
                };
                obstacle
            };

            // A user's debt must not hold up the caller's other users, nor a caller's debt the
            // user's other callers.
            if obstacle.tenant.ledger != tenant.ledger {
                return ControlFlow::Continue(obstacle.tenant);
            }
            tokio::time::sleep(obstacle.pause).await;
        }
    }
}
