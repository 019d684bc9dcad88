//! Finds what keeps a request from running now: a tenant's debt, or a quota that is used up.

use cirrus_proto::v1::Quota;
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

use super::ledger::Tenant;
use super::partitions::Ledgers;
use super::{CALLERS, CPU, Claim, Ids, Obstacle, REQUESTS, TenantKey, USERS, tenants};
use crate::token_bucket::TokenBucket;

/// Returns the longest debt that a request must wait for, if there is one.
pub(super) fn longest_debt(ledgers: &Ledgers<'_>, ids: Ids, now: Instant) -> Option<Obstacle> {
    tenants(ids)
        .map(|tenant| debt_of(ledgers, tenant, ids[USERS], now))
        .filter(|debt| !debt.pause.is_zero())
        .max_by_key(|debt| debt.pause)
}

/// Returns where and how long a request for `user` waits for the debt of one of its tenants. The
/// pause is zero if it need not wait.
#[inline]
fn debt_of(ledgers: &Ledgers<'_>, tenant: TenantKey, user: Option<u64>, now: Instant) -> Obstacle {
    if tenant.ledger == CALLERS
        && let Some(user) = user
    {
        let debt = ledgers[CALLERS].debt_for(tenant.id, user, now);
        // In the account's queue, a debtor would hold up the other users.
        let waits_at = if debt.is_debtor {
            TenantKey::of_user(user)
        } else {
            tenant
        };
        return Obstacle {
            tenant: waits_at,
            pause: debt.wait,
        };
    }

    let pause = ledgers[tenant.ledger].debt(tenant.id, now);
    Obstacle { tenant, pause }
}

/// Returns how many requests wait in a tenant's queue. A token for one user does not queue behind
/// the strangers in its account.
#[inline]
pub(super) fn waiting_before(ledgers: &Ledgers<'_>, claim: Claim<'_>, tenant: TenantKey) -> usize {
    if tenant.ledger == CALLERS && claim.is_confined() {
        return 0;
    }
    ledgers[tenant.ledger]
        .tenants
        .get(&tenant.id)
        .map_or(0, |tenant| tenant.waiting)
}

/// Counts a request towards its user's quota, or refuses it if the user has used up its requests or
/// its processor time.
pub(super) fn take_from_quota(
    tenant: &mut Tenant,
    user: &[u8],
    quota: &Quota,
    now: Instant,
) -> Result<(), Failure> {
    let cpu_limit = QuotaLimit {
        name: "cpu_percent",
        value: quota.cpu_percent,
        tokens_per_unit: 0.01,
    };
    QuotaLimit::of_requests(quota).check(tenant, REQUESTS, user, now)?;
    cpu_limit.check(tenant, CPU, user, now)?;

    // Processor time is taken later, once it is known.
    tenant.use_allowance(REQUESTS, 1.0, now);
    Ok(())
}

/// One of the rates that a user's quota limits.
pub(super) struct QuotaLimit {
    name: &'static str,
    /// 0: no limit.
    value: u32,
    /// Converts `value` to what the bucket gains per second: requests, or seconds of processor
    /// time.
    tokens_per_unit: f64,
}

impl QuotaLimit {
    pub(super) fn of_requests(quota: &Quota) -> QuotaLimit {
        QuotaLimit {
            name: "requests_per_second",
            value: quota.requests_per_second,
            tokens_per_unit: 1.0,
        }
    }

    /// Makes a user's allowance of this kind agree with the limit, and fails if it is used up. A
    /// new or changed limit begins with a full bucket.
    pub(super) fn check(
        &self,
        tenant: &mut Tenant,
        kind: usize,
        user: &[u8],
        now: Instant,
    ) -> Result<(), Failure> {
        let allowance = &mut tenant.allowances[kind];
        if self.value == 0 {
            *allowance = None;
            return Ok(());
        }

        let per_second = f64::from(self.value) * self.tokens_per_unit;
        allowance.take_if(|bucket| bucket.per_second != per_second);
        let bucket = allowance.get_or_insert_with(|| TokenBucket::new(per_second, now));

        let wait = bucket.wait(now);
        if wait.is_zero() {
            return Ok(());
        }
        tenant.sums.refused += 1.0;
        Err(self.refusal(user).retry_after(wait))
    }

    fn refusal(&self, user: &[u8]) -> Failure {
        let text = format!(
            "user {} has used up its quota of {} {}; slow down, or ask an administrator to raise \
             the quota",
            user.escape_ascii(),
            self.value,
            self.name
        );
        Failure::new(Reason::QuotaExceeded, text)
            .with("quota", self.name)
            .with("limit", self.value)
    }
}
