//! The steps of work on a private copy: locking its database, making the copy, and committing it.

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Action, Resource};
use cirrus_diagnosis::{Registration, listing};
use cirrus_evaluator::{Claim, without_effect};
use cirrus_kv::transactions::Footprint;
use cirrus_limiter::{Permit, Tenant};
use cirrus_platform::chance::Seed;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{Command, Done, Reply, SqlCommit, reply};
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::{Activity, ActivityKind, RequestId, SlotRange};
use cirrus_proto::{Failure, OwnedPrincipal, Principal, Reason};
use cirrus_quarantine::Code;
use cirrus_replication::{Executed, LocalLock, LockOutcome, OwnedSnapshot, Shard};
use cirrus_sql::{DatabaseId, PendingChange, PrivateCopy, Schema};
use prost::Message as _;
use tokio::time::Instant;

use super::staged_set::StagedSet;
use crate::context::SqlContext;
use crate::databases::messages::database_message;
use crate::databases::schema_of;

/// A waiter gives up this long before its deadline, so that its client learns why.
const REFUSAL_MARGIN: Duration = Duration::from_millis(50);
/// A simulation's databases are small, so one of this many changes is staged all the same.
const SIMULATED_STAGING_INTERVAL: u64 = 4;

/// Counts one private copy, or one connection that the leader keeps.
pub(super) struct CopyPermit {
    _place: Permit,
    /// Its weight is in bytes.
    pub(super) memory: Permit,
}

/// A database on its shard's leader, and for whom and until when it is used.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) context: Arc<SqlContext>,
    pub(super) shard: Arc<Shard>,
    pub(super) id: DatabaseId,
    /// An upgrade is the cluster's own work, and all other work is a client's.
    principal: OwnedPrincipal,
    pub(super) deadline: Instant,
    /// How often the user had been erased when the work began.
    pub(super) erasures: u32,
}

/// A database that is locked until this is dropped.
pub(super) struct Locked {
    pub(super) lock: LocalLock,
    /// The reply that is stored with the commit's id, if that has been used.
    pub(super) earlier_reply: Option<reply::Kind>,
}

/// A new copy of a database, and the schema of its dbname.
pub(super) struct CopyAndSchema {
    pub(super) copy: PrivateCopy,
    pub(super) schema: Option<Arc<Schema>>,
}

/// Identifies a commit, so that a retry gets the stored reply instead of committing twice. The
/// default has no request id.
#[derive(Default)]
pub(super) struct CommitId {
    pub(super) request_id: Option<RequestId>,
    /// The request to which the id belongs.
    pub(super) origin: Option<Kind>,
}

impl CommitId {
    pub(super) fn of(command: &Command) -> CommitId {
        let description = cirrus_kv::describe(command);
        CommitId {
            request_id: description.request_id().cloned(),
            origin: description.without_request_id(),
        }
    }
}

impl Target {
    pub(super) fn new(
        context: &Arc<SqlContext>,
        shard: &Arc<Shard>,
        id: DatabaseId,
        principal: Principal<'_>,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        id.check(&context.limits)?;
        let erasures = context.node.rights.erasures_of(&id.user)?;
        Ok(Target {
            context: context.clone(),
            shard: shard.clone(),
            id,
            principal: principal.into_owned(),
            deadline,
            erasures,
        })
    }

    fn is_upgrade(&self) -> bool {
        matches!(self.principal, OwnedPrincipal::Cluster)
    }

    pub(super) fn principal(&self) -> Principal<'_> {
        self.principal.as_principal()
    }

    /// Whether the database may be changed. A denial leaves nothing in the audit log.
    pub(super) fn may_write(&self) -> bool {
        let Principal::Client(caller) = self.principal() else {
            return true;
        };
        let resource = Resource::Database(&self.id.user, &self.id.dbname);
        let policy = self.context.node.rights.policy();
        let decision = policy.decide(caller, Action::Write, &resource);
        decision.allowed
    }

    pub(super) fn claim(&self) -> Claim<'_> {
        Claim::new(self.principal.as_principal(), &self.id.user)
    }

    /// Counts a request, after waiting for its turn.
    pub(super) async fn admit(&self) -> Result<(), Failure> {
        let node = &self.context.node;
        node.shares
            .enter(self.claim(), &node.rights.policy(), self.deadline)
            .await?;
        Ok(())
    }

    /// Lets operators see and kill work on the database, until the result is dropped.
    pub(super) fn register(
        &self,
        kind: ActivityKind,
        description: String,
        lock: Option<&LocalLock>,
    ) -> Registration {
        let activity = self.context.node.quarantine.monitor().register(Activity {
            shard_id: self.shard.id(),
            dbname: self.id.dbname.clone(),
            description,
            ..listing(kind, self.principal(), &self.id.user)
        });
        if let Some(lock) = lock {
            activity.set_lock(lock.id());
        }
        activity
    }

    /// Reserves a place and memory for one private copy. Fails at once if the node's limit or the
    /// caller's share is used up.
    pub(super) fn permit(&self) -> Result<CopyPermit, Failure> {
        let tenant = Tenant::of_principal_for_user(self.principal.as_principal(), &self.id.user);
        Ok(CopyPermit {
            _place: self.context.copies.try_acquire(tenant)?,
            memory: self.context.memory.try_acquire(tenant)?,
        })
    }

    /// Runs blocking work on another thread, through the quarantine, and charges its processor time
    /// to the caller. If the work crashes, whatever it owns is leaked, so it must own no lock.
    pub(super) async fn blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Target) -> Result<R, Failure> + Send + 'static,
    ) -> Result<R, Failure> {
        let target = self.clone();
        let measured = move |(): &mut (), _: &_| {
            let context = &target.context;
            let code = if target.is_upgrade() {
                Code::Upgrade(&target.id.dbname)
            } else {
                Code::Sql(&[])
            };
            let supervised = || {
                let claim = target.claim();
                context
                    .node
                    .quarantine
                    .run(&claim.suspect(code), || work(&target))?
            };
            context.node.shares.measure(target.claim(), supervised)
        };

        let pool = &self.context.pool;
        pool.run_without_snapshot(
            &self.shard,
            &self.id.user,
            self.deadline,
            || Ok(()),
            measured,
        )
        .await
    }

    /// Waits for other work that keeps the database busy, such as its upgrade. Fails with
    /// DATABASE_BUSY shortly before the deadline.
    pub(super) async fn wait_for<T>(&self, work: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::time::timeout_at(self.deadline - REFUSAL_MARGIN, work)
            .await
            .map_err(|_| busy())
    }

    /// Waits while the shard is being handed over or split, but only until shortly before the
    /// deadline.
    pub(super) async fn wait_until_resumed(&self) {
        let quiescence = self.shard.quiescence();
        quiescence
            .wait_until_resumed(self.deadline - REFUSAL_MARGIN)
            .await;
    }

    /// Locks the database, and waits until all earlier writes are applied.
    pub(super) async fn lock(&self, commit_id: &CommitId) -> Result<Locked, Failure> {
        let begin = self.command(Step::Begin(Done {}), commit_id, None);
        let key = cirrus_sql::entry_key(&self.id).into();
        let deadline = self.deadline - REFUSAL_MARGIN;

        match self.shard.execute_locking(begin, key, deadline).await {
            Ok(LockOutcome::Granted(lock, executed)) => Ok(Locked {
                lock,
                earlier_reply: stored_reply(*executed),
            }),
            Ok(LockOutcome::Busy) => Err(busy()),
            Err(failure) => Err(without_effect(failure)),
        }
    }

    /// Has the shard's executor run a one-shot transaction, once the database is not locked.
    /// Returns `None` if the executor declines.
    pub(super) async fn run_one_shot(
        &self,
        kind: Kind,
        seed: Seed,
    ) -> Result<Option<reply::Kind>, Failure> {
        let command = Command::new(self.principal(), kind);
        let deadline = self.deadline - REFUSAL_MARGIN;
        match self
            .shard
            .execute_unless_busy(command, seed, deadline)
            .await?
        {
            Some(executed) => Ok(stored_reply(executed)),
            None => Err(busy()),
        }
    }

    /// Waits until this replica has applied all acknowledged writes, so that a copy made afterwards
    /// includes them.
    pub(super) async fn await_readable(&self) -> Result<(), Failure> {
        self.shard.read_barrier(self.deadline).await?;

        // A transaction across shards that has locked the user may have been acknowledged already.
        if self.shard.may_have_locks() {
            let footprint = Footprint::of_key(&key_of_user(&self.id.user));
            self.shard.await_unlocked(footprint, self.deadline).await?;
        }
        Ok(())
    }

    /// Opens a private copy of the database on a snapshot of the shard, and looks up its schema.
    /// Fails if a split has moved the user to another shard. Blocks.
    pub(super) fn copy(&self) -> Result<CopyAndSchema, Failure> {
        let limits = &self.context.limits;

        let snapshot = OwnedSnapshot::of(self.shard.state());
        let head = self.shard.clock().head_now(&snapshot)?;
        if let Some(own_slots) = head.own_slots {
            own_slots.check([SlotRange::of_user(&self.id.user)])?;
        }

        let catalog = self.context.node.required_catalog(&head)?;
        let schema = schema_of(&catalog, &self.id.dbname)?;
        let copy = PrivateCopy::open(Arc::new(snapshot), self.id.clone(), *limits, head.clock_ms)?;
        Ok(CopyAndSchema { copy, schema })
    }

    /// Stores a private copy's change in the shard. If it is too large for one command, its pages
    /// are staged in several commands first. Returns `reply`, or the earlier reply if `commit_id`
    /// has been used before. With `unlocks`, the next writer gets that lock as soon as the change
    /// has its place in the log.
    pub(super) async fn commit(
        &self,
        change: PendingChange,
        unlocks: Option<&LocalLock>,
        commit_id: &CommitId,
        reply: Option<reply::Kind>,
    ) -> Result<Option<reply::Kind>, Failure> {
        // The id is never 0, which stands for pages that were never staged.
        let page_set = rand::random::<u64>().max(1);
        let write_set_bytes = self.shard.limits().write_set_bytes;
        let is_staged_for_test =
            threads::are_simulated() && page_set.is_multiple_of(SIMULATED_STAGING_INTERVAL);
        let needs_staging = !change.fits(write_set_bytes) || is_staged_for_test;

        // This must outlive the last step, since dropping it discards pages that are not in use.
        let staged_set;
        let message = if needs_staging {
            staged_set = StagedSet {
                target: self.clone(),
                page_set,
            };
            staged_set.stage(change).await?
        } else {
            change.into_message()
        };

        let step = Step::Change(Box::new(message));
        let Some(lock) = unlocks else {
            return self.send(step, commit_id, reply).await;
        };
        let command = self.command(step, commit_id, reply);
        let executed = self
            .shard
            .execute_unlocking(command, lock, self.deadline)
            .await?;
        Ok(stored_reply(executed))
    }

    /// Checks a large change against the user's storage quota, so that no pages are replicated for
    /// a commit that the executor would refuse. Upgrades are exempt.
    pub(super) fn check_quota(&self, growth_bytes: i64) -> Result<(), Failure> {
        let node = &self.context.node;
        let limit_bytes = node.rights.quota_bytes(&self.id.user);
        let has_quota = limit_bytes > 0;
        if !has_quota || self.is_upgrade() {
            return Ok(());
        }
        node.stored
            .check_growth(self.shard.id(), &self.id.user, growth_bytes, limit_bytes)
    }

    /// Records in the database's entry why its upgrade has failed.
    pub(super) async fn record_upgrade_failure(&self, failure: Failure) -> Result<(), Failure> {
        let step = Step::UpgradeFailure(failure.into());
        self.send(step, &CommitId::default(), None).await?;
        Ok(())
    }

    /// Sends one step of a commit to the shard's executor, and waits for it. Returns `reply`, or
    /// the earlier reply if `commit_id` has been used before.
    pub(super) async fn send(
        &self,
        step: Step,
        commit_id: &CommitId,
        reply: Option<reply::Kind>,
    ) -> Result<Option<reply::Kind>, Failure> {
        let command = self.command(step, commit_id, reply);
        let executed = self.shard.execute(command, self.deadline).await?;
        Ok(stored_reply(executed))
    }

    fn command(&self, step: Step, commit_id: &CommitId, reply: Option<reply::Kind>) -> Command {
        let reply = Reply { kind: reply };
        let commit = SqlCommit {
            request_id: commit_id.request_id.clone(),
            origin: Command::encode_kind(commit_id.origin.clone()).into(),
            reply: reply.encode_to_vec().into(),
            ..self.step_message(step)
        };

        let kind = Kind::SqlCommit(Box::new(commit));
        Command::new(self.principal.as_principal(), kind)
    }

    /// Returns a message with the fields that all steps have.
    pub(super) fn step_message(&self, step: Step) -> SqlCommit {
        SqlCommit {
            database: Some(database_message(&self.id)),
            step: Some(step),
            is_upgrade: self.is_upgrade(),
            erasures: self.erasures,
            ..Default::default()
        }
    }
}

fn busy() -> Failure {
    Failure::new(
        Reason::DatabaseBusy,
        "database is locked: another transaction or a schema upgrade holds the lock; retry later",
    )
}

/// Returns the client's reply that a step has stored or found, if any.
fn stored_reply(executed: Executed) -> Option<reply::Kind> {
    match executed.reply.kind {
        Some(reply::Kind::Done(_)) => None,
        kind => kind,
    }
}
