//! The rights and keys that are in force on this node, and the decisions that follow from them.
//!
//! The node that receives a request decides first, so that a denied request takes no place in a
//! queue. Its catalog may lag. The replica that runs the request therefore decides again, with the
//! catalog that its shard's head requires. A change of rights is acknowledged only after every
//! shard requires it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use cirrus_auth::needs::Check;
use cirrus_auth::{Action, Audit, AuditLevel, Decision, Policy, Resource};
use cirrus_catalog::{CatalogHandle, CatalogSnapshot, record};
use cirrus_encryption::Keys;
use cirrus_kv::ShardHead;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::{AuditEvent, AuditOutcome, ReadConsistency};
use cirrus_proto::{Advice, Failure, Reason};
use cirrus_replication::{NodeClock, Shard, StateView};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How soon a caller should retry if this node does not know the rights yet.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Which of a request's decisions go to the audit log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Audited {
    All,
    OnlyDenials,
}

/// Settings for rights and keys.
#[derive(Clone, Default)]
pub struct RightsSettings {
    /// Whether the node refuses clients until the cluster has an administrator, instead of allowing
    /// everything.
    pub needs_administrator: bool,
    /// Which decisions are kept.
    pub audit: AuditLevel,
    /// The keys for data at rest.
    pub keys: Keys,
}

/// Decides for all shards and services of a node.
pub struct Rights {
    settings: RightsSettings,
    catalog: Arc<CatalogHandle>,
    policy: ArcSwap<Policy>,
    /// The catalog's entries below this index are in force.
    applied_next: AtomicU64,
    /// Whether the node has caught up with the catalog's leader since it started.
    has_caught_up: AtomicBool,
    refreshing: Mutex<()>,
    audit: Audit,
    clock: OnceLock<Arc<NodeClock>>,
}

impl Rights {
    pub(crate) fn new(settings: RightsSettings, catalog: Arc<CatalogHandle>) -> Rights {
        Rights {
            audit: Audit::new(settings.audit),
            settings,
            catalog,
            policy: ArcSwap::default(),
            applied_next: AtomicU64::new(0),
            has_caught_up: AtomicBool::new(false),
            refreshing: Mutex::default(),
            clock: OnceLock::new(),
        }
    }

    /// Sets the clock by which credentials expire.
    pub fn use_clock(&self, clock: &Arc<NodeClock>) {
        self.clock.get_or_init(|| clock.clone());
    }

    /// Returns the time by which credentials expire. Until a clock is set, it is `u64::MAX`, so
    /// that all credentials that can expire count as expired.
    fn now_ms(&self) -> u64 {
        self.clock
            .get()
            .map_or(u64::MAX, |clock| clock.now().now_ms)
    }

    /// Returns the policy that this node knows.
    pub fn policy(&self) -> Arc<Policy> {
        self.policy.load_full()
    }

    /// Returns how much a user may store, or 0 if there is no limit.
    pub fn quota_bytes(&self, user: &[u8]) -> u64 {
        let policy = self.policy();
        policy.quota(user).map_or(0, |quota| quota.stored_bytes)
    }

    /// Returns the queue of audit events.
    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Returns the keys for data at rest.
    pub fn keys(&self) -> &Keys {
        &self.settings.keys
    }

    /// Returns the version of the node's key ring, which each erasure changes: `None` if the node
    /// does not encrypt, and 0 while it has no key ring yet.
    pub fn key_ring_version(&self) -> Option<u64> {
        let keys = self.keys();
        if !keys.encrypts() {
            return None;
        }
        Some(keys.held().map_or(0, |ring| ring.version()))
    }

    /// Returns how often a user has been erased.
    ///
    /// # Errors
    /// NOT_READY while a node that encrypts waits for its key ring.
    pub fn erasures_of(&self, user: &[u8]) -> Result<u32, Failure> {
        let Some(ring) = self.keys().ring()? else {
            return Ok(0);
        };
        Ok(ring.generation(ring.leaf(user)))
    }

    /// Reloads the access policy and the encryption keys from this node's replica of the catalog,
    /// unless newer ones are in force. First blocks, for at most `wait`, until the replica has
    /// applied `index`.
    ///
    /// # Errors
    /// NOT_READY; INTERNAL if the records are unreadable.
    pub fn refresh(&self, index: u64, wait: Duration) -> Result<(), Failure> {
        let catalog = self.catalog.newest(index, wait)?;
        let applied_next = catalog.applied_next;

        let _one_at_a_time = self.refreshing.lock();
        // Never go back to older rights: a replica that is being rebuilt passes through earlier
        // versions.
        if applied_next <= self.applied_next.load(Ordering::Acquire) {
            return Ok(());
        }

        self.policy.store(catalog.policy(&self.policy())?);
        if self.keys().encrypts() {
            let (key_record, _) = catalog.read(|reads| record(reads.0))?;
            self.keys().follow(key_record);
        }

        self.applied_next.store(applied_next, Ordering::Release);
        Ok(())
    }

    /// Whether [`Rights::note_caught_up`] was called.
    pub fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    /// Notes that the node knows all changes from before its start.
    pub fn note_caught_up(&self) {
        self.has_caught_up.store(true, Ordering::Release);
    }

    /// Call this before a denial. Fails with NOT_READY if the node has not caught up yet: rights
    /// may have been granted while it was down, so the caller must retry instead of being denied by
    /// old rules.
    fn check_caught_up(&self, caller: &Caller) -> Result<(), Failure> {
        if self.has_caught_up() || caller.is_anonymous() {
            return Ok(());
        }
        let text = "this node has just started, and may not have the caller's latest permissions \
                    yet; retry shortly";
        Err(Failure::new(Reason::NotReady, text).retry_after(RETRY_DELAY))
    }

    /// Whether the catalog's entry with this index is in force. 0 requires nothing.
    fn is_in_force(&self, index: u64) -> bool {
        index == 0 || index < self.applied_next.load(Ordering::Acquire)
    }

    /// Returns the policy for a shard's command, without touching the count of its references,
    /// which all shards share. Blocks like [`Rights::refresh`].
    pub(crate) fn for_command(
        &self,
        head: &ShardHead,
        wait: Duration,
    ) -> Result<Guard<Arc<Policy>>, Failure> {
        if !self.is_in_force(head.security_index) {
            self.refresh(head.security_index, wait)?;
        }

        // This fails while a node that encrypts still waits for its key ring.
        self.keys().ring()?;
        Ok(self.policy.load())
    }

    /// Returns the policy for a call that uses this snapshot; `None` if the cluster checks no
    /// rights. The policy that has admitted the call is from the same snapshot, or an earlier one.
    ///
    /// # Errors
    /// NOT_READY if a replica that is being rebuilt would bring back old rights.
    #[inline]
    pub(crate) fn for_call(
        &self,
        catalog: &CatalogSnapshot,
    ) -> Result<Option<Arc<Policy>>, Failure> {
        let in_force = self.policy.load();
        if !in_force.is_enforced() {
            return Ok(None);
        }

        let policy = catalog.policy(&in_force)?;
        if catalog.is_behind && policy.stored().version != in_force.stored().version {
            let text = "this node's catalog is being rebuilt, and lacks the latest permissions; \
                        retry shortly, or use another node";
            return Err(Failure::new(Reason::NotReady, text).retry_after(RETRY_DELAY));
        }
        Ok(policy.is_enforced().then_some(policy))
    }

    /// Returns the policy for a read of a replica, once its consistency allows the read.
    ///
    /// # Errors
    /// NOT_READY if this node's catalog lags; NO_LEADER if a stale read might miss a change of
    /// rights.
    pub async fn for_read(
        &self,
        shard: &Shard,
        consistency: ReadConsistency,
        deadline: Instant,
    ) -> Result<Arc<Policy>, Failure> {
        let policy = self.policy();
        if !policy.is_enforced() && !self.keys().encrypts() {
            return Ok(policy);
        }

        if consistency == ReadConsistency::Stale && shard.leader().borrow().is_overdue {
            let text = format!(
                "this replica of shard {} has lost contact with its leader, so its permissions may \
                 be outdated; retry on another node",
                shard.id()
            );
            return Err(Failure::new(Reason::NoLeader, text));
        }

        let is_up_to_date = shard
            .head_in_memory()
            .is_some_and(|head| self.is_in_force(head.security_index));
        if !is_up_to_date {
            Box::pin(self.catch_up(shard, deadline)).await?;
        }

        // This fails while a node that encrypts still waits for its key ring.
        self.keys().ring()?;
        Ok(self.policy())
    }

    /// Waits until this node's catalog has the rights that the shard's head requires, and loads
    /// them. The head is read on another thread, since that may need the disk.
    async fn catch_up(&self, shard: &Shard, deadline: Instant) -> Result<(), Failure> {
        let state = shard.state().clone();
        let head = threads::spawn_blocking(move || ShardHead::load(&StateView(&state)))
            .await
            .map_err(Failure::internal)??;
        if self.is_in_force(head.security_index) {
            return Ok(());
        }
        self.catalog.applied(head.security_index, deadline).await?;
        self.refresh(head.security_index, Duration::ZERO)
    }

    /// Checks that a caller's credentials are valid. `request` names the request in the audit log.
    ///
    /// # Errors
    /// UNAUTHENTICATED; NOT_READY while a secure cluster has no administrator yet.
    pub fn check_caller(
        &self,
        policy: &Policy,
        caller: &Caller,
        request: &str,
    ) -> Result<(), Failure> {
        self.check_ready(policy, caller)?;
        let Err(failure) = policy.check_caller(caller, || self.now_ms()) else {
            return Ok(());
        };

        self.check_caught_up(caller)?;
        self.note_refused(caller, request, &failure);
        Err(failure)
    }

    /// Refuses all callers but other nodes while a cluster that must be secure checks no rights
    /// yet.
    fn check_ready(&self, policy: &Policy, caller: &Caller) -> Result<(), Failure> {
        let is_node = caller.kind() == cirrus_proto::internal::v1::CallerKind::Node;
        if self.settings.needs_administrator && !policy.is_enforced() && !is_node {
            let text = "this node has not loaded the cluster's roles yet; retry shortly";
            return Err(Failure::new(Reason::NotReady, text).retry_after(RETRY_DELAY));
        }
        Ok(())
    }

    /// Records that a request was refused before any rule was looked at.
    pub fn note_refused(&self, caller: &Caller, request: &str, failure: &Failure) {
        self.audit
            .record(AuditLevel::Denials, caller, || AuditEvent {
                at_ms: self.now_ms(),
                action: "authenticate".to_owned(),
                resource: Resource::Request(request).to_string(),
                rule: format!("{:.300}", failure.message),
                ..AuditEvent::default()
            });
    }

    /// Records that a shared function has refused a guest. Its message is left out, since that may
    /// contain users' data.
    pub fn note_refused_by_function(&self, guest: &Caller, call: Resource<'_>) {
        self.audit
            .record(AuditLevel::Denials, guest, || AuditEvent {
                at_ms: self.now_ms(),
                action: Action::Call.name().to_owned(),
                resource: call.to_string(),
                rule: "the shared function has refused the caller".to_owned(),
                ..AuditEvent::default()
            });
    }

    /// Records that an allowed action has not succeeded. `reason` is `None` if its request was
    /// cancelled. A failure's message is left out, since that may contain users' data.
    #[cold]
    pub fn note_unsuccessful(
        &self,
        caller: &Caller,
        action: Action,
        resource: Resource<'_>,
        reason: Option<Reason>,
    ) {
        let Some(level) = level_of(action, &resource) else {
            return;
        };
        if !self.policy.load().is_enforced() {
            return;
        }

        let outcome = match reason.map(Reason::advice) {
            Some(Advice::FixRequest | Advice::Retry | Advice::RetryElsewhere) => {
                AuditOutcome::Failed
            }
            Some(Advice::OutcomeUnknown | Advice::Report) | None => AuditOutcome::Unknown,
        };
        self.audit.record(level, caller, || AuditEvent {
            at_ms: self.now_ms(),
            action: action.name().to_owned(),
            resource: resource.to_string(),
            rule: match reason {
                Some(reason) => format!("the request has failed with {}", reason.as_str()),
                None => "the request was cancelled".to_owned(),
            },
            outcome: outcome.into(),
            ..AuditEvent::default()
        });
    }

    /// Checks that the caller has the rights for a request, by this node's current policy, and
    /// passes the decisions to the audit log. `needs` lists the rights that the request needs.
    ///
    /// # Errors
    /// UNAUTHENTICATED, PERMISSION_DENIED, NOT_READY; those of `needs`.
    pub fn check(
        &self,
        caller: &Caller,
        needs: impl FnOnce(Check<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.decide(&self.policy.load(), caller, Audited::All, needs)
    }

    /// Like [`Rights::check`], but the audit log only gets a denial. This is for repeated checks,
    /// and for requests that only look.
    ///
    /// # Errors
    /// Like [`Rights::check`].
    pub fn check_quietly(
        &self,
        policy: &Policy,
        caller: &Caller,
        needs: impl FnOnce(Check<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.decide(policy, caller, Audited::OnlyDenials, needs)
    }

    /// Checks the caller's credentials, and then each right that `needs` asks for.
    fn decide(
        &self,
        policy: &Policy,
        caller: &Caller,
        audited: Audited,
        needs: impl FnOnce(Check<'_>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        self.check_caller(policy, caller, "a request")?;
        if !policy.is_enforced() {
            return Ok(());
        }

        needs(&mut |action, resource| {
            let decision = policy.decide(caller, action, &resource);
            if !decision.allowed {
                self.check_caught_up(caller)?;
            } else if audited == Audited::OnlyDenials {
                return Ok(());
            }
            self.enforce(caller, decision, action, &resource)
        })
    }

    /// Records a decision, and fails if it is a denial.
    pub(crate) fn enforce(
        &self,
        caller: &Caller,
        decision: Decision<'_>,
        action: Action,
        resource: &Resource<'_>,
    ) -> Result<(), Failure> {
        let level = if decision.allowed {
            level_of(action, resource)
        } else {
            Some(AuditLevel::Denials)
        };
        let Some(level) = level else {
            return Ok(());
        };
        self.audit.record(level, caller, || AuditEvent {
            at_ms: self.now_ms(),
            action: action.name().to_owned(),
            resource: resource.to_string(),
            rule: decision.to_string(),
            ..AuditEvent::default()
        });

        if decision.allowed {
            Ok(())
        } else {
            Err(decision.refusal(&caller.label(), action, resource))
        }
    }
}

/// Returns the level at which an allowed action is recorded, if it is.
#[inline]
fn level_of(action: Action, resource: &Resource<'_>) -> Option<AuditLevel> {
    match action {
        // The request's `read` or `write` has its own event.
        Action::Sql | Action::Ddl => None,
        Action::Read => Some(AuditLevel::Reads),
        // Only a deletion writes to a whole user.
        Action::Write if matches!(resource, Resource::AllData(Some(_))) => {
            Some(AuditLevel::Administration)
        }
        Action::Write | Action::Call => Some(AuditLevel::Writes),
        _ => Some(AuditLevel::Administration),
    }
}
