//! What each tenant takes of a node, and how long it must wait. The code is pure: the time is a
//! parameter.
//!
//! Nobody knows in advance which request is slow, so its tenant pays afterwards. If it took the
//! time T while k lighter tenants were active, each of them is owed T, and the tenant waits for k ×
//! T. Without lighter tenants, or with quick requests, nobody ever waits.
//!
//! An account's heavy users wait for all of its debt. Its other users wait only for the part that
//! the heavy ones did not cause. So one user's debt is not another's, and spreading the load over
//! many users gains nothing.
//!
//! The tenants of one kind are spread over [`PARTITIONS`] ledgers, each with a lock of its own. The
//! ledgers only share the [`Totals`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use smallvec::SmallVec;
use tokio::time::Instant;

use super::CPU;
use crate::token_bucket::TokenBucket;

/// Quicker requests delay others less than an fsync does, and cost nothing.
const QUICK: Duration = Duration::from_micros(200);
/// A request pays for at most one other tenant for each such part of its cost, so the price rises
/// gradually with the delay that it causes.
const COST_PER_TENANT: Duration = Duration::from_micros(100);
const TENANTS_MAX: usize = 63;
/// Costs are collected up to this sum before the other tenants are counted.
const SETTLED_FROM: Duration = Duration::from_millis(2);
/// A tenant may owe this much without waiting, so that an occasional slow request costs nothing.
const CREDIT: Duration = Duration::from_secs(2);
const DEBT_MAX: Duration = Duration::from_secs(120);
/// A tenant is lighter if it has taken less than this part of another's load.
const LIGHTER: f64 = 0.25;
/// A user is a debtor of its account if it has caused this part of the account's load. More debtors
/// than this are not told apart.
const DEBTOR_PART: f64 = 0.125;
const DEBTORS_MAX: usize = 8;
/// If an account has no permit left, this many of its users may still run one request each.
const SPARE_PERMITS: usize = 8;
/// A tenant still counts as active this long after its last request.
const ACTIVE: Duration = Duration::from_millis(50);
/// While others are busy, a tenant may have this many requests running, divided by the number of
/// the others.
const RUNNING_SHARED: f64 = 64.0;
/// Nobody knows yet how slow a new caller's requests are. So it begins with one permit, and gets
/// another for this many recent requests.
const REQUESTS_PER_PLACE: f64 = 16.0;
/// About the number of requests over which the number of busy tenants is averaged.
const AVERAGED_REQUESTS: f64 = 64.0;
/// The time over which rates are averaged, in seconds.
const AVERAGED_S: f64 = 10.0;
/// The averages of a busy tenant are only updated this often, since that takes as long as the rest
/// of its accounting.
const DECAY_STEP: Duration = Duration::from_millis(1);
/// The number of ledgers for the tenants of one kind.
pub(super) const PARTITIONS: usize = 32;
/// Above this many tenants of one kind, idle ones that owe nothing are dropped at once. It is not
/// a limit for each ledger, since clients can choose names that fill one.
const KEPT_MAX: usize = 4096;
const IDLE_MAX: Duration = Duration::from_secs(30);

/// A sum in which older parts count less.
#[derive(Clone, Copy, Default)]
pub(super) struct Rates {
    pub(super) requests: f64,
    pub(super) refused: f64,
    pub(super) cpu_s: f64,
    /// Processor time, waits for the disk, and the time that bytes take.
    load_s: f64,
}

/// What a user must wait for its account's debt.
pub(super) struct UserDebt {
    pub(super) wait: Duration,
    /// Whether the user is one of those who have caused the debt.
    pub(super) is_debtor: bool,
}

/// A user's recent load.
#[derive(Clone, Copy)]
pub(super) struct UserLoad {
    pub(super) id: u64,
    pub(super) load_s: f64,
}

/// A caller or a user, and what it has taken of the node.
pub(super) struct Tenant {
    /// With many users, most requests create a tenant, so a usual name takes no allocation.
    pub(super) name: SmallVec<[u8; 40]>,
    running: usize,
    /// The requests that wait for their turn, and their order.
    pub(super) waiting: usize,
    pub(super) queue: Option<Arc<tokio::sync::Mutex<()>>>,
    /// By the kind of quota: what is left of it, or `None` if there is no such quota.
    pub(super) allowances: [Option<TokenBucket>; 3],
    /// As of `seen`.
    pub(super) sums: Rates,
    seen: Instant,
    /// The cost of slow requests that has not been turned into debt yet.
    unsettled: Duration,
    /// When the tenant will have paid its debt.
    paid_at: Option<Instant>,
    /// The users who have caused much of an account's debt, and when the rest of the debt will be
    /// paid.
    debtors: Vec<u64>,
    rest_paid_at: Option<Instant>,
    /// Number of running requests that have one of the [`SPARE_PERMITS`].
    pub(super) spare_taken: usize,
    /// Whether the debt has exceeded the credit since the tenant was last idle.
    is_heavy: bool,
}

impl Tenant {
    /// Returns the factor by which the sums have faded since they were last updated.
    fn decay(&self, now: Instant) -> f64 {
        (-now.saturating_duration_since(self.seen).as_secs_f64() / AVERAGED_S).exp()
    }

    fn scaled(&self, factor: f64) -> Rates {
        let Rates {
            requests,
            refused,
            cpu_s,
            load_s,
        } = self.sums;
        Rates {
            requests: requests * factor,
            refused: refused * factor,
            cpu_s: cpu_s * factor,
            load_s: load_s * factor,
        }
    }

    /// Returns the averages for one second.
    pub(super) fn rates(&self, now: Instant) -> Rates {
        self.scaled(self.decay(now) / AVERAGED_S)
    }

    /// Counts processor time, also towards the tenant's quota.
    pub(super) fn use_cpu(&mut self, time: Duration, now: Instant) {
        self.sums.cpu_s += time.as_secs_f64();
        self.use_allowance(CPU, time.as_secs_f64(), now);
    }

    /// Counts an amount towards one kind of quota, if the tenant has it.
    #[inline]
    pub(super) fn use_allowance(&mut self, kind: usize, amount: f64, now: Instant) {
        if let Some(allowance) = &mut self.allowances[kind] {
            allowance.take(amount, now);
        }
    }

    /// Returns how long the tenant must wait until its debt is within its credit.
    fn debt(&self, now: Instant) -> Duration {
        beyond_credit(self.paid_at, now)
    }

    /// Whether dropping the tenant would let it take more than its share or its quota.
    fn matters(&mut self, now: Instant) -> bool {
        let has_requests = self.running + self.waiting > 0;
        if has_requests || self.owes_at(now) {
            return true;
        }

        let mut allowances = self.allowances.iter_mut().flatten();
        allowances.any(|allowance| !allowance.is_full(now))
    }

    /// Whether the tenant has any debt at this time, even one within its credit.
    fn owes_at(&self, time: Instant) -> bool {
        self.paid_at.is_some_and(|paid_at| paid_at > time)
    }

    /// Makes a user a debtor of this account, if it has caused enough of the account's load and the
    /// list has room.
    fn consider_debtor(&mut self, user: UserLoad) {
        let is_heavy = user.load_s >= self.sums.load_s * DEBTOR_PART;
        let has_room = self.debtors.len() < DEBTORS_MAX;
        if is_heavy && has_room && !self.debtors.contains(&user.id) {
            self.debtors.push(user.id);
        }
    }
}

/// Returns when everything will be paid, if `debt` is added to a debt that is paid at `paid_at`.
fn add_debt(paid_at: Option<Instant>, debt: Duration, now: Instant) -> Instant {
    let start = paid_at.map_or(now, |paid_at| paid_at.max(now));
    (start + debt).min(now + DEBT_MAX)
}

/// Returns by how much a debt that is paid at `paid_at` exceeds the credit.
fn beyond_credit(paid_at: Option<Instant>, now: Instant) -> Duration {
    let Some(paid_at) = paid_at else {
        return Duration::ZERO;
    };
    let debt = paid_at.saturating_duration_since(now);
    debt.saturating_sub(CREDIT)
}

/// What all tenants of one kind have running. Threads change it without a common lock, so its
/// numbers need not be of the same moment, and the average may miss a request.
#[derive(Default)]
pub(super) struct Totals {
    /// The number of tenants, busy or not.
    known: AtomicUsize,
    running: AtomicUsize,
    /// The number of tenants with running requests.
    busy: AtomicUsize,
    /// Its average over the last requests, as the bits of an `f64`.
    crowd: AtomicU64,
}

impl Totals {
    fn crowd(&self) -> f64 {
        f64::from_bits(self.crowd.load(Ordering::Relaxed))
    }

    /// Moves the average towards the number of tenants that are busy now.
    fn sample_crowd(&self) {
        let busy = self.busy.load(Ordering::Relaxed) as f64;
        let before = self.crowd();
        let after = before + (busy - before) / AVERAGED_REQUESTS;
        self.crowd.store(after.to_bits(), Ordering::Relaxed);
    }
}

/// The cost that a tenant has collected, and must now pay to those whom it has delayed.
#[derive(Clone, Copy)]
pub(super) struct Bill {
    unsettled: Duration,
    /// A creditor has less load than this, in seconds.
    light_below_s: f64,
    /// When the tenant's last request began.
    began: Instant,
    creditors_max: usize,
}

impl Bill {
    /// Returns the debt, if the ledgers have this many [creditors](Ledger::count_creditors).
    pub(super) fn debt(&self, creditors: usize) -> Duration {
        self.unsettled * creditors.min(self.creditors_max) as u32
    }

    /// Whether further creditors would not change the debt.
    pub(super) fn has_enough(&self, creditors: usize) -> bool {
        creditors >= self.creditors_max
    }
}

/// Some of the tenants of one kind. It is aligned so that no two locks share a cache line.
#[derive(Default)]
#[repr(align(64))]
pub(super) struct Ledger {
    pub(super) tenants: HashMap<u64, Tenant>,
    totals: Arc<Totals>,
}

impl Ledger {
    /// Creates an empty ledger that counts towards these totals.
    pub(super) fn new(totals: Arc<Totals>) -> Ledger {
        Ledger {
            tenants: HashMap::new(),
            totals,
        }
    }

    /// Returns a tenant, marks it as active, and brings its sums up to date. Creates it if it is
    /// unknown. `name` is only used then.
    pub(super) fn tenant(&mut self, id: u64, name: &[u8], now: Instant) -> &mut Tenant {
        let entry = self.tenants.entry(id);
        if matches!(entry, Entry::Vacant(_)) {
            self.totals.known.fetch_add(1, Ordering::Relaxed);
        }
        let tenant = entry.or_insert_with(|| Tenant {
            name: SmallVec::from_slice(name),
            running: 0,
            waiting: 0,
            queue: None,
            allowances: [None, None, None],
            sums: Rates::default(),
            seen: now,
            unsettled: Duration::ZERO,
            paid_at: None,
            debtors: Vec::new(),
            rest_paid_at: None,
            spare_taken: 0,
            is_heavy: false,
        });

        if now > tenant.seen + DECAY_STEP {
            tenant.sums = tenant.scaled(tenant.decay(now));
            tenant.seen = now;
        }
        tenant
    }

    /// Returns how long a tenant must wait until it has paid for its slow requests.
    pub(super) fn debt(&self, id: u64, now: Instant) -> Duration {
        self.tenants
            .get(&id)
            .map_or(Duration::ZERO, |tenant| tenant.debt(now))
    }

    /// Returns what a user must wait for the debt of the account `id`. A debtor waits for all of
    /// it, and any other user only for the part that the debtors have not caused.
    pub(super) fn debt_for(&self, id: u64, user: u64, now: Instant) -> UserDebt {
        let Some(account) = self.tenants.get(&id) else {
            return UserDebt {
                wait: Duration::ZERO,
                is_debtor: false,
            };
        };

        let is_debtor = account.debtors.contains(&user);
        let wait = if is_debtor {
            account.debt(now)
        } else {
            beyond_credit(account.rest_paid_at, now)
        };
        UserDebt { wait, is_debtor }
    }

    /// Whether an account has a spare permit for a user who has nothing running.
    pub(super) fn has_spare_permit(&self, id: u64) -> bool {
        self.tenants
            .get(&id)
            .is_none_or(|account| account.spare_taken < SPARE_PERMITS)
    }

    /// Whether a tenant has no running request.
    pub(super) fn is_idle(&self, id: u64) -> bool {
        self.tenants
            .get(&id)
            .is_none_or(|tenant| tenant.running == 0)
    }

    /// Records which user has caused `debt`, which was just added to the debt of the account `id`.
    /// If that user is one of the account's heavy users (its debtors), the other users need not
    /// wait for this part. `user` is `None` if the request was not for one user.
    pub(super) fn attribute(
        &mut self,
        id: u64,
        debt: Duration,
        user: Option<UserLoad>,
        now: Instant,
    ) {
        let account = self.tenant(id, b"", now);
        if let Some(user) = user {
            account.consider_debtor(user);
            if account.debtors.contains(&user.id) {
                return;
            }
        }

        // No debtor has caused this part, so all users of the account wait for it.
        account.rest_paid_at = Some(add_debt(account.rest_paid_at, debt, now));
    }

    /// Returns a tenant's recent load, in seconds.
    pub(super) fn load_s(&self, id: u64) -> f64 {
        self.tenants
            .get(&id)
            .map_or(0.0, |tenant| tenant.sums.load_s)
    }

    /// Whether a tenant may start another request. While other tenants are busy, `permits` limits
    /// its running requests. With `None`, the limit is its fair share, which is about as many as
    /// the others have.
    pub(super) fn has_permit(&self, id: u64, permits: Option<usize>) -> bool {
        // Everybody may run one request.
        let tenant = match self.tenants.get(&id) {
            Some(tenant) if tenant.running > 0 => tenant,
            _ => return true,
        };

        // A tenant that has been alone most of the time keeps nobody waiting.
        let average_others = self.totals.crowd() - 1.0;
        if average_others < 0.5 {
            return true;
        }

        // A heavy tenant runs one request at a time until it has paid all its debt.
        if tenant.is_heavy && tenant.owes_at(tenant.seen) {
            return false;
        }

        let permits = permits.unwrap_or_else(|| self.fair_permits(tenant, average_others));
        tenant.running < permits
    }

    /// Returns how many requests a busy tenant may have running: its part of [`RUNNING_SHARED`], or
    /// twice what another busy tenant has if that is more. A new tenant must earn them first.
    fn fair_permits(&self, tenant: &Tenant, average_others: f64) -> usize {
        let equal_part = RUNNING_SHARED / average_others.max(1.0);

        // The totals include this tenant's own requests, since those change only under its lock.
        let busy_others = (self.totals.busy.load(Ordering::Relaxed) - 1).max(1);
        let others_running = self.totals.running.load(Ordering::Relaxed) - tenant.running;
        let running_per_other = others_running as f64 / busy_others as f64;

        let earned = 1.0 + tenant.sums.requests / REQUESTS_PER_PLACE;
        equal_part.max(2.0 * running_per_other).min(earned) as usize
    }

    /// Counts a request as running.
    pub(super) fn begin(&mut self, id: u64, name: &[u8], now: Instant) {
        let tenant = self.tenant(id, name, now);
        tenant.sums.requests += 1.0;
        tenant.running += 1;
        if tenant.running == 1 {
            self.totals.busy.fetch_add(1, Ordering::Relaxed);
        }

        self.totals.running.fetch_add(1, Ordering::Relaxed);
        self.totals.sample_crowd();
    }

    /// Counts a request as ended. If the ledgers are full, also drops the tenant, unless it has
    /// other requests, a debt or a partly used quota.
    pub(super) fn end(&mut self, id: u64, now: Instant) {
        let is_full = self.totals.known.load(Ordering::Relaxed) > KEPT_MAX;
        let tenant = self.tenant(id, b"", now);
        tenant.running -= 1;
        let is_idle = tenant.running == 0;
        let should_drop = is_full && !tenant.matters(now);

        self.totals.running.fetch_sub(1, Ordering::Relaxed);
        if is_idle {
            self.totals.busy.fetch_sub(1, Ordering::Relaxed);
        }
        if should_drop {
            self.tenants.remove(&id);
            self.totals.known.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Adds the cost of a request that has run since `began` to its tenant's load. Returns a bill
    /// once the tenant has collected enough, which the caller must turn into
    /// [debt](Self::add_debt).
    pub(super) fn charge(
        &mut self,
        id: u64,
        name: &[u8],
        cost: Duration,
        began: Instant,
        now: Instant,
    ) -> Option<Bill> {
        let tenant = self.tenant(id, name, now);
        tenant.sums.load_s += cost.as_secs_f64();
        if cost >= QUICK {
            tenant.unsettled += cost;
        }
        if tenant.unsettled < SETTLED_FROM {
            return None;
        }

        // The tenant owes the collected cost to each lighter tenant that it may have delayed. The
        // request's own cost limits their number.
        let unsettled = std::mem::take(&mut tenant.unsettled);
        Some(Bill {
            unsettled,
            light_below_s: tenant.sums.load_s * LIGHTER,
            began,
            creditors_max: TENANTS_MAX.min(cost.div_duration_f64(COST_PER_TENANT) as usize),
        })
    }

    /// Counts this ledger's tenants that are lighter than the one with the bill, and were active
    /// while its request ran.
    pub(super) fn count_creditors(&self, bill: &Bill) -> usize {
        let creditors = self.tenants.values().filter(|other| {
            let was_active = other.running > 0 || other.seen + ACTIVE >= bill.began;
            was_active && other.sums.load_s < bill.light_below_s
        });
        creditors.take(bill.creditors_max).count()
    }

    /// Makes a tenant owe this much more.
    pub(super) fn add_debt(&mut self, id: u64, name: &[u8], debt: Duration, now: Instant) {
        let tenant = self.tenant(id, name, now);
        if !tenant.owes_at(now) {
            // The earlier debt is paid, so those who caused it are no longer debtors.
            tenant.debtors.clear();
        }
        tenant.paid_at = Some(add_debt(tenant.paid_at, debt, now));
        if !tenant.debt(now).is_zero() {
            tenant.is_heavy = true;
        }
    }

    /// Drops idle tenants.
    pub(super) fn evict_idle(&mut self, now: Instant) {
        let idle_max = if self.totals.known.load(Ordering::Relaxed) >= KEPT_MAX {
            Duration::ZERO
        } else {
            IDLE_MAX
        };

        let count_before = self.tenants.len();
        self.tenants
            .retain(|_, tenant| tenant.matters(now) || tenant.seen + idle_max > now);
        let evicted = count_before - self.tenants.len();
        self.totals.known.fetch_sub(evicted, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns a ledger in which the tenants from 1 on have one request each.
    fn crowded(others: u64, now: Instant) -> Ledger {
        let mut ledger = Ledger::default();
        (1..=others).for_each(|id| ledger.begin(id, b"", now));
        for _ in 0..2000 {
            ledger.begin(0, b"", now);
            ledger.end(0, now);
        }
        ledger
    }

    fn charge(ledger: &mut Ledger, id: u64, cost: Duration, now: Instant) {
        if let Some(bill) = ledger.charge(id, b"", cost, now, now) {
            let debt = bill.debt(ledger.count_creditors(&bill));
            ledger.add_debt(id, b"", debt, now);
        }
    }

    #[test]
    fn a_slow_request_costs_its_time_for_each_lighter_tenant() {
        let now = Instant::now();
        for (others, debt_ms) in [(0, 0), (1, 0), (10, 8000), (500, 61_000)] {
            let mut ledger = crowded(others, now);
            charge(&mut ledger, 0, 1000 * MS, now);
            assert_eq!(ledger.debt(0, now), debt_ms * MS, "{others} others");
            assert_eq!(ledger.debt(0, now + debt_ms * MS), Duration::ZERO);
        }
    }

    #[test]
    fn quick_requests_and_equal_tenants_never_wait() {
        let now = Instant::now();
        let mut ledger = crowded(64, now);
        for _ in 0..100_000 {
            charge(&mut ledger, 0, MS / 10, now);
        }
        assert_eq!(ledger.debt(0, now), Duration::ZERO);
        let mut ledger = crowded(64, now);
        for request in 0..6400 {
            charge(&mut ledger, request % 64 + 1, 10 * MS, now);
        }
        assert!((1..=64).all(|id| ledger.debt(id, now).is_zero()));
    }

    #[test]
    fn a_tenant_takes_all_places_only_while_it_is_alone() {
        let now = Instant::now();
        for (others, permits) in [(0, 1000), (1, 64), (16, 4), (64, 2)] {
            let mut ledger = crowded(others, now);
            let mut taken = 0;
            while taken < 1000 && ledger.has_permit(0, None) {
                ledger.begin(0, b"", now);
                taken += 1;
            }
            assert_eq!(taken, permits, "{others} others");
        }
    }

    #[test]
    fn a_new_caller_begins_with_one_permit() {
        let now = Instant::now();
        let mut ledger = crowded(4, now);
        ledger.begin(99, b"", now);
        assert!(!ledger.has_permit(99, None) && ledger.has_permit(99, Some(100)));
    }

    #[test]
    fn idle_tenants_are_kept_until_all_ledgers_together_are_full() {
        let now = Instant::now();
        let totals = Arc::new(Totals::default());
        let mut ledgers = [Ledger::new(totals.clone()), Ledger::new(totals.clone())];

        for ledger in &mut ledgers {
            for id in 0..3000 {
                ledger.begin(id, b"", now);
                ledger.end(id, now);
            }
        }
        assert_eq!(ledgers[0].tenants.len(), 3000);
        assert_eq!(ledgers[1].tenants.len(), KEPT_MAX - 3000);

        for ledger in &mut ledgers {
            ledger.evict_idle(now + IDLE_MAX);
        }
        assert_eq!(totals.known.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_debt_outlasts_eviction_and_idle_tenants_do_not() {
        let now = Instant::now();
        let mut ledger = crowded(63, now);
        charge(&mut ledger, 0, 1000 * MS, now);
        (1..=63).for_each(|id| ledger.end(id, now));
        ledger.evict_idle(now + IDLE_MAX);
        assert_eq!(Vec::from_iter(ledger.tenants.keys()), [&0]);
    }
}
