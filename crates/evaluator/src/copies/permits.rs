//! Bounds the number of private copies and their memory: on the node, for each account, and for each user.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};
use parking_lot::Mutex;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Tenant {
    User(Bytes),
    Account(u64),
    Node,
}

pub(super) struct Permits {
    limits: SqlLimits,
    /// The number of copies, and their bytes.
    used: Mutex<BTreeMap<Tenant, (usize, usize)>>,
}

/// Counts one copy until it is dropped.
pub(super) struct Permit {
    permits: Arc<Permits>,
    tenants: Vec<Tenant>,
    used: (usize, usize),
}

impl Permits {
    pub(super) fn new(limits: SqlLimits) -> Arc<Self> {
        Arc::new(Permits { limits, used: Mutex::default() })
    }

    /// Fails with TOO_MANY_REQUESTS.
    pub(super) fn acquire(self: &Arc<Self>, user: &[u8], account: Option<u64>) -> Result<Permit, Failure> {
        let tenants =
            [Some(Tenant::User(Bytes::copy_from_slice(user))), account.map(Tenant::Account), Some(Tenant::Node)];
        let mut permit =
            Permit { permits: self.clone(), tenants: tenants.into_iter().flatten().collect(), used: (0, 0) };
        permit.resize(1).map(|()| permit)
    }

    fn check(&self, tenant: &Tenant, (count, bytes): (usize, usize)) -> Result<(), Failure> {
        let SqlLimits { transactions, transaction_bytes, database_bytes, .. } = self.limits;
        let user_bytes =
            (transaction_bytes / 4).max(database_bytes + self.limits.scaled_to(database_bytes).memory_bytes);
        // The others keep their room while one user has the largest change.
        let (who, count_max, bytes_max) = match tenant {
            Tenant::User(_) => ("user", transactions.div_ceil(16), user_bytes),
            Tenant::Account(_) => ("account", transactions - transactions / 4, user_bytes + transaction_bytes / 2),
            Tenant::Node => ("node", transactions, user_bytes + transaction_bytes / 4 * 3),
        };
        let bounds = [("SQL transactions", count, count_max), ("bytes in SQL transactions", bytes, bytes_max)];
        let Some((what, actual, limit)) = bounds.into_iter().find(|(_, actual, limit)| actual > limit) else {
            return Ok(());
        };
        let failure = Failure::new(
            Reason::TooManyRequests,
            format!("the {who} would have {actual} {what}, above the limit of {limit}"),
        );
        Err(failure.with("actual", actual).with("limit", limit).retry_after(Duration::from_millis(100)))
    }
}

impl Permit {
    /// Sets the copy's memory. Fails with TOO_MANY_REQUESTS if it grows beyond a bound.
    pub(super) fn resize(&mut self, bytes: usize) -> Result<(), Failure> {
        let mut used = self.permits.used.lock();
        let after = |before: (usize, usize)| (before.0 - self.used.0 + 1, before.1 - self.used.1 + bytes);
        self.tenants
            .iter()
            .try_for_each(|tenant| self.permits.check(tenant, after(used.get(tenant).copied().unwrap_or_default())))?;
        for tenant in &self.tenants {
            let sum = used.entry(tenant.clone()).or_default();
            *sum = after(*sum);
        }
        self.used = (1, bytes);
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.permits.used.lock();
        for tenant in self.tenants.drain(..) {
            let left = used.remove(&tenant).map(|(count, bytes)| (count - self.used.0, bytes - self.used.1));
            used.extend(left.filter(|(count, _)| *count > 0).map(|left| (tenant, left)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_takes_neither_all_transactions_nor_all_memory() -> Result<(), Failure> {
        let permits = Permits::new(SqlLimits { transactions: 32, ..SqlLimits::DEFAULT });
        let (mut first, mut second) = (permits.acquire(b"ada", Some(1))?, permits.acquire(b"ada", Some(1))?);
        assert!(permits.acquire(b"ada", Some(2)).is_err());
        first.resize(400 << 20)?;
        assert!(second.resize(400 << 20).is_err());
        permits.acquire(b"bob", Some(1))?.resize(400 << 20)?;
        drop((first, second));
        assert!(permits.used.lock().is_empty());
        Ok(())
    }
}
