//! Finds what keeps a request from running now: a tenant's debt, or a quota that is used up.

use cirrus_proto::v1::Quota;
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

use super::ledger::{Allowance, Tenant};
use super::partitions::Ledgers;
use super::{CALLERS, Claim, Ids, Obstacle, REQUESTS, TenantKey, USERS, tenants};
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
    let limits = [
        QuotaLimit::of_requests(quota),
        QuotaLimit {
            name: "cpu_percent",
            value: quota.cpu_percent,
            tokens_per_unit: 0.01,
        },
    ];
    for (allowance, limit) in tenant.allowances.iter_mut().zip(&limits) {
        limit.update_allowance(allowance, now);
        let Some(allowance) = allowance else {
            continue;
        };

        let wait = allowance.bucket.wait(now);
        if !wait.is_zero() {
            tenant.sums.refused += 1.0;
            return Err(limit.refusal(user).retry_after(wait));
        }
    }

    // Processor time is taken later, once it is known.
    if let Some(requests) = &mut tenant.allowances[REQUESTS] {
        requests.bucket.take(1.0, now);
    }
    Ok(())
}

/// One of the rates that a user's quota limits.
pub(super) struct QuotaLimit {
    pub(super) name: &'static str,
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

    /// Makes an allowance agree with this limit. A new or changed limit begins with a full bucket.
    pub(super) fn update_allowance(&self, allowance: &mut Option<Allowance>, now: Instant) {
        if self.value == 0 {
            *allowance = None;
            return;
        }

        let per_second = f64::from(self.value) * self.tokens_per_unit;
        let is_current = matches!(allowance, Some(known) if known.per_second == per_second);
        if !is_current {
            let bucket = TokenBucket::new(per_second, now);
            *allowance = Some(Allowance { per_second, bucket });
        }
    }

    pub(super) fn refusal(&self, user: &[u8]) -> Failure {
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
