//! Shares a node between callers, and between users, and holds users to their quotas.
//!
//! Each client's request counts in two ledgers: for its caller, and for its user. It runs once both
//! allow it. `ledger` decides that, with the costs from `charges`, and `obstacles` says why a
//! request must be `waiting`. `partitions` keeps requests from waiting for one lock, and `stored`
//! counts the bytes that users have stored.

mod charges;
mod ledger;
mod obstacles;
mod partitions;
mod stored;
mod turns;
mod waiting;

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::Policy;
use cirrus_proto::internal::v1::{Caller, Command, Query};
use cirrus_proto::v1::Usage;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::{Code, Suspect};
use hashbrown::DefaultHashBuilder;
use tokio::time::Instant;

use self::obstacles::{QuotaLimit, longest_debt, take_from_quota};
use self::partitions::{Ledgers, Partitions};
pub use self::stored::{Growth, StoredBytes, growth_since};
pub use self::turns::Turn;
use self::waiting::PERMIT_POLL;

/// Maximum number of one tenant's requests that wait for their turn.
const WAITING_MAX: usize = 256;
/// A refusal leaves this long before the deadline, so that it arrives in time.
const REFUSAL_MARGIN: Duration = Duration::from_millis(50);
const EVICTION_INTERVAL: Duration = Duration::from_secs(2);

// The indexes of the two ledgers.
const CALLERS: usize = 0;
const USERS: usize = 1;

// The indexes of a user's allowances.
const REQUESTS: usize = 0;
const CPU: usize = 1;
const PARSED_REQUESTS: usize = 2;

/// The caller and the user to whom a request is charged.
#[derive(Clone, Copy)]
pub struct Claim<'a> {
    /// The cluster's own requests never wait.
    principal: Principal<'a>,
    /// The user who pays: see [`Principal::payer`].
    user: &'a [u8],
    /// The user whose data the request concerns.
    owner: &'a [u8],
}

impl<'a> Claim<'a> {
    /// Returns the claim of a request to one user's data, or with an empty name, to that of many.
    pub fn new(principal: Principal<'a>, user: &'a [u8]) -> Self {
        let owner = match principal {
            // A token for one user never acts for anybody else, even in a scan.
            Principal::Client(caller) if user.is_empty() => &caller.only_user[..],
            Principal::Client(_) | Principal::Cluster => user,
        };
        Claim {
            principal,
            user: principal.payer(owner),
            owner,
        }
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
            user: self.owner,
        }
    }

    /// Returns the user for whom the request counts; empty if it concerns many.
    pub fn user(&self) -> &'a [u8] {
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
    ledgers: Partitions,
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

/// A request that waits for its turn. It counts in a tenant's queue until this is dropped.
struct Waiting<'s> {
    shares: &'s Shares,
    tenant: TenantKey,
}

/// Where a tenant is found.
#[derive(Clone, Copy)]
struct TenantKey {
    /// [`CALLERS`] or [`USERS`].
    ledger: usize,
    id: u64,
}

impl TenantKey {
    fn of_user(id: u64) -> TenantKey {
        TenantKey { ledger: USERS, id }
    }
}

/// What holds a request back.
struct Obstacle {
    /// The tenant in whose queue the request must wait.
    tenant: TenantKey,
    /// How long it must wait at least.
    pause: Duration,
}

/// Returns the tenants for which a request counts, the caller first.
fn tenants(ids: Ids) -> impl DoubleEndedIterator<Item = TenantKey> {
    ids.into_iter()
        .enumerate()
        .filter_map(|(ledger, id)| Some(TenantKey { ledger, id: id? }))
}

impl Shares {
    pub(crate) fn new(is_fair: bool, mailbox_commands: usize) -> Shares {
        Shares {
            ledgers: Partitions::new(),
            hasher: DefaultHashBuilder::default(),
            is_fair,
            user_permits: mailbox_commands.div_ceil(2),
        }
    }

    /// Returns the tenants of a request. The cluster has none, an anonymous caller is none, and a
    /// request that concerns many users counts for no user.
    fn ids(&self, claim: Claim<'_>) -> Ids {
        let Principal::Client(caller) = claim.principal else {
            return [None; 2];
        };
        let user_id = || partitions::user_id(claim.user, self.hasher.hash_one(claim.user));
        let user = (!claim.user.is_empty()).then(user_id);
        [caller.share_id(), user]
    }

    /// Returns what holds a request back: a debt, or else the lack of a permit.
    fn obstacle(
        &self,
        ledgers: &Ledgers<'_>,
        claim: Claim<'_>,
        ids: Ids,
        now: Instant,
    ) -> Option<Obstacle> {
        if !self.is_fair {
            return None;
        }
        if let Some(debt) = longest_debt(ledgers, ids, now) {
            return Some(Obstacle {
                tenant: debt.tenant,
                pause: debt.pause.max(PERMIT_POLL),
            });
        }

        let tenant = self.queue_for_permit(ledgers, claim, ids)?;
        Some(Obstacle {
            tenant,
            pause: PERMIT_POLL,
        })
    }

    /// Admits a request without queueing, because it must keep its place in a sequence of requests.
    /// To slow down instead, its sender can ask [`Shares::has_room`] before it takes more requests.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub fn enter_now(
        self: &Arc<Self>,
        claim: Claim<'_>,
        policy: &Policy,
    ) -> Result<Running, Failure> {
        let ids = self.ids(claim);
        let now = Instant::now();
        self.begin(&mut self.ledgers.lock(ids), claim, ids, policy, now)
    }

    /// Counts a request that is costly to parse. It may be invalid, and never reach the shard that
    /// would count it. Parsing has an allowance of its own, so that no request pays twice.
    ///
    /// # Errors
    /// QUOTA_EXCEEDED.
    pub fn count_parsing(&self, claim: Claim<'_>, policy: &Policy) -> Result<(), Failure> {
        let (Some(user), Some(quota)) = (self.ids(claim)[USERS], policy.quota(claim.user)) else {
            return Ok(());
        };

        let now = Instant::now();
        let mut ledger = self.ledgers.lock_one(TenantKey::of_user(user));
        let tenant = ledger.tenant(user, claim.user, now);
        QuotaLimit::of_requests(quota).check(tenant, PARSED_REQUESTS, claim.user, now)?;
        tenant.use_allowance(PARSED_REQUESTS, 1.0, now);
        Ok(())
    }

    /// Whether a caller's next request would run at once.
    pub fn has_room(&self, caller: &Caller) -> bool {
        let claim = Claim::of_caller(caller, b"");
        let ids = self.ids(claim);
        if ids == [None; 2] {
            // The request counts for nobody, so nothing can hold it back.
            return true;
        }

        let ledgers = self.ledgers.lock(ids);
        let obstacle = self.obstacle(&ledgers, claim, ids, Instant::now());
        obstacle.is_none()
    }

    /// Counts a request as running, unless its user's quota refuses it.
    fn begin(
        self: &Arc<Self>,
        ledgers: &mut Ledgers<'_>,
        claim: Claim<'_>,
        ids: Ids,
        policy: &Policy,
        now: Instant,
    ) -> Result<Running, Failure> {
        if let Some(user) = ids[USERS]
            && let Some(quota) = policy.quota(claim.user)
        {
            let tenant = ledgers[USERS].tenant(user, claim.user, now);
            take_from_quota(tenant, claim.user, quota, now)?;
        }

        // If its account has no permit left, an idle user's own token takes a spare one.
        let mut is_spare = false;
        if claim.is_confined()
            && let [Some(account), Some(user)] = ids
        {
            is_spare = ledgers[USERS].is_idle(user) && !ledgers[CALLERS].has_permit(account, None);
            if is_spare {
                let account = ledgers[CALLERS].tenant(account, claim.user, now);
                account.spare_taken += 1;
            }
        }

        for tenant in tenants(ids) {
            ledgers[tenant.ledger].begin(tenant.id, claim.user, now);
        }
        Ok(Running {
            shares: self.clone(),
            ids,
            is_spare,
        })
    }

    /// Gives a request back to its user's quota, because the node will send it again.
    pub(crate) fn refund(&self, claim: Claim<'_>) {
        self.refund_request(self.ids(claim));
    }

    fn refund_request(&self, ids: Ids) {
        let Some(user) = ids[USERS] else {
            return;
        };

        let mut ledger = self.ledgers.lock_one(TenantKey::of_user(user));
        if let Some(tenant) = ledger.tenants.get_mut(&user)
            && let Some(requests) = &mut tenant.allowances[REQUESTS]
        {
            // Taking a negative amount gives the request back.
            requests.take(-1.0, Instant::now());
        }
    }

    /// Counts the refusal of a request that this tenant holds back, and returns its error.
    fn refuse(&self, claim: Claim<'_>, key: TenantKey) -> Failure {
        let ids = self.ids(claim);
        let mut ledgers = self.ledgers.lock(ids);
        let now = Instant::now();
        let tenant = ledgers[key.ledger].tenant(key.id, claim.user, now);
        tenant.sums.refused += 1.0;
        metrics::counter!("cirrus_share_refusals_total").increment(1);

        let name = match claim.principal {
            Principal::Client(caller) if key.ledger == CALLERS => caller.label(),
            _ => format!("user {}", claim.user.escape_ascii()),
        };
        let debt = longest_debt(&ledgers, ids, now);
        let pause = debt.map_or(Duration::ZERO, |debt| debt.pause);
        let problem = if pause.is_zero() {
            "has more concurrent requests than its fair share of this node; retry with fewer \
             concurrent requests"
                .to_owned()
        } else {
            format!(
                "is throttled, because its slow requests delayed other clients; retry in {} ms",
                pause.as_millis() + 1
            )
        };
        Failure::new(Reason::ShareExceeded, format!("{name} {problem}"))
            .retry_after(pause.max(REFUSAL_MARGIN))
    }

    /// Refuses a request whose tenant has run into debt while the request waited for its shard.
    pub fn check_debt(&self, claim: Claim<'_>) -> Result<(), Failure> {
        let ids = self.ids(claim);
        let now = Instant::now();
        let debt = longest_debt(&self.ledgers.lock(ids), ids, now);
        match debt {
            Some(debt) if self.is_fair => Err(self.refuse(claim, debt.tenant)),
            _ => Ok(()),
        }
    }

    /// Waits until a tenant has no debt, without taking a place in its queue.
    ///
    /// # Errors
    /// SHARE_EXCEEDED if that takes until the deadline.
    pub async fn await_credit(&self, claim: Claim<'_>, deadline: Instant) -> Result<(), Failure> {
        let ids = self.ids(claim);
        let debt = longest_debt(&self.ledgers.lock(ids), ids, Instant::now());
        let debt = match debt {
            Some(debt) if self.is_fair => debt,
            _ => return Ok(()),
        };

        if Instant::now() + debt.pause + REFUSAL_MARGIN >= deadline {
            return Err(self.refuse(claim, debt.tenant));
        }
        tokio::time::sleep(debt.pause).await;
        Ok(())
    }

    /// Returns how long work that is under way must pause, until its tenant has no debt and is
    /// within its quota of processor time.
    pub fn pause_owed(&self, claim: Claim<'_>) -> Duration {
        let ids = self.ids(claim);
        let now = Instant::now();
        let mut ledgers = self.ledgers.lock(ids);

        let for_share = match longest_debt(&ledgers, ids, now) {
            Some(debt) if self.is_fair => debt.pause,
            _ => Duration::ZERO,
        };

        let mut for_quota = Duration::ZERO;
        if let Some(user) = ids[USERS]
            && let Some(tenant) = ledgers[USERS].tenants.get_mut(&user)
            && let Some(cpu) = &mut tenant.allowances[CPU]
        {
            for_quota = cpu.wait(now);
        }

        for_share.max(for_quota)
    }

    /// Returns the rates of the users who were active lately.
    pub fn usage(&self) -> Vec<Usage> {
        let now = Instant::now();
        let mut usage = Vec::new();
        for ledger in self.ledgers.of_kind(USERS) {
            for tenant in ledger.lock().tenants.values() {
                let rates = tenant.rates(now);
                usage.push(Usage {
                    user: tenant.name.to_vec().into(),
                    requests_per_second: rates.requests,
                    cpu_percent: rates.cpu_s * 100.0,
                    refused_per_second: rates.refused,
                    ..Usage::default()
                });
            }
        }
        usage
    }

    /// Drops idle tenants, until the node stops.
    pub(crate) async fn evict_periodically(&self) {
        loop {
            tokio::time::sleep(EVICTION_INTERVAL).await;
            let now = Instant::now();
            for kind in [CALLERS, USERS] {
                for ledger in self.ledgers.of_kind(kind) {
                    ledger.lock().evict_idle(now);
                }
            }
        }
    }
}

impl Running {
    /// Ends a request without counting it towards its user's quota, because a command that follows
    /// will count.
    pub fn refund(self) {
        self.shares.refund_request(self.ids);
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut ledgers = self.shares.ledgers.lock(self.ids);

        if self.is_spare
            && let Some(account) = self.ids[CALLERS]
        {
            ledgers[CALLERS].tenant(account, b"", now).spare_taken -= 1;
        }
        for tenant in tenants(self.ids) {
            ledgers[tenant.ledger].end(tenant.id, now);
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut ledger = self.shares.ledgers.lock_one(self.tenant);
        if let Some(tenant) = ledger.tenants.get_mut(&self.tenant.id) {
            tenant.waiting -= 1;
        }
    }
}

#[cfg(test)]
mod tests;
