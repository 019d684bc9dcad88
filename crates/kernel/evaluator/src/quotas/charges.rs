//! Charges a request's time and bytes to its tenants, after it has run.

use std::time::Duration;

use cirrus_platform::threads::CpuTimer;
use cirrus_storage::DiskWaitTimer;
use tokio::time::Instant;

use super::ledger::{Bill, UserLoad};
use super::{CALLERS, Claim, Shares, TenantKey, USERS, tenants};

/// About the processor time that all replicas together need for a written byte, and that a byte of
/// an answer needs, in nanoseconds.
const WRITTEN_BYTE_NS: u64 = 6;
const READ_BYTE_NS: u64 = 3;
/// Smaller requests and answers cost nothing.
const CHARGED_FROM_BYTES: usize = 32 * 1024;

/// What a tenant is charged for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CostKind {
    /// Processor time, which also counts towards a user's quota.
    Cpu,
    /// The estimated time that bytes take.
    Bytes,
    /// The time for which a shard or a reader's thread has waited for the disk.
    DiskWait,
}

impl Shares {
    /// Runs users' code on this thread, and charges its processor time. Its waits for a slow disk
    /// count towards the fair share, but not towards the quota.
    pub fn measure<T>(&self, claim: Claim<'_>, work: impl FnOnce() -> T) -> T {
        let (outcome, _cpu) = self.measure_and_report(claim, work);
        outcome
    }

    /// Like [`Self::measure`], and also returns the processor time.
    #[inline]
    pub(crate) fn measure_and_report<T>(
        &self,
        claim: Claim<'_>,
        work: impl FnOnce() -> T,
    ) -> (T, Duration) {
        let began = Instant::now();
        let cpu_timer = CpuTimer::start();
        let disk_timer = DiskWaitTimer::start();
        let outcome = work();

        let cpu = cpu_timer.used();
        self.charge(claim, cpu, CostKind::Cpu, began);

        let disk_wait = disk_timer.waited();
        if !disk_wait.is_zero() {
            self.charge(claim, disk_wait, CostKind::DiskWait, began);
        }
        (outcome, cpu)
    }

    /// Charges processor time that could not be measured on this thread.
    pub fn charge_time(&self, claim: Claim<'_>, time: Duration) {
        self.charge(claim, time, CostKind::Cpu, Instant::now());
    }

    /// Charges a request's bytes: those that it writes if `is_written`, and otherwise those that it
    /// reads or answers.
    pub fn charge_bytes(&self, claim: Claim<'_>, bytes: usize, is_written: bool) {
        if bytes < CHARGED_FROM_BYTES {
            return;
        }

        let byte_ns = if is_written {
            WRITTEN_BYTE_NS
        } else {
            READ_BYTE_NS
        };
        let cost = Duration::from_nanos(bytes as u64 * byte_ns);
        self.charge(claim, cost, CostKind::Bytes, Instant::now());
    }

    /// Charges the cost of work that has run since `began` to the request's user and caller.
    pub(super) fn charge(&self, claim: Claim<'_>, cost: Duration, kind: CostKind, began: Instant) {
        let ids = self.ids(claim);
        let now = Instant::now();

        // The user comes first, since the account needs to know its load.
        let mut user = None;
        for key in tenants(ids).rev() {
            let mut ledger = self.ledgers.lock_one(key);
            let bill = ledger.charge(key.id, claim.user, cost, began, now);
            if kind == CostKind::Cpu {
                ledger.tenant(key.id, claim.user, now).use_cpu(cost, now);
            }
            if key.ledger == USERS && ids[CALLERS].is_some() {
                user = Some(UserLoad {
                    id: key.id,
                    load_s: ledger.load_s(key.id),
                });
            }
            drop(ledger);

            if let Some(bill) = bill {
                self.settle(claim, key, &bill, user, now);
            }
        }
    }

    /// Turns a tenant's bill into debt. `user` has caused it, if the tenant is an account.
    fn settle(
        &self,
        claim: Claim<'_>,
        key: TenantKey,
        bill: &Bill,
        user: Option<UserLoad>,
        now: Instant,
    ) {
        let debt = self.ledgers.debt_from(bill, key.ledger);

        let mut ledger = self.ledgers.lock_one(key);
        ledger.add_debt(key.id, claim.user, debt, now);
        if key.ledger == CALLERS && !debt.is_zero() {
            ledger.attribute(key.id, debt, user, now);
        }
    }
}
