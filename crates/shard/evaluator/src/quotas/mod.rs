//! Shares a node between callers, and between users, and holds users to their quotas
//! (docs/decisions/0052).
//!
//! Each client's request counts in two ledgers: for its caller, and for its user. It runs once both
//! allow it. `ledger` decides that, and `stored` counts the bytes that users have stored.

mod ledger;
mod stored;
mod turns;

use std::hash::BuildHasher as _;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::Policy;
use cirrus_proto::internal::v1::{Caller, Command, Query};
use cirrus_proto::v1::Usage;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::{Code, Suspect};
use hashbrown::DefaultHashBuilder;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::ledger::Ledger;
pub use self::stored::StoredBytes;
pub use self::turns::Turn;
use crate::token_bucket::TokenBucket;

/// About the processor time that all replicas together need for a written byte, and that a byte of
/// an answer needs, in nanoseconds.
const WRITTEN_BYTE_NS: u64 = 6;
const READ_BYTE_NS: u64 = 3;
/// Smaller requests and answers cost nothing.
const CHARGED_FROM_BYTES: usize = 32 * 1024;
/// Maximum number of one tenant's requests that wait for their turn.
const WAITING_MAX: usize = 256;
/// How often the first waiting request checks for a free permit.
const PERMIT_POLL: Duration = Duration::from_millis(1);
/// A refusal leaves this long before the deadline, so that it arrives in time.
const REFUSAL_MARGIN: Duration = Duration::from_millis(50);
const CALLERS: usize = 0;
const USERS: usize = 1;
const REQUESTS: usize = 0;
const CPU: usize = 1;

/// Those for whom a request counts.
#[derive(Clone, Copy)]
pub struct Claim<'a> {
    /// The cluster's own requests never wait.
    principal: Principal<'a>,
    user: &'a [u8],
}

impl<'a> Claim<'a> {
    /// Returns the claim of a request to one user's data, or with an empty name, to that of many.
    pub fn new(principal: Principal<'a>, user: &'a [u8]) -> Self {
        let user = match principal {
            // A token for one user never acts for anybody else, even in a scan.
            Principal::Client(caller) if user.is_empty() => &caller.only_user[..],
            Principal::Client(_) | Principal::Cluster => user,
        };
        Claim { principal, user }
    }

    /// Returns the claim of a client's request.
    #[inline]
    pub fn of_caller(caller: &'a Caller, user: &'a [u8]) -> Self {
        Claim::new(Principal::Client(caller), user)
    }

    /// Returns a command's claim.
    pub fn of_command(command: &'a Command) -> Self {
        Claim::new(
            command.principal(),
            cirrus_kv::describe(command).scope().user(),
        )
    }

    /// Returns a query's claim.
    pub fn of_query(query: &'a Query) -> Self {
        Claim::new(
            query.principal(),
            cirrus_kv::describe_query(query).scope.user(),
        )
    }

    /// Describes the request's code for the quarantine.
    pub fn suspect(self, code: Code<'a>) -> Suspect<'a> {
        Suspect {
            code,
            principal: self.principal,
            user: self.user,
        }
    }

    /// Returns the user for whom the request counts; empty if it concerns many.
    pub(crate) fn user(&self) -> &'a [u8] {
        self.user
    }

    /// Whether the caller has a token for one user, and so shares its account with strangers.
    fn is_confined(&self) -> bool {
        match self.principal {
            Principal::Client(caller) => !caller.only_user.is_empty(),
            Principal::Cluster => false,
        }
    }
}

/// The ledgers of a node.
pub struct Shares {
    ledgers: Mutex<[Ledger; 2]>,
    hasher: DefaultHashBuilder,
    /// Whether tenants wait for each other. Quotas hold either way.
    is_fair: bool,
    /// How many requests one user may have running while others are busy.
    user_permits: usize,
}

/// A tenant's id in each ledger in which a request counts.
type Ids = [Option<u64>; 2];

/// A request that is running.
pub struct Running {
    shares: Arc<Shares>,
    ids: Ids,
    /// Whether it has one of its account's spare permits.
    is_spare: bool,
}

/// A request that waits for its turn.
struct Waiting<'s>(&'s Shares, usize, u64);

fn tenants(ids: Ids) -> impl DoubleEndedIterator<Item = (usize, u64)> {
    ids.into_iter()
        .enumerate()
        .filter_map(|(kind, id)| Some((kind, id?)))
}

/// Returns the tenant in whose queue a request waits for a debt, and for how long.
fn debt(ledgers: &[Ledger; 2], ids: Ids, now: Instant) -> Option<(usize, u64, Duration)> {
    let debts = tenants(ids).map(|(kind, id)| match ids[USERS].filter(|_| kind == CALLERS) {
        Some(user) => match ledgers[CALLERS].debt_for(id, user, now) {
            // In the account's queue, a debtor would hold up the other users.
            (debt, true) => (USERS, user, debt),
            (debt, false) => (CALLERS, id, debt),
        },
        None => (kind, id, ledgers[kind].debt(id, now)),
    });
    debts
        .filter(|(_, _, debt)| !debt.is_zero())
        .max_by_key(|(_, _, debt)| *debt)
}

/// Returns how many requests wait in a tenant's queue. A token for one user does not queue behind
/// the strangers in its account.
#[inline]
fn waiting_before(ledgers: &[Ledger; 2], claim: Claim<'_>, (kind, id): (usize, u64)) -> usize {
    if kind == CALLERS && claim.is_confined() {
        return 0;
    }
    ledgers[kind]
        .tenants
        .get(&id)
        .map_or(0, |tenant| tenant.waiting)
}

impl Shares {
    pub(crate) fn new(is_fair: bool, mailbox_commands: usize) -> Shares {
        Shares {
            ledgers: Mutex::default(),
            hasher: DefaultHashBuilder::default(),
            is_fair,
            user_permits: mailbox_commands.div_ceil(2),
        }
    }

    fn ids(&self, claim: Claim<'_>) -> Ids {
        let Principal::Client(caller) = claim.principal else {
            return [None; 2];
        };
        let user = (!claim.user.is_empty()).then(|| self.hasher.hash_one(claim.user));
        [caller.share_id(), user]
    }

    /// Returns the ledger that holds a request back, and for how long at least.
    fn obstacle(
        &self,
        ledgers: &[Ledger; 2],
        claim: Claim<'_>,
        ids: Ids,
        now: Instant,
    ) -> Option<(usize, u64, Duration)> {
        if !self.is_fair {
            return None;
        }
        if let Some((kind, id, debt)) = debt(ledgers, ids, now) {
            return Some((kind, id, debt.max(PERMIT_POLL)));
        }
        let (kind, id) = tenants(ids).find_map(|(kind, id)| match ids[USERS] {
            _ if ledgers[kind].has_permit(id, (kind == USERS).then_some(self.user_permits)) => None,
            // Another user may have taken all permits of the account.
            Some(user) if kind == CALLERS && claim.is_confined() => {
                (!(ledgers[USERS].is_idle(user) && ledgers[CALLERS].has_spare_permit(id)))
                    .then_some((USERS, user))
            }
            _ => Some((kind, id)),
        })?;
        Some((kind, id, PERMIT_POLL))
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
        let (kind, id) = {
            let mut ledgers = self.ledgers.lock();
            let has_queue = |tenant: &(usize, u64)| waiting_before(&ledgers, claim, *tenant) > 0;
            let obstacle = || {
                self.obstacle(&ledgers, claim, ids, now)
                    .map(|(kind, id, _)| (kind, id))
            };
            match tenants(ids).find(has_queue).or_else(obstacle) {
                Some(tenant) => tenant,
                None => return self.begin(&mut ledgers, claim, ids, policy, now),
            }
        };
        Box::pin(self.enter_in_turn(claim, (kind, id), policy, deadline)).await
    }

    async fn enter_in_turn(
        self: &Arc<Self>,
        claim: Claim<'_>,
        (mut kind, mut id): (usize, u64),
        policy: &Policy,
        deadline: Instant,
    ) -> Result<Running, Failure> {
        let ids = self.ids(claim);
        loop {
            let (queue, is_full) = {
                let mut ledgers = self.ledgers.lock();
                let tenant = ledgers[kind].tenant(id, claim.user, Instant::now());
                tenant.waiting += 1;
                (
                    tenant.queue.get_or_insert_default().clone(),
                    tenant.waiting > WAITING_MAX,
                )
            };
            let _waiting = Waiting(self, kind, id);
            let in_turn = async {
                let _first = queue.lock().await;
                loop {
                    let pause = {
                        let mut ledgers = self.ledgers.lock();
                        let now = Instant::now();
                        match self.obstacle(&ledgers, claim, ids, now) {
                            Some((of, _, pause)) if of == kind => pause,
                            // A user's debt must not hold up the caller's other users, nor a
                            // caller's debt the user's other callers.
                            Some((of, other, _)) => return ControlFlow::Continue((of, other)),
                            None => {
                                return ControlFlow::Break(self.begin(
                                    &mut ledgers,
                                    claim,
                                    ids,
                                    policy,
                                    now,
                                ));
                            }
                        }
                    };
                    tokio::time::sleep(pause).await;
                }
            };
            let until = if is_full {
                Instant::now()
            } else {
                deadline - REFUSAL_MARGIN
            };
            (kind, id) = match tokio::time::timeout_at(until, in_turn).await {
                Ok(ControlFlow::Continue(tenant)) => tenant,
                Ok(ControlFlow::Break(entered)) => return entered,
                Err(_) => return Err(self.refuse(claim, kind, id)),
            };
        }
    }

    /// Counts a request that cannot wait, because it must keep its order. Its sender asks
    /// [`Shares::has_room`] before it takes requests.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub fn enter_now(
        self: &Arc<Self>,
        claim: Claim<'_>,
        policy: &Policy,
    ) -> Result<Running, Failure> {
        self.begin(
            &mut self.ledgers.lock(),
            claim,
            self.ids(claim),
            policy,
            Instant::now(),
        )
    }

    /// Whether a caller's next request would run at once.
    pub fn has_room(&self, caller: &Caller) -> bool {
        let claim = Claim::of_caller(caller, b"");
        let ids = self.ids(claim);
        ids == [None; 2]
            || self
                .obstacle(&self.ledgers.lock(), claim, ids, Instant::now())
                .is_none()
    }

    fn begin(
        self: &Arc<Self>,
        ledgers: &mut [Ledger; 2],
        claim: Claim<'_>,
        ids: Ids,
        policy: &Policy,
        now: Instant,
    ) -> Result<Running, Failure> {
        if let (Some(id), Some(quota)) = (ids[USERS], policy.quota(claim.user)) {
            let tenant = ledgers[USERS].tenant(id, claim.user, now);
            let limits = [
                (quota.requests_per_second, 1.0, "requests_per_second"),
                (quota.cpu_percent, 0.01, "cpu_percent"),
            ];
            for (allowance, (limit, unit, name)) in tenant.allowances.iter_mut().zip(limits) {
                let rate = f64::from(limit) * unit;
                if allowance.as_ref().is_none_or(|(known, _)| *known != rate) {
                    *allowance = (limit > 0).then(|| (rate, TokenBucket::new(rate, now)));
                }
                let wait = allowance
                    .as_mut()
                    .map_or(Duration::ZERO, |(_, left)| left.wait(now));
                if !wait.is_zero() {
                    tenant.sums.refused += 1.0;
                    let text = format!(
                        "user {} has used up its quota of {limit} {name}",
                        claim.user.escape_ascii()
                    );
                    return Err(Failure::new(Reason::QuotaExceeded, text)
                        .with("quota", name)
                        .with("limit", limit)
                        .retry_after(wait));
                }
            }
            tenant.allowances[REQUESTS]
                .iter_mut()
                .for_each(|(_, left)| left.take(1.0, now));
        }
        let is_spare = claim.is_confined()
            && matches!(ids, [Some(account), Some(user)] if ledgers[USERS].is_idle(user) && !ledgers[CALLERS].has_permit(account, None));
        if let (true, Some(account)) = (is_spare, ids[CALLERS]) {
            ledgers[CALLERS]
                .tenant(account, claim.user, now)
                .spare_taken += 1;
        }
        tenants(ids).for_each(|(kind, id)| ledgers[kind].begin(id, claim.user, now));
        Ok(Running {
            shares: self.clone(),
            ids,
            is_spare,
        })
    }

    fn refuse(&self, claim: Claim<'_>, kind: usize, id: u64) -> Failure {
        let mut ledgers = self.ledgers.lock();
        let now = Instant::now();
        ledgers[kind].tenant(id, claim.user, now).sums.refused += 1.0;
        metrics::counter!("cirrus_share_refusals_total").increment(1);
        let who = match claim.principal {
            Principal::Client(caller) if kind == CALLERS => caller.label(),
            _ => format!("user {}", claim.user.escape_ascii()),
        };
        let debt = debt(&ledgers, self.ids(claim), now).map_or(Duration::ZERO, |(_, _, debt)| debt);
        let why = match debt {
            Duration::ZERO => "has more requests under way than its share of this node".to_owned(),
            _ => format!(
                "has kept others waiting with slow requests, and gets its next turn in {} ms",
                debt.as_millis() + 1
            ),
        };
        Failure::new(Reason::ShareExceeded, format!("{who} {why}"))
            .retry_after(debt.max(REFUSAL_MARGIN))
    }

    /// Refuses a request whose tenant has run into debt while the request waited for its shard.
    pub(crate) fn check_debt(&self, claim: Claim<'_>) -> Result<(), Failure> {
        let ids = self.ids(claim);
        let now = Instant::now();
        let debtor = debt(&self.ledgers.lock(), ids, now).filter(|_| self.is_fair);
        debtor.map_or(Ok(()), |(kind, id, _)| Err(self.refuse(claim, kind, id)))
    }

    /// Waits until a tenant has no debt, without taking a place in its queue.
    ///
    /// # Errors
    /// SHARE_EXCEEDED if that takes until the deadline.
    pub async fn await_credit(&self, claim: Claim<'_>, deadline: Instant) -> Result<(), Failure> {
        let debt =
            debt(&self.ledgers.lock(), self.ids(claim), Instant::now()).filter(|_| self.is_fair);
        let Some((kind, id, pause)) = debt else {
            return Ok(());
        };
        if Instant::now() + pause + REFUSAL_MARGIN >= deadline {
            return Err(self.refuse(claim, kind, id));
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }

    /// Returns how long work that is under way must pause, until its tenant has no debt and is
    /// within its quota of processor time.
    pub fn pause_owed(&self, claim: Claim<'_>) -> Duration {
        let ids = self.ids(claim);
        let now = Instant::now();
        let mut ledgers = self.ledgers.lock();

        let for_share = debt(&ledgers, ids, now)
            .filter(|_| self.is_fair)
            .map_or(Duration::ZERO, |(_, _, debt)| debt);
        let allowance =
            ids[USERS].and_then(|id| ledgers[USERS].tenants.get_mut(&id)?.allowances[CPU].as_mut());
        let for_quota = allowance.map_or(Duration::ZERO, |(_, left)| left.wait(now));
        for_share.max(for_quota)
    }

    /// Runs users' code on this thread, and charges its processor time.
    pub fn measure<T>(&self, claim: Claim<'_>, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let cpu_before = cirrus_platform::threads::cpu_time();
        let outcome = work();
        self.charge(
            claim,
            cirrus_platform::threads::cpu_time().saturating_sub(cpu_before),
            true,
            began,
        );
        outcome
    }

    /// Charges processor time that could not be measured on this thread.
    pub fn charge_time(&self, claim: Claim<'_>, time: Duration) {
        self.charge(claim, time, true, Instant::now());
    }

    /// Charges the bytes that a request writes, or else those of its answer.
    pub fn charge_bytes(&self, claim: Claim<'_>, bytes: usize, is_written: bool) {
        if bytes >= CHARGED_FROM_BYTES {
            let cost = Duration::from_nanos(
                bytes as u64
                    * if is_written {
                        WRITTEN_BYTE_NS
                    } else {
                        READ_BYTE_NS
                    },
            );
            self.charge(claim, cost, false, Instant::now());
        }
    }

    fn charge(&self, claim: Claim<'_>, cost: Duration, is_cpu: bool, began: Instant) {
        let ids = self.ids(claim);
        let now = Instant::now();
        let mut ledgers = self.ledgers.lock();
        // The user comes first, since the account needs to know its load.
        for (kind, id) in tenants(ids).rev() {
            let debt = ledgers[kind].charge((id, claim.user), cost, began, now);
            if kind == CALLERS && !debt.is_zero() {
                let user = ids[USERS].map(|user| (user, ledgers[USERS].load_s(user)));
                ledgers[CALLERS].attribute(id, debt, user, now);
            }
            if is_cpu {
                let tenant = ledgers[kind].tenant(id, claim.user, now);
                tenant.sums.cpu_s += cost.as_secs_f64();
                tenant.allowances[CPU]
                    .iter_mut()
                    .for_each(|(_, left)| left.take(cost.as_secs_f64(), now));
            }
        }
    }

    /// Returns the rates of the users who were active lately.
    pub fn usage(&self) -> Vec<Usage> {
        let ledgers = self.ledgers.lock();
        let now = Instant::now();
        let usage = ledgers[USERS].tenants.values().map(|tenant| {
            let rates = tenant.rates(now);
            Usage {
                user: tenant.name.clone(),
                requests_per_second: rates.requests,
                cpu_percent: rates.cpu_s * 100.0,
                refused_per_second: rates.refused,
                ..Usage::default()
            }
        });
        usage.collect()
    }

    /// Drops idle tenants, until the node stops.
    pub(crate) async fn evict_periodically(&self) {
        loop {
            tokio::time::sleep(Duration::from_secs(2)).await;
            self.ledgers
                .lock()
                .iter_mut()
                .for_each(|ledger| ledger.evict_idle(Instant::now()));
        }
    }
}

impl Running {
    /// Ends a request without counting it towards its user's quota, because a command that follows
    /// will count.
    pub fn refund(self) {
        if let Some(id) = self.ids[USERS] {
            let mut ledgers = self.shares.ledgers.lock();
            let now = Instant::now();
            let tenant = ledgers[USERS].tenant(id, b"", now);
            tenant.allowances[REQUESTS]
                .iter_mut()
                .for_each(|(_, left)| left.take(-1.0, now));
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut ledgers = self.shares.ledgers.lock();
        let now = Instant::now();
        if let (true, Some(account)) = (self.is_spare, self.ids[CALLERS]) {
            ledgers[CALLERS].tenant(account, b"", now).spare_taken -= 1;
        }
        tenants(self.ids).for_each(|(kind, id)| ledgers[kind].end(id, now));
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.ledgers.lock()[self.1]
            .tenants
            .entry(self.2)
            .and_modify(|tenant| tenant.waiting -= 1);
    }
}

#[cfg(test)]
mod tests;
