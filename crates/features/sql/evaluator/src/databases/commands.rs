//! Runs the commands that change databases, for a shard's executor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_catalog::{CATALOG_WAIT, CatalogHandle, CatalogSnapshot};
use cirrus_kv::{Deferral, Transaction, WaitLimit, evaluate_batch, named_database};
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{self as pb, reply};
use cirrus_proto::limits::{SqlLimits, check_response_bytes};
use cirrus_proto::v1::{
    BatchRequest, SqlConnection, SqlDatabase, SqlExecuteResponse, SqlResult, SqlStatement,
};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::Leak;
use cirrus_sql::{
    CommandChanges, ConnectionPool, DatabaseId, Databases, DoubleQuotes, OneShotOutcome, Prepared,
    Removal, Request, ResultSet, Schema, Spent, Staging, Visibility, blame_upgrade,
};
use prost::Message as _;
use tokio::time::Instant;

use super::calls::CallUsage;
use super::messages::{self, database_id, import_part, results};
use super::metrics::{RequestKind, SqlMeters};
use super::schema_of;
use crate::transactions::Gate;

/// Where the databases' schemas come from.
pub(crate) enum Schemas {
    Catalog(Arc<CatalogHandle>),
    /// A fixed set of schemas, for library tests, which run without a cluster.
    Fixed(SchemasByDbname),
    /// For a shadow's run: those of the catalog, except for the ones that its release changes.
    Shadow {
        catalog: Arc<CatalogSnapshot>,
        changed: SchemasByDbname,
    },
}

/// Schemas that do not change.
pub type SchemasByDbname = Arc<BTreeMap<String, Arc<Schema>>>;

/// Lets a call yield if it meets a database whose upgrade is slow. The call's own time is short,
/// but that of an upgrade is not.
pub(crate) struct CallUpgrades {
    /// How long an upgrade may hold up the shard.
    pub(crate) slice: Option<Duration>,
    /// An upgrade that has run on a snapshot.
    pub(crate) prepared: Option<(DatabaseId, Prepared)>,
}

impl CallUpgrades {
    /// Prepares for one of a call's SQL requests: applies the database's upgrade if that has
    /// already run on a snapshot, and sets the time slice for any upgrade that the request itself
    /// triggers.
    fn begin_request(
        &mut self,
        databases: &mut Databases,
        id: &DatabaseId,
        schema: &Schema,
        staging: Staging,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        let prepared = self.prepared.take_if(|(database, _)| database == id);
        if let Some((_, prepared)) = prepared {
            databases.begin_call(self.slice, Some(prepared));
            databases.upgrade(transaction, id, schema, staging)?;
        }
        databases.begin_call(self.slice, None);
        Ok(())
    }
}

/// The node's pool of connections, as an executor or a reader uses it.
#[derive(Clone)]
pub(crate) struct SharedPool {
    pub(crate) pool: Arc<ConnectionPool>,
    pub(crate) visibility: Visibility,
}

impl SharedPool {
    pub(crate) fn databases(&self, limits: SqlLimits) -> Result<Databases, Failure> {
        Databases::with_pool(limits, self.pool.clone(), self.visibility)
    }
}

/// Returns the databases, which are created at their first use.
fn open<'d>(
    databases: &'d mut Option<Databases>,
    pool: Option<&SharedPool>,
    limits: SqlLimits,
) -> Result<&'d mut Databases, Failure> {
    match (databases, pool) {
        (Some(databases), _) => Ok(databases),
        (none, Some(pool)) => Ok(none.insert(pool.databases(limits)?)),
        (none, None) => Ok(none.insert(Databases::new(limits)?)),
    }
}

/// Records that a database's upgrade has failed, and runs the request as a query without it: such a
/// database stays readable. Adds the query's cost to `spent`.
fn query_old_version(
    databases: &mut Databases,
    request: Request<'_>,
    upgrade_failure: Failure,
    spent: &mut Spent,
    transaction: &mut Transaction<'_>,
) -> Result<Vec<ResultSet>, Failure> {
    databases.record_upgrade_failure(transaction, request.database, &upgrade_failure)?;

    let without_schema = Request {
        schema: None,
        ..request
    };
    let outcome = databases.query_within(transaction, without_schema);
    *spent += databases.spent();
    outcome.map_err(|failure| blame_upgrade(upgrade_failure, failure))
}

/// One shard's databases.
pub(crate) struct SqlCommands {
    pub(super) limits: SqlLimits,
    schemas: Schemas,
    /// `None` if the databases have a pool of their own.
    pool: Option<SharedPool>,
    databases: Option<Databases>,
    /// The database whose upgrade just failed, until the failure is stored with the database.
    pub(super) failed_upgrade: Option<DatabaseId>,
    /// Resources that the last [`run`](Self::run) used.
    pub(super) spent: Spent,
    /// `None` while a command is only prepared, since it is counted when it is evaluated.
    meters: Option<SqlMeters>,
    /// Whether the last command has had a time slice or prepared outcomes.
    pub(crate) has_slice: bool,
    /// Set while a call is evaluated that may yield.
    pub(crate) call_upgrades: Option<CallUpgrades>,
    /// What the running call's earlier requests have used.
    pub(super) call_usage: CallUsage,
    /// Only a shard's executor has one.
    pub(crate) gate: Option<Gate>,
}

impl Leak for SqlCommands {
    fn leak(&mut self) {
        std::mem::forget(self.databases.take());
        if let Some(meters) = &mut self.meters {
            meters.forget_databases();
        }
    }
}

impl SqlCommands {
    pub(crate) fn new(pool: SharedPool, limits: SqlLimits, schemas: Schemas) -> Self {
        SqlCommands {
            pool: Some(pool),
            meters: Some(SqlMeters::new()),
            ..SqlCommands::for_preparation(limits, schemas)
        }
    }

    /// Drops the time slice and the prepared outcomes of the last command.
    pub(crate) fn end_slice(&mut self) {
        self.has_slice = false;
        self.call_upgrades = None;
        if let Some(databases) = &mut self.databases {
            databases.begin_command(None, None);
        }
    }

    /// Creates databases for one run that does not count: the preparation of a slow command, a
    /// shadow's, or a test's.
    pub(crate) fn for_preparation(limits: SqlLimits, schemas: Schemas) -> Self {
        SqlCommands {
            limits,
            schemas,
            pool: None,
            databases: None,
            failed_upgrade: None,
            spent: Spent::default(),
            meters: None,
            has_slice: false,
            call_upgrades: None,
            call_usage: CallUsage::default(),
            gate: None,
        }
    }

    pub(crate) fn with_gate(self, gate: Gate) -> Self {
        SqlCommands {
            gate: Some(gate),
            ..self
        }
    }

    pub(crate) fn check_write(
        &mut self,
        id: &DatabaseId,
        limit: WaitLimit,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        match &self.gate {
            Some(gate) => gate.check_write(id, limit, transaction),
            None => Ok(()),
        }
    }

    fn is_shadow(&self) -> bool {
        matches!(self.schemas, Schemas::Shadow { .. })
    }

    /// Returns how much of a request may move to a private copy if it is too large. A batch or a
    /// call also changes keys, and so must fit into one entry: only its upgrade may move.
    fn staging(&self, kind: RequestKind) -> Staging {
        let is_allowed = self.gate.is_some() || self.is_shadow();
        if !is_allowed {
            Staging::Nothing
        } else if kind == RequestKind::Execute {
            Staging::Request
        } else {
            Staging::Upgrade
        }
    }

    /// Returns the error with which a failed request ends. If it has failed only because it or its
    /// upgrade needs a private copy or more time, has the gate defer it. Remembers a failed upgrade
    /// for `record_upgrade_failure`.
    fn handle_failure(
        &mut self,
        failure: Failure,
        id: DatabaseId,
        is_rollout: bool,
        transaction: &mut Transaction<'_>,
    ) -> Failure {
        let needed = self
            .databases
            .as_mut()
            .map_or(Staging::Nothing, Databases::take_needed_staging);
        match (&self.gate, needed) {
            (Some(gate), Staging::Upgrade) => {
                return gate.require_upgrade(id, is_rollout, transaction);
            }
            (Some(gate), Staging::Request) => return gate.require_private_copy(transaction),
            // A request that is deferred and needs no copy has exceeded its slice.
            (Some(gate), Staging::Nothing) if failure.is_deferred() => {
                let upgraded = self.call_upgrades.is_some().then_some(id);
                let yielding = &gate.yielding;
                return yielding.require_preparation(&gate.context, upgraded, transaction);
            }
            // A real call would wait for its large upgrade, which nobody starts for a shadow.
            (None, Staging::Upgrade | Staging::Request) if self.is_shadow() => {
                return transaction.defer(Deferral::Task(Box::pin(std::future::pending())));
            }
            _ => {}
        }

        if failure.reason == Reason::SchemaUpgradeFailed {
            self.failed_upgrade = Some(id);
        }
        failure
    }

    /// Evaluates a request and records its cost in the metrics.
    fn measured<T>(
        &mut self,
        kind: RequestKind,
        transaction: &mut Transaction<'_>,
        evaluate: impl FnOnce(&mut Self, &mut Transaction<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let written_before = transaction.write_set_bytes();
        let outcome = evaluate(self, transaction);
        let write_bytes = transaction.write_set_bytes().saturating_sub(written_before);

        let Some(meters) = &mut self.meters else {
            return outcome;
        };
        // A request that was discarded runs again, and only that run counts.
        if !transaction.is_discarded() {
            // If the request was prepared, its statements ran before it began here.
            let statements_cpu = if matches!(kind, RequestKind::Execute | RequestKind::Batch) {
                self.spent.cpu
            } else {
                Duration::ZERO
            };
            let took = began.elapsed().max(statements_cpu);
            meters.record(kind, took, &outcome, write_bytes);
        }
        if let Some(databases) = &self.databases {
            meters.follow(databases);
        }
        outcome
    }

    /// Returns the schema of a dbname, from a catalog that is as new as the shard requires.
    fn schema(
        &self,
        dbname: &str,
        transaction: &Transaction<'_>,
    ) -> Result<Option<Arc<Schema>>, Failure> {
        match &self.schemas {
            Schemas::Catalog(catalog) => {
                let snapshot = catalog.snapshot(transaction.head().catalog_index, CATALOG_WAIT)?;
                schema_of(&snapshot, dbname)
            }
            Schemas::Fixed(schemas) => Ok(schemas.get(dbname).cloned()),
            Schemas::Shadow { catalog, changed } => match changed.get(dbname) {
                Some(schema) => Ok(Some(schema.clone())),
                None => schema_of(catalog, dbname),
            },
        }
    }

    pub(crate) fn databases(&mut self) -> Result<&mut Databases, Failure> {
        open(&mut self.databases, self.pool.as_ref(), self.limits)
    }

    pub(crate) fn execute(
        &mut self,
        command: &pb::SqlExecute,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let request = required(command.request.as_ref())?;
        let options = RunOptions {
            scripts: command.scripts,
            types_as_written: command.types_as_written,
            double_quotes: DoubleQuotes::with_strings_if(command.scripts),
            ..RunOptions::default()
        };
        let results = self.run(
            request.database.as_ref(),
            &request.statements,
            options,
            transaction,
        )?;
        Ok(reply::Kind::SqlExecute(SqlExecuteResponse { results }))
    }

    /// Runs a batch of writes to keys and databases. All its SQL statements share the limits of a
    /// single `Execute` request.
    pub(crate) fn batch(
        &mut self,
        request: &BatchRequest,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let mut spent = Spent::default();
        let changes = CommandChanges::default();
        let response = evaluate_batch(request, transaction, &mut |execute, transaction| {
            let options = RunOptions {
                kind: RequestKind::Batch,
                spent,
                changes: Some(&changes),
                ..RunOptions::default()
            };
            let results = self.run(
                execute.database.as_ref(),
                &execute.statements,
                options,
                transaction,
            );
            spent += self.spent;
            Ok(SqlExecuteResponse { results: results? })
        })?;

        let sql_limit_bytes = self.limits.reply_bytes;
        let limit_bytes = sql_limit_bytes.max(transaction.limits().call_reply_bytes);
        check_response_bytes(response.encoded_len(), limit_bytes)?;
        Ok(reply::Kind::Batch(response))
    }

    /// Runs statements on one database, after upgrading it to its dbname's schema.
    pub(super) fn run(
        &mut self,
        database: Option<&SqlDatabase>,
        statements: &[SqlStatement],
        options: RunOptions<'_>,
        transaction: &mut Transaction<'_>,
    ) -> Result<Vec<SqlResult>, Failure> {
        self.measured(options.kind, transaction, |this, transaction| {
            this.run_unmeasured(database, statements, options, transaction)
        })
    }

    fn run_unmeasured(
        &mut self,
        database: Option<&SqlDatabase>,
        statements: &[SqlStatement],
        options: RunOptions<'_>,
        transaction: &mut Transaction<'_>,
    ) -> Result<Vec<SqlResult>, Failure> {
        self.spent = Spent::default();
        let id = database_id(named_database(database)?);
        if !options.read_only {
            self.check_write(&id, WaitLimit::Deadline, transaction)?;
        }

        let statements = messages::statements(statements, options.scripts)?;
        let schema = match options.catalog {
            Some(snapshot) if !self.is_shadow() => schema_of(snapshot, &id.dbname)?,
            _ => self.schema(&id.dbname, transaction)?,
        };
        let request = Request::new(&id, &statements);
        let request = Request {
            schema: schema.as_deref(),
            types_as_written: options.types_as_written,
            double_quotes: options.double_quotes,
            cpu: options.cpu,
            spent: options.spent,
            changes: options.changes,
            distinct_columns: options.distinct_columns,
            killed: options.killed.unwrap_or(request.killed),
            staging: self.staging(options.kind),
            ..request
        };

        let databases = open(&mut self.databases, self.pool.as_ref(), self.limits)?;
        // An earlier request may have left one.
        databases.take_found_version();
        // Only a database with a schema can have an upgrade that makes a call yield.
        let mut call_upgrades = self.call_upgrades.as_mut().zip(request.schema);
        let begun = match &mut call_upgrades {
            Some((upgrades, schema)) => {
                upgrades.begin_request(databases, &id, schema, request.staging, transaction)
            }
            None => Ok(()),
        };

        let outcome = match begun {
            Ok(()) => {
                let outcome = if options.read_only {
                    databases.query_within(transaction, request)
                } else {
                    let executed = databases.execute(transaction, request);
                    executed.map(|executed| executed.results)
                };
                // Only the request's own cost is recorded: a prepared upgrade has taken none of the
                // call's time.
                self.spent = databases.spent();
                outcome
            }
            Err(failure) => Err(failure),
        };

        let outcome = match outcome {
            Err(failure)
                if failure.reason == Reason::SchemaUpgradeFailed && !transaction.is_read_only() =>
            {
                query_old_version(databases, request, failure, &mut self.spent, transaction)
            }
            outcome => outcome,
        };
        if call_upgrades.is_some() {
            databases.begin_command(None, None);
        }

        let found_version = databases.take_found_version();
        if found_version > request.schema.map_or(0, Schema::version)
            && let Schemas::Catalog(catalog) = &self.schemas
            && let Some(snapshot) = options.catalog
        {
            catalog
                .known_versions()
                .check(snapshot, &id.dbname, found_version)?;
        }

        match outcome {
            Ok(result_sets) => Ok(results(result_sets)),
            Err(failure) => {
                let is_rollout = false;
                Err(self.handle_failure(failure, id, is_rollout, transaction))
            }
        }
    }

    /// Runs a whole transaction of a client's connection, unless that needs a private copy.
    pub(super) fn run_one_shot(
        &mut self,
        database: Option<&SqlDatabase>,
        connection: &SqlConnection,
        statements: &[SqlStatement],
        transaction: &mut Transaction<'_>,
    ) -> Result<OneShotOutcome, Failure> {
        let id = database_id(named_database(database)?);
        let evaluate = |this: &mut Self, transaction: &mut Transaction<'_>| {
            this.check_write(&id, WaitLimit::Deadline, transaction)?;

            let statements = messages::statements(statements, false)?;
            let schema = this.schema(&id.dbname, transaction)?;
            let request = Request {
                schema: schema.as_deref(),
                ..Request::new(&id, &statements)
            };
            this.databases()?
                .run_one_shot(transaction, request, connection)
        };

        self.measured(RequestKind::OneShot, transaction, evaluate)
    }

    pub(crate) fn remove(
        &mut self,
        command: &pb::SqlRemove,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let request = required(command.request.as_ref())?;
        let id = database_id(named_database(request.database.as_ref())?);
        self.measured(RequestKind::Remove, transaction, |this, transaction| {
            this.check_write(&id, WaitLimit::Deadline, transaction)?;
            let databases = this.databases()?;
            let removal = if command.unfinished_only {
                databases.remove_unfinished(transaction, &id, command.generation)?
            } else {
                databases.remove(transaction, &id)?
            };
            Ok(reply::Kind::SqlRemove(pb::SqlRemoved {
                more: removal == Removal::More,
            }))
        })
    }

    pub(crate) fn import(
        &mut self,
        command: &pb::SqlImport,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let id = database_id(named_database(command.database.as_ref())?);
        self.measured(RequestKind::Import, transaction, |this, transaction| {
            this.check_write(&id, WaitLimit::Deadline, transaction)?;
            this.databases()?
                .import(transaction, &id, &import_part(command))?;
            Ok(reply::Kind::Done(pb::Done {}))
        })
    }

    pub(crate) fn upgrade(
        &mut self,
        command: &pb::SqlUpgrade,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let id = database_id(named_database(command.database.as_ref())?);
        let upgraded = self.measured(RequestKind::Upgrade, transaction, |this, transaction| {
            this.upgrade_unmeasured(command, &id, transaction)
        })?;
        Ok(reply::Kind::SqlUpgrade(pb::SqlUpgraded { upgraded }))
    }

    /// Upgrades a database to its dbname's schema, if it has one. A rollout upgrades to the version
    /// that is being rolled out. Returns whether the database was upgraded.
    fn upgrade_unmeasured(
        &mut self,
        command: &pb::SqlUpgrade,
        id: &DatabaseId,
        transaction: &mut Transaction<'_>,
    ) -> Result<bool, Failure> {
        let is_rollout = command.is_rollout;
        let Some(mut schema) = self.schema(&id.dbname, transaction)? else {
            return Ok(false);
        };
        let mut wait_limit = WaitLimit::Deadline;
        if is_rollout {
            schema = schema.newest();
            wait_limit = Gate::rollout_limit();
        }

        let staging = self.staging(RequestKind::Upgrade);
        self.check_write(id, wait_limit, transaction)?;

        let outcome = self.databases()?.upgrade(transaction, id, &schema, staging);
        outcome.map_err(|failure| self.handle_failure(failure, id.clone(), is_rollout, transaction))
    }

    /// Evaluates one step of committing a private copy of a database. `erasures` is how often its
    /// user has been erased by now. If that has changed since the transaction began, no data is
    /// stored.
    pub(crate) fn commit(
        &mut self,
        command: &pb::SqlCommit,
        erasures: u32,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let id = database_id(named_database(command.database.as_ref())?);
        let Some(step) = &command.step else {
            return Err(Failure::invalid_internal_field("step", "must be set"));
        };

        let stores_data = matches!(step, Step::Stage(_) | Step::Change(_));
        if stores_data && erasures != command.erasures {
            let problem = "the user was erased during the transaction (`cirrus erase-user`), so \
                           the transaction cannot commit; retry only if you want to store new data \
                           for that user";
            return Err(Failure::new(Reason::TransactionAborted, problem));
        }

        match step {
            Step::Begin(_) => {
                // The value is not needed. The read only makes this step wait for a transaction
                // across shards that has locked the user.
                transaction.read(pb::Table::Objects, &cirrus_sql::entry_key(&id))?;
            }
            Step::Stage(part) => {
                self.databases()?
                    .stage(transaction, (&id, command.page_set), part)?
            }
            Step::Merge(_) => {
                let outcome = cirrus_sql::merge_delta(transaction, &id)?;
                return Ok(reply::Kind::Sweep(outcome));
            }
            Step::Change(change) => {
                self.check_not_withdrawn(&id, change, transaction)?;
                self.measured(RequestKind::Commit, transaction, |this, transaction| {
                    this.databases()?.commit(transaction, &id, change)
                })?;
            }
            // This step only uses up its request id.
            Step::Abort(_) => {}
            Step::Discard(_) => cirrus_sql::discard_page_set(transaction, &id, command.page_set)?,
            Step::UpgradeFailure(failure) => {
                let failure: Failure = failure.clone().into();
                self.databases()?
                    .record_upgrade_failure(transaction, &id, &failure)?;
            }
        }

        // The command carries the reply for its client. Returning it here stores it under the
        // request id, where a retry finds it.
        let reply = pb::Reply::decode(command.reply.clone()).map_err(Failure::internal)?;
        Ok(reply.kind.unwrap_or(reply::Kind::Done(pb::Done {})))
    }

    /// Refuses the change of a private copy that was upgraded to a version which has been withdrawn
    /// since. The copy may be older than the propagation of that withdrawal.
    fn check_not_withdrawn(
        &self,
        id: &DatabaseId,
        change: &pb::SqlChange,
        transaction: &Transaction<'_>,
    ) -> Result<(), Failure> {
        let version_of = |entry: &Option<pb::StoredDatabase>| {
            entry.as_ref().map_or(0, |entry| entry.schema_version)
        };
        let version = version_of(&change.after);
        if version == version_of(&change.before) {
            return Ok(());
        }

        let schema = self.schema(&id.dbname, transaction)?;
        if schema.is_some_and(|schema| schema.includes_version(version)) {
            return Ok(());
        }
        let problem = format!(
            "schema version {version} was withdrawn during the transaction, so the transaction was \
             rolled back; retry the transaction"
        );
        Err(Failure::new(Reason::TransactionAborted, problem))
    }
}

/// Options for running statements.
#[derive(Clone, Copy, Default)]
pub(super) struct RunOptions<'a> {
    /// The kind of request, for the metrics.
    pub(super) kind: RequestKind,
    /// Whether each SQL text may contain several statements.
    pub(super) scripts: bool,
    /// See [`Request::types_as_written`].
    pub(super) types_as_written: bool,
    /// See [`Request::double_quotes`].
    pub(super) double_quotes: DoubleQuotes,
    /// See [`Request::distinct_columns`].
    pub(super) distinct_columns: bool,
    /// Whether to refuse statements that write.
    pub(super) read_only: bool,
    /// See [`Request::cpu`].
    pub(super) cpu: Option<Duration>,
    /// See [`Request::spent`].
    pub(super) spent: Spent,
    /// See [`Request::changes`].
    pub(super) changes: Option<&'a CommandChanges>,
    /// See [`Request::killed`]. With `None`, the statements cannot be killed.
    pub(super) killed: Option<&'a AtomicBool>,
    /// That of the call which makes the request, if one does.
    pub(super) catalog: Option<&'a CatalogSnapshot>,
}

fn required<T>(request: Option<&T>) -> Result<&T, Failure> {
    request.ok_or_else(|| Failure::invalid_internal_field("request", "must be set"))
}
