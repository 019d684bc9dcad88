//! The steps of work on a private copy: locking its database, making the copy, and committing it.

use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog::{CATALOG_WAIT, CatalogHandle};
use cirrus_kv::transactions::Footprint;
use cirrus_limiter::{Limiter, Permit, Tenant};
use cirrus_platform::threads;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{Caller, Command, Done, Reply, SqlCommit, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::routing::key_of_user;
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::{Code, Quarantine};
use cirrus_replication::{Executed, LocalLock, LockOutcome, OwnedSnapshot, Shard};
use cirrus_sql::{DatabaseId, PendingChange, PrivateCopy, Schema};
use prost::Message as _;
use tokio::time::Instant;

use crate::databases::messages::database_message;
use crate::pool::ReadPool;
use crate::quotas::{Claim, Shares, StoredBytes};
use crate::rights::Rights;

/// Statements may take seconds, and a few of those must not keep the short ones waiting.
const THREADS_PER_CORE: usize = 8;
/// A waiter gives up this long before its deadline, so that its client learns why.
const REFUSAL_MARGIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(100);
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
/// A simulation's databases are small, so one of this many changes is staged all the same.
const SIMULATED_STAGING_INTERVAL: u64 = 4;

/// What all private copies on a node share.
pub(crate) struct CopyContext {
    pub(super) limits: SqlLimits,
    pub(super) catalog: Arc<CatalogHandle>,
    pub(super) rights: Arc<Rights>,
    pub(super) shares: Arc<Shares>,
    stored: Arc<StoredBytes>,
    quarantine: Arc<Quarantine>,
    copies: Limiter,
    /// Counts bytes.
    memory: Limiter,
    pool: ReadPool<()>,
}

impl CopyContext {
    pub(crate) fn new(
        limits: SqlLimits,
        catalog: &Arc<CatalogHandle>,
        rights: &Arc<Rights>,
        shares: &Arc<Shares>,
        stored: &Arc<StoredBytes>,
        quarantine: &Arc<Quarantine>,
    ) -> Arc<Self> {
        let catalog = catalog.clone();
        let rights = rights.clone();
        let shares = shares.clone();
        let pool = ReadPool::with_size("statement", THREADS_PER_CORE);
        Arc::new(CopyContext {
            limits,
            catalog,
            rights,
            shares,
            stored: stored.clone(),
            quarantine: quarantine.clone(),
            copies: Limiter::new("SQL transactions", limits.transactions),
            memory: Limiter::new("bytes in SQL transactions", memory_capacity_bytes(&limits)),
            pool,
        })
    }
}

/// The others keep three quarters of the configured memory while one user has the largest change.
fn memory_capacity_bytes(limits: &SqlLimits) -> usize {
    let largest_copy_bytes =
        limits.database_bytes + limits.scaled_to(limits.database_bytes).memory_bytes;
    limits
        .transaction_bytes
        .max(largest_copy_bytes + limits.transaction_bytes / 4 * 3)
}

/// Counts one private copy, or one connection that the leader keeps.
pub(super) struct CopyPermit {
    _place: Permit,
    /// Its weight is in bytes.
    pub(super) memory: Permit,
}

/// Returns how often a user has been erased.
pub(crate) fn erasures_of(rights: &Rights, user: &[u8]) -> Result<u32, Failure> {
    Ok(rights
        .keys()
        .ring()?
        .map_or(0, |ring| ring.generation(ring.leaf(user))))
}

/// A database on its shard's leader, and for whom and until when it is used.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) context: Arc<CopyContext>,
    pub(super) shard: Arc<Shard>,
    pub(super) id: DatabaseId,
    /// `None` for an upgrade, which is the cluster's own work.
    pub(super) caller: Option<Caller>,
    pub(super) deadline: Instant,
    pub(super) erasures: u32,
}

/// What makes a commit happen once.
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
        context: &Arc<CopyContext>,
        shard: &Arc<Shard>,
        id: DatabaseId,
        caller: Option<Caller>,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        id.check(&context.limits)?;
        let erasures = erasures_of(&context.rights, &id.user)?;
        Ok(Target {
            context: context.clone(),
            shard: shard.clone(),
            id,
            caller,
            deadline,
            erasures,
        })
    }

    pub(super) fn claim(&self) -> Claim<'_> {
        Claim::of_caller(self.caller.as_ref(), &self.id.user)
    }

    pub(super) fn permit(&self) -> Result<CopyPermit, Failure> {
        let tenant = Tenant::of_caller_for_user(self.caller.as_ref(), &self.id.user);
        Ok(CopyPermit {
            _place: self.context.copies.try_acquire(tenant)?,
            memory: self.context.memory.try_acquire(tenant)?,
        })
    }

    /// Runs work on another thread, at the caller's cost. If the work crashes, whatever it owns is
    /// leaked, so it must own no lock.
    pub(super) async fn blocking<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Target) -> Result<R, Failure> + Send + 'static,
    ) -> Result<R, Failure> {
        let this = self.clone();
        let measured = move |(): &mut (), _: &_| {
            let code = if this.caller.is_some() {
                Code::Sql(&[])
            } else {
                Code::Upgrade(&this.id.dbname)
            };
            let supervised = || {
                this.context
                    .quarantine
                    .run(&this.claim().suspect(code), || work(&this))?
            };
            this.context.shares.measure(this.claim(), supervised)
        };
        self.context
            .pool
            .run_without_snapshot(
                &self.shard,
                &self.id.user,
                self.deadline,
                || Ok(()),
                measured,
            )
            .await
    }

    /// Waits for work that has the database. Fails with DATABASE_BUSY shortly before the deadline.
    pub(super) async fn wait_for<T>(&self, work: impl Future<Output = T>) -> Result<T, Failure> {
        tokio::time::timeout_at(self.deadline - REFUSAL_MARGIN, work)
            .await
            .map_err(|_| busy())
    }

    /// Locks the database, and waits until all earlier writes are applied. Also returns the earlier
    /// reply, if the id has one.
    pub(super) async fn lock(
        &self,
        id: &CommitId,
    ) -> Result<(LocalLock, Option<reply::Kind>), Failure> {
        let begin = self.command(Step::Begin(Done {}), id, None);
        let key = cirrus_sql::entry_key(&self.id).into();
        match self
            .shard
            .execute_locking(begin, key, self.deadline - REFUSAL_MARGIN)
            .await
        {
            Ok(LockOutcome::Granted(lock, executed)) => Ok((lock, stored_reply(*executed))),
            Ok(LockOutcome::Busy) => Err(busy()),
            // This step changes nothing, so the request can simply be retried.
            Err(failure) if failure.reason == Reason::OutcomeUnknown => Err(Failure {
                reason: Reason::NoLeader,
                ..failure
            }),
            Err(failure) => Err(failure),
        }
    }

    /// Waits until a copy has all acknowledged writes.
    pub(super) async fn await_readable(&self) -> Result<(), Failure> {
        self.shard.read_barrier(self.deadline).await?;
        if self.shard.may_have_locks() {
            self.shard
                .await_unlocked(
                    Footprint::of_key(&key_of_user(&self.id.user)),
                    self.deadline,
                )
                .await?;
        }
        Ok(())
    }

    /// Makes a copy, and returns the dbname's schema with it. Blocks.
    pub(super) fn copy(&self) -> Result<(PrivateCopy, Option<Arc<Schema>>), Failure> {
        let CopyContext {
            catalog, limits, ..
        } = &*self.context;
        let snapshot = OwnedSnapshot::of(self.shard.state());
        let head = self.shard.clock().head_now(&snapshot)?;
        head.own_slots.map_or(Ok(()), |own| {
            own.check([cirrus_proto::v1::SlotRange::of_user(&self.id.user)])
        })?;
        let schema = catalog.schema(&self.id.dbname, head.catalog_index, CATALOG_WAIT, limits)?;
        Ok((
            PrivateCopy::open(Arc::new(snapshot), self.id.clone(), *limits, head.clock_ms)?,
            schema,
        ))
    }

    /// Stores a change. Returns `reply`, or what was stored earlier with this id.
    pub(super) async fn commit(
        &self,
        mut change: PendingChange,
        id: &CommitId,
        reply: Option<reply::Kind>,
    ) -> Result<Option<reply::Kind>, Failure> {
        let page_set = rand::random::<u64>().max(1);
        let bytes_max = self.shard.limits().write_set_bytes;
        let is_staged = !change.fits(bytes_max)
            || threads::are_simulated() && page_set.is_multiple_of(SIMULATED_STAGING_INTERVAL);
        if is_staged {
            change = self.check_quota(change).await?;
        }

        let staged = is_staged.then(|| StagedSet {
            target: self.clone(),
            page_set,
        });
        while let Some(staged) = &staged {
            let part;
            (part, change) = self
                .blocking(move |_| Ok((change.next_part(bytes_max)?, change)))
                .await?;
            let Some(part) = part else { break };
            self.context
                .shares
                .charge_bytes(self.claim(), part.encoded_len(), true);
            let began = Instant::now();
            self.shard
                .execute(staged.command(Step::Stage(part)), self.deadline)
                .await?;
            // Parts without a pause between them leave the replicas no time to flush, and then
            // other users wait.
            tokio::time::sleep((began.elapsed() / 2).min(PAUSE_MAX)).await;
        }
        self.send(
            Step::Change(Box::new(change.into_message(page_set))),
            id,
            reply,
        )
        .await
    }

    /// Refuses a change before its pages are replicated, if the executor would refuse the switch to
    /// them.
    async fn check_quota(&self, change: PendingChange) -> Result<PendingChange, Failure> {
        let limit = self
            .context
            .rights
            .policy()
            .quota(&self.id.user)
            .map_or(0, |quota| quota.stored_bytes);
        let is_upgrade = self.caller.is_none();
        if limit == 0 || is_upgrade {
            return Ok(change);
        }

        self.blocking(move |target| {
            let growth = change.staged_growth_bytes()?;
            target.context.stored.check_growth(
                target.shard.id(),
                &target.id.user,
                growth,
                limit,
            )?;
            Ok(change)
        })
        .await
    }

    /// Has the executor take a step. Returns `reply`, or what was stored earlier with this id.
    pub(super) async fn send(
        &self,
        step: Step,
        id: &CommitId,
        reply: Option<reply::Kind>,
    ) -> Result<Option<reply::Kind>, Failure> {
        self.shard
            .execute(self.command(step, id, reply), self.deadline)
            .await
            .map(stored_reply)
    }

    fn command(&self, step: Step, id: &CommitId, reply: Option<reply::Kind>) -> Command {
        let commit = SqlCommit {
            request_id: id.request_id.clone(),
            origin: Command {
                kind: id.origin.clone(),
                caller: None,
            }
            .encode_to_vec()
            .into(),
            reply: Reply { kind: reply }.encode_to_vec().into(),
            ..self.step(step)
        };
        Command {
            kind: Some(Kind::SqlCommit(Box::new(commit))),
            caller: self.caller.clone(),
        }
    }

    fn step(&self, step: Step) -> SqlCommit {
        let database = Some(database_message(&self.id));
        let is_upgrade = self.caller.is_none();
        SqlCommit {
            database,
            step: Some(step),
            is_upgrade,
            erasures: self.erasures,
            ..Default::default()
        }
    }
}

fn busy() -> Failure {
    Failure::new(
        Reason::DatabaseBusy,
        "database is locked: by another transaction, or by its upgrade",
    )
}

/// Returns the client's reply that a step has stored or found, if any.
fn stored_reply(executed: Executed) -> Option<reply::Kind> {
    executed
        .reply
        .kind
        .filter(|kind| !matches!(kind, reply::Kind::Done(_)))
}

/// Pages that are being staged. However their commit ends, they are deleted unless the database
/// uses them.
struct StagedSet {
    target: Target,
    page_set: u64,
}

impl StagedSet {
    /// The command has no caller, since the pages count towards a quota only once the database uses
    /// them.
    fn command(&self, step: Step) -> Command {
        Command::own(Kind::SqlCommit(Box::new(SqlCommit {
            page_set: self.page_set,
            ..self.target.step(step)
        })))
    }
}

impl Drop for StagedSet {
    fn drop(&mut self) {
        let shard = self.target.shard.clone();
        let command = self.command(Step::Discard(Done {}));
        // If this fails, the leader deletes the pages later, as abandoned ones.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                shard
                    .execute(command, Instant::now() + DISCARD_TIMEOUT)
                    .await
            });
        }
    }
}
