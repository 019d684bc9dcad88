//! The evaluator of one shard. Runs key-value commands, procedure calls, schedules, SQL and, on
//! shard 0, the catalog's commands. A command with a request id takes effect at most once.

mod guarded;
mod participant;
mod restores;
mod scheduled;
mod suspects;
mod timers;
mod yielding;

use std::borrow::Cow;
use std::sync::Arc;

use cirrus_catalog::{
    self as catalog, CATALOG_SHARD, CatalogHandle, library_changes, rollouts, schedules, schemas,
};
use cirrus_kv::sessions::{self, Admission};
use cirrus_kv::transactions::Boundary;
use cirrus_kv::{Cost, ShardHead, Transaction, describe, erasures, evaluate, has_sql, split};
use cirrus_lua::CallControl;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{self as pb, Command, Reply, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::CallResponse;
use cirrus_proto::{Failure, Principal, Reason};
use cirrus_quarantine::{Leak, Quarantine, Suspect};
use cirrus_redis_commands::RunMode;
use cirrus_replication::{Attempt, Evaluated, Evaluator, Outcome, Stopped, ThreadKind};
use prost::Message as _;

use self::participant::Participant;
use self::yielding::Yielding;
use crate::calls::{CallContext, CallRunner};
use crate::databases::messages::failure_reply;
use crate::databases::{Owner, Schemas, SqlCommands};
use crate::quotas::{Shares, StoredBytes};
use crate::rights::Rights;
use crate::sql_transactions::{Gate, erasures_of};

/// A batch or a transaction leaves the runtime's thread if it has more values than this.
const SHARED_VALUES_MAX: usize = 512;

/// One shard's evaluator. It owns the shard's Luau VMs and open SQLite databases.
pub(crate) struct ShardEvaluator {
    shard_id: u32,
    calls: CallRunner,
    sql: SqlCommands,
    /// Created for the first of Redis's commands.
    redis: Option<Box<crate::redis::Runner>>,
    catalog: Arc<CatalogHandle>,
    rights: Arc<Rights>,
    shares: Arc<Shares>,
    stored: Arc<StoredBytes>,
    quarantine: Arc<Quarantine>,
    yielding: Yielding,
}

impl Leak for ShardEvaluator {
    fn leak(&mut self) {
        self.calls.leak();
        self.sql.leak();
    }
}

impl ShardEvaluator {
    pub(crate) fn new(shard_id: u32, context: &CallContext, sql: SqlLimits, gate: Gate) -> Self {
        let catalog = context.catalog.clone();
        let sql = SqlCommands::new(
            Owner::Shard(shard_id),
            sql,
            Schemas::Catalog(catalog.clone()),
        )
        .with_gate(gate);
        let CallContext {
            rights,
            shares,
            stored,
            quarantine,
            ..
        } = context.clone();
        ShardEvaluator {
            shard_id,
            calls: CallRunner::new(shard_id, context),
            sql,
            catalog,
            rights,
            shares,
            stored,
            quarantine,
            redis: None,
            yielding: Yielding::default(),
        }
    }

    /// Returns the handle with which other threads can watch and kill the running call.
    pub(crate) fn control(&self) -> Arc<CallControl> {
        self.calls.control()
    }

    /// Runs users' code through the quarantine. If this fails, the transaction must not be used any
    /// more.
    #[inline]
    fn supervised<R>(
        &mut self,
        suspect: &Suspect<'_>,
        work: impl FnOnce(&mut Self) -> R,
    ) -> Result<R, Failure> {
        Arc::clone(&self.quarantine).run_with(suspect, self, work)
    }

    #[inline]
    fn run_supervised(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        match suspects::of_command(command) {
            Some(suspect) => self.supervised(&suspect, |evaluator| {
                evaluator.run(command, transaction, thread)
            })?,
            None => self.run(command, transaction, thread),
        }
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    fn run(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        let Some(kind) = command.kind.as_ref() else {
            return Err(Failure::invalid_field("kind", "no command is set").into());
        };
        Ok(evaluated(match kind {
            Kind::Call(request) if request.dry_run => reply::Kind::Call(self.calls.dry_run(
                command.principal(),
                request,
                transaction,
                thread,
                &mut self.sql,
            )?),
            Kind::Call(request) => {
                let (response, version) = self.calls.call(
                    command.principal(),
                    request,
                    transaction,
                    thread,
                    &mut self.sql,
                )?;
                let procedure = response
                    .failure
                    .is_none()
                    .then(|| (request.procedure.clone(), version));
                return Ok(Evaluated {
                    procedure,
                    ..evaluated(reply::Kind::Call(response))
                });
            }
            Kind::ReadCall(read) => {
                let request = read
                    .request
                    .as_ref()
                    .ok_or_else(|| Failure::invalid_field("request", "must be set"))?;
                match self.calls.read(
                    command.principal(),
                    request,
                    read.reports_reads,
                    transaction,
                    &mut self.sql,
                )? {
                    (response, None) => reply::Kind::Call(response),
                    (response, reads) => reply::Kind::CallWithReads(pb::CallWithReads {
                        response: Some(response),
                        reads,
                    }),
                }
            }
            Kind::Lock(request) => {
                self.sql
                    .gate
                    .as_mut()
                    .map_or(Ok(()), |gate| gate.check_lock(request, transaction))?;
                reply::Kind::Locked(self.participant().lock(request, transaction)?)
            }
            Kind::Release(request) => {
                let released = self.participant().release(request, transaction)?;
                let procedure = request
                    .origin
                    .as_ref()
                    .map(|origin| (origin.procedure.clone(), origin.library_version));
                return Ok(Evaluated {
                    procedure,
                    ..evaluated(reply::Kind::Released(released))
                });
            }
            Kind::RunSchedule(request) => return self.run_schedule(request, transaction, thread),
            Kind::RunTimer(request) => return timers::run(self, request, transaction, thread),
            Kind::SweepLeftovers(_) => reply::Kind::Sweep(split::sweep_leftovers(transaction)?),
            Kind::SweepPages(_) => {
                let before = transaction.savepoint();
                let outcome = crate::sweep_pages(transaction)?;
                self.stored.count_swept(
                    self.shard_id,
                    &self.rights.policy(),
                    transaction,
                    before,
                )?;
                reply::Kind::Sweep(outcome)
            }
            Kind::Redis(request) => {
                let runner = self.redis.get_or_insert_default();
                let mode = if thread == ThreadKind::Shared {
                    RunMode::SharedThread
                } else {
                    RunMode::OwnThread
                };
                reply::Kind::Redis(crate::redis::run(
                    runner,
                    &self.rights,
                    &self.quarantine,
                    (command, request),
                    transaction,
                    mode,
                )?)
            }
            Kind::RestoreUser(request) => self.restore_user(request, transaction)?,
            Kind::RemoveErased(request) => {
                self.forget_erased(&request.user);
                restores::remove_erased(request, transaction)?
            }
            Kind::Batch(request) if has_sql(request) => self.sql.batch(request, transaction)?,
            Kind::SqlExecute(command) => self.sql.execute(command, transaction)?,
            Kind::SqlRemove(command) => self.sql.remove(command, transaction)?,
            Kind::SqlImport(command) => self.sql.import(command, transaction)?,
            Kind::SqlUpgrade(command) => self.sql.upgrade(command, transaction)?,
            Kind::SqlCommit(commit) => self.sql.commit(
                commit,
                erasures_of(&self.rights, describe(command).scope().user())?,
                transaction,
            )?,
            Kind::SqlRun(_) => {
                return Err(
                    Failure::internal("a connection's statement has reached the executor").into(),
                );
            }
            Kind::Put(_)
            | Kind::Delete(_)
            | Kind::Increment(_)
            | Kind::ChangeItem(_)
            | Kind::Batch(_)
            | Kind::Transact(_)
            | Kind::SweepExpired(_)
            | Kind::AdvanceTimers(_)
            | Kind::ChangeTimers(_)
            | Kind::SplitShard(_)
            | Kind::Resolve(_)
            | Kind::ForgetCommit(_)
            | Kind::NoteArchive(_) => {
                return Ok(Evaluated {
                    reply: evaluate(command, transaction)?,
                    procedure: None,
                });
            }
            Kind::RequireCatalog(request) => self.require_catalog(request, transaction)?,
            Kind::Load(request) => restores::load(request, transaction)?,
            Kind::CreateCluster(request) => catalog::create_cluster(request, transaction)?,
            Kind::RegisterNode(request) => catalog::register_node(request, transaction)?,
            Kind::ChangeLayout(request) => catalog::change_layout(request, transaction)?,
            Kind::ChangeBackups(request) => catalog::change_backups(request, transaction)?,
            Kind::ReplaceRecord(request) => catalog::replace_record(request, transaction)?,
            Kind::UploadLibrary(request) => library_changes::upload(request, transaction)?,
            Kind::DeleteLibrary(request) => library_changes::delete(request, transaction)?,
            Kind::ActivateLibrary(request) => library_changes::activate(request, transaction)?,
            Kind::RollbackLibrary(request) => library_changes::rollback(request, transaction)?,
            Kind::SetLibraryLimits(request) => library_changes::set_limits(request, transaction)?,
            Kind::ScheduleProcedure(request) => schedules::create(request, transaction)?,
            Kind::DeleteSchedule(request) => schedules::delete(request, transaction)?,
            Kind::SqlPutSchema(request) => {
                let put = || {
                    schemas::put(
                        request,
                        transaction,
                        self.sql.limits(),
                        self.catalog.feature_level(),
                    )
                };
                self.quarantine
                    .run(&Suspect::definition(&request.encode_to_vec()), put)??
            }
            Kind::SqlChangeRollout(request) => rollouts::change(request, transaction)?,
            Kind::SqlAdvanceRollout(page) => rollouts::advance(page, transaction)?,
            Kind::SqlPutSphivedbSettings(request) => {
                schemas::put_sphivedb_settings(request, transaction)?
            }
        }))
    }

    fn participant(&self) -> Participant<'_> {
        Participant {
            shard_id: self.shard_id,
            rights: &self.rights,
            stored: &self.stored,
        }
    }

    fn require_catalog(
        &self,
        request: &pb::RequireCatalog,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        self.catalog.check_applied(request.catalog_index)?;
        if request.replaces {
            transaction.require_nothing();
        }
        for (leaf, generation) in &request.erasures {
            erasures::note(transaction, *leaf, *generation)?;
        }
        transaction.require_catalog(request.catalog_index);
        if request.security {
            transaction.require_security(request.catalog_index);
        }
        Ok(reply::Kind::Done(pb::Done {}))
    }

    fn admit_and_run(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        if let Admission::Repeat(reply) = sessions::admit(transaction, command)? {
            return Ok(Evaluated {
                reply: *reply,
                procedure: None,
            });
        }
        let before = transaction.savepoint();
        let evaluated = match self.run_supervised(command, transaction, thread) {
            Ok(evaluated) => evaluated,
            // If the request has an id, a procedure's answer is stored under it, even if the answer
            // is an error.
            Err(Stopped::Failed(failure))
                if is_procedures_answer(Some(failure.reason))
                    && sessions::request_id(command).is_some() =>
            {
                transaction.rollback_to(before);
                Evaluated {
                    reply: failure_reply(failure),
                    procedure: None,
                }
            }
            // A database could not be upgraded to its schema. Store only a record of this failure.
            // The request's id stays unused, so that the client can repeat the request after the
            // schema is fixed.
            Err(Stopped::Failed(failure)) if failure.reason == Reason::SchemaUpgradeFailed => {
                transaction.rollback_to(before);
                self.sql.record_upgrade_failure(transaction, &failure)?;
                return Ok(Evaluated {
                    reply: failure_reply(failure),
                    procedure: None,
                });
            }
            Err(stopped) => return Err(stopped),
        };
        if let Some(reply::Kind::Call(CallResponse {
            failure: Some(failure),
            ..
        })) = &evaluated.reply.kind
            && !is_procedures_answer(Reason::parse(&failure.reason))
        {
            return Ok(evaluated);
        }
        if matches!(&command.kind, Some(Kind::SqlCommit(commit)) if matches!(commit.step, Some(pb::sql_commit::Step::Begin(_))))
        {
            return Ok(evaluated);
        }
        // Its client either gets this reply, or ignores it and sends an attempt whose reply is
        // stored. Idle workers thus write nothing.
        if matches!(&command.kind, Some(Kind::Redis(request)) if request.is_first_attempt)
            && transaction.write_set_bytes() == 0
        {
            return Ok(evaluated);
        }
        sessions::remember(transaction, command, &evaluated.reply)?;
        Ok(evaluated)
    }

    #[inline]
    fn dispatch(
        &mut self,
        command: &Arc<Command>,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        let properties = describe(command).properties();
        if !properties.shards.include(self.shard_id) {
            return Err(Failure::internal(format!(
                "shard {} does not evaluate this command",
                self.shard_id
            ))
            .into());
        }
        // These commands bring the rights and the keys, so they cannot wait for them.
        let brings_rights =
            self.shard_id == CATALOG_SHARD || matches!(command.kind, Some(Kind::RequireCatalog(_)));
        if brings_rights && matches!(command.principal(), Principal::Cluster) {
            self.run_unguarded(command, transaction, attempt.thread)
        } else if yielding::may_yield(command) {
            self.run_in_slice(command, transaction, attempt)
        } else if matches!(command.kind, Some(Kind::Call(_))) {
            self.run_call(command, transaction, attempt)
        } else {
            self.run_guarded(command, transaction, attempt)
        }
    }

    fn run_unguarded(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Outcome {
        match &command.kind {
            Some(Kind::Call(request)) if request.dry_run => {
                self.run_supervised(command, transaction, thread)
            }
            _ => self.admit_and_run(command, transaction, thread),
        }
    }
}

impl Evaluator for ShardEvaluator {
    fn evaluate(
        &mut self,
        command: &Arc<Command>,
        transaction: &mut Transaction<'_>,
        attempt: Attempt,
    ) -> Outcome {
        let start = transaction.savepoint();
        self.redis
            .iter_mut()
            .for_each(|redis| redis.begin_command(transaction));
        let evaluated = self.dispatch(command, transaction, attempt);
        if let Some(redis) = &mut self.redis
            && evaluated.is_ok()
            && !transaction.is_discarded()
        {
            redis.end_command(transaction, start);
        }

        // A procedure may have caught the error with which the gate has ended its request.
        match self
            .sql
            .gate
            .as_mut()
            .and_then(|gate| gate.take_deferral(command))
        {
            Some(deferral) => Err(deferral.into()),
            None => evaluated,
        }
    }

    fn boundary(&self, head: &ShardHead) -> Result<Boundary, Failure> {
        self.catalog.boundary(self.shard_id, head)
    }

    fn sealed_for<'a>(
        &self,
        command: &'a Command,
        effect: &'a pb::Effect,
    ) -> Option<Cow<'a, [u8]>> {
        cirrus_kv::tables::sealed_for(command, effect)
    }

    fn may_run_long(&self, command: &Command) -> bool {
        match describe(command).properties().cost {
            Cost::Small => false,
            Cost::Values(count) => count > SHARED_VALUES_MAX,
            Cost::Procedure => match &command.kind {
                Some(Kind::Call(request)) => !self.calls.is_quick(request),
                Some(Kind::Redis(request)) => !request.scripts.is_empty(),
                _ => true,
            },
            Cost::Sql | Cost::Long => true,
        }
    }
}

fn evaluated(kind: reply::Kind) -> Evaluated {
    Evaluated {
        reply: Reply { kind: Some(kind) },
        procedure: None,
    }
}

fn is_procedures_answer(reason: Option<Reason>) -> bool {
    matches!(
        reason,
        Some(Reason::ProcedureFailed | Reason::ProcedureReturnedNothing)
    )
}
