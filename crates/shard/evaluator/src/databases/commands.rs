//! Runs the commands that change databases, for a shard's executor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_catalog::{CATALOG_WAIT, CatalogHandle};
use cirrus_kv::{Transaction, evaluate_batch, named_database};
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{self as pb, reply};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{BatchRequest, SqlDatabase, SqlExecuteResponse, SqlResult, SqlStatement};
use cirrus_proto::{Failure, Reason};
use cirrus_quarantine::Leak;
use cirrus_replication::WaitLimit;
use cirrus_sql::{
    DatabaseId, Databases, Prepared, Removal, Request, Schema, Spent, Staging, blame_upgrade,
};
use prost::Message as _;
use tokio::time::Instant;

use super::messages::{self, database_id, import_part, results};
use super::metrics::{Owner, RequestKind, Sizes, SqlMeters};
use crate::sql_transactions::Gate;

/// Where the databases' schemas come from.
pub(crate) enum Schemas {
    Catalog(Arc<CatalogHandle>),
    /// A fixed set of schemas, for library tests, which run without a cluster.
    Fixed(SchemasByDbname),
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
    /// The first database whose upgrade has taken longer than the slice.
    pub(crate) slow: Option<DatabaseId>,
}

impl CallUpgrades {
    /// Applies the database's prepared upgrade, if there is one. An upgrade in the next request
    /// then has the slice.
    fn begin_request(
        &mut self,
        databases: &mut Databases,
        id: &DatabaseId,
        (schema, staging): (&Schema, Staging),
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        if let Some((_, prepared)) = self.prepared.take_if(|(of, _)| of == id) {
            databases.begin_call(self.slice, Some(prepared));
            databases.upgrade(transaction, id, schema, staging)?;
        }
        databases.begin_call(self.slice, None);
        Ok(())
    }

    fn end_request(&mut self, databases: &mut Databases, id: &DatabaseId) {
        if databases.has_yielded() {
            self.slow.get_or_insert_with(|| id.clone());
        }
        databases.begin_command(None, None);
    }
}

/// Returns the databases, which are created at their first use.
fn open(databases: &mut Option<Databases>, limits: SqlLimits) -> Result<&mut Databases, Failure> {
    match databases {
        Some(databases) => Ok(databases),
        none => Ok(none.insert(Databases::new(limits)?)),
    }
}

/// One shard's databases. On a replica that has never led the shard, no database is open.
pub(crate) struct SqlCommands {
    limits: SqlLimits,
    schemas: Schemas,
    databases: Option<Databases>,
    /// The database whose upgrade just failed, until the failure is stored with the database.
    failed_upgrade: Option<DatabaseId>,
    /// Resources that the last [`run`](Self::run) used.
    spent: Spent,
    /// `None` while a command is only prepared, since it is counted when it is evaluated.
    meters: Option<SqlMeters>,
    /// Set while a call is evaluated that may yield.
    pub(crate) call_upgrades: Option<CallUpgrades>,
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
    pub(crate) fn new(owner: Owner, limits: SqlLimits, schemas: Schemas) -> Self {
        SqlCommands {
            meters: Some(SqlMeters::new(owner)),
            ..SqlCommands::for_preparation(limits, schemas)
        }
    }

    /// Closes the open databases, whose caches hold unencrypted pages.
    pub(crate) fn close_all(&mut self) {
        let Some(databases) = &mut self.databases else {
            return;
        };
        databases.close_all();
        if let Some(meters) = &mut self.meters {
            meters.follow(databases);
        }
    }

    /// Creates the databases on which one slow command is prepared.
    pub(crate) fn for_preparation(limits: SqlLimits, schemas: Schemas) -> Self {
        SqlCommands {
            limits,
            schemas,
            databases: None,
            failed_upgrade: None,
            spent: Spent::default(),
            meters: None,
            call_upgrades: None,
            gate: None,
        }
    }

    pub(crate) fn with_gate(self, gate: Gate) -> Self {
        SqlCommands {
            gate: Some(gate),
            ..self
        }
    }

    fn check_write(
        &mut self,
        id: &DatabaseId,
        limit: WaitLimit,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure> {
        self.gate
            .as_mut()
            .map_or(Ok(()), |gate| gate.check_write(id, limit, transaction))
    }

    /// A batch or a call also changes keys, and so must fit into one entry.
    fn staging(&self, kind: RequestKind) -> Staging {
        match (self.gate.as_ref().is_some_and(Gate::allows_staging), kind) {
            (false, _) => Staging::Nothing,
            (true, RequestKind::Execute) => Staging::Request,
            (true, _) => Staging::Upgrade,
        }
    }

    /// Notes what follows from a request's failure.
    fn note(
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
        match (&mut self.gate, needed) {
            (Some(gate), Staging::Upgrade) => {
                return gate.require_upgrade(id, is_rollout, transaction);
            }
            (Some(gate), Staging::Request) => return gate.require_private_copy(transaction),
            (None, _) | (_, Staging::Nothing) => {}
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
        sizes: Sizes<'_>,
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
        if !self.databases.as_ref().is_some_and(Databases::has_yielded)
            && !transaction.is_discarded()
        {
            // If the request was prepared, its statements ran before it began here.
            let ran = if matches!(kind, RequestKind::Execute | RequestKind::Batch) {
                self.spent.cpu
            } else {
                Duration::ZERO
            };
            meters.record(kind, began.elapsed().max(ran), &outcome, write_bytes, sizes);
        }
        if let Some(databases) = &self.databases {
            meters.follow(databases);
        }
        outcome
    }

    pub(crate) fn limits(&self) -> &SqlLimits {
        &self.limits
    }

    /// Returns the schema of a dbname, from a catalog that is as new as the shard requires.
    fn schema(
        &self,
        dbname: &str,
        transaction: &Transaction<'_>,
    ) -> Result<Option<Arc<Schema>>, Failure> {
        match &self.schemas {
            Schemas::Catalog(catalog) => catalog.schema(
                dbname,
                transaction.head().catalog_index,
                CATALOG_WAIT,
                &self.limits,
            ),
            Schemas::Fixed(schemas) => Ok(schemas.get(dbname).cloned()),
        }
    }

    pub(crate) fn databases(&mut self) -> Result<&mut Databases, Failure> {
        open(&mut self.databases, self.limits)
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
        let response = evaluate_batch(request, transaction, &mut |execute, transaction| {
            let options = RunOptions {
                kind: RequestKind::Batch,
                spent,
                ..RunOptions::default()
            };
            let results = self.run(
                execute.database.as_ref(),
                &execute.statements,
                options,
                transaction,
            );
            spent += self.spent();
            Ok(SqlExecuteResponse { results: results? })
        })?;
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
        self.measured(
            options.kind,
            Sizes::of(database, statements),
            transaction,
            |this, transaction| this.run_within(database, statements, options, transaction),
        )
    }

    fn run_within(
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
        let schema = self.schema(&id.dbname, transaction)?;
        let request = Request::new(&id, &statements);
        let request = Request {
            schema: schema.as_deref(),
            types_as_written: options.types_as_written,
            cpu: options.cpu,
            spent: options.spent,
            distinct_columns: options.distinct_columns,
            killed: options.killed.unwrap_or(request.killed),
            staging: self.staging(options.kind),
            ..request
        };
        let databases = open(&mut self.databases, self.limits)?;
        let mut call = self.call_upgrades.as_mut().zip(request.schema);
        let begun = match &mut call {
            Some((upgrades, schema)) => {
                upgrades.begin_request(databases, &id, (schema, request.staging), transaction)
            }
            None => Ok(()),
        };
        let outcome = begun.and_then(|()| {
            let outcome = match options.read_only {
                true => databases.query_within(transaction, request),
                false => databases
                    .execute(transaction, request)
                    .map(|executed| executed.results),
            };
            // Only this counts: a prepared upgrade has taken none of the call's time.
            self.spent = databases.spent();
            outcome
        });
        // A database whose upgrade fails stays readable.
        let outcome = outcome.or_else(|upgrade| {
            if upgrade.reason != Reason::SchemaUpgradeFailed || transaction.is_read_only() {
                return Err(upgrade);
            }
            databases.record_upgrade_failure(transaction, &id, &upgrade)?;
            let read = databases.query_within(
                transaction,
                Request {
                    schema: None,
                    ..request
                },
            );
            self.spent += databases.spent();
            read.map_err(|failure| blame_upgrade(upgrade, failure))
        });
        if let Some((upgrades, _)) = call {
            upgrades.end_request(databases, &id);
        }
        outcome
            .map(results)
            .map_err(|failure| self.note(failure, id, false, transaction))
    }

    /// Returns the resources that the last [`run`](Self::run) used.
    pub(super) fn spent(&self) -> Spent {
        self.spent
    }

    pub(crate) fn remove(
        &mut self,
        command: &pb::SqlRemove,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let request = required(command.request.as_ref())?;
        let id = database_id(named_database(request.database.as_ref())?);
        let sizes = Sizes {
            dbname: &id.dbname,
            ..Sizes::default()
        };
        self.measured(
            RequestKind::Remove,
            sizes,
            transaction,
            |this, transaction| {
                this.check_write(&id, WaitLimit::Deadline, transaction)?;
                let databases = this.databases()?;
                let removal = match command.unfinished_only {
                    true => databases.remove_unfinished(transaction, &id, command.generation)?,
                    false => databases.remove(transaction, &id)?,
                };
                Ok(reply::Kind::SqlRemove(pb::SqlRemoved {
                    more: removal == Removal::More,
                }))
            },
        )
    }

    pub(crate) fn import(
        &mut self,
        command: &pb::SqlImport,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let id = database_id(named_database(command.database.as_ref())?);
        let sizes = Sizes {
            dbname: &id.dbname,
            bytes: command.pages.len(),
            ..Sizes::default()
        };
        self.measured(
            RequestKind::Import,
            sizes,
            transaction,
            |this, transaction| {
                this.check_write(&id, WaitLimit::Deadline, transaction)?;
                this.databases()?
                    .import(transaction, &id, &import_part(command))?;
                Ok(reply::Kind::Done(pb::Done {}))
            },
        )
    }

    pub(crate) fn upgrade(
        &mut self,
        command: &pb::SqlUpgrade,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let id = database_id(named_database(command.database.as_ref())?);
        let sizes = Sizes {
            dbname: &id.dbname,
            ..Sizes::default()
        };
        let upgraded = self.measured(
            RequestKind::Upgrade,
            sizes,
            transaction,
            |this, transaction| {
                let Some(schema) = this.schema(&id.dbname, transaction)? else {
                    return Ok(false);
                };
                let schema = if command.is_rollout {
                    schema.newest()
                } else {
                    schema
                };
                let staging = this.staging(RequestKind::Upgrade);
                let limit = if command.is_rollout {
                    Gate::rollout_limit()
                } else {
                    WaitLimit::Deadline
                };
                this.check_write(&id, limit, transaction)?;
                let upgraded = this
                    .databases()?
                    .upgrade(transaction, &id, &schema, staging);
                upgraded.map_err(|failure| {
                    this.note(failure, id.clone(), command.is_rollout, transaction)
                })
            },
        )?;
        Ok(reply::Kind::SqlUpgrade(pb::SqlUpgraded { upgraded }))
    }

    /// Takes a step in storing a private copy. `erasures` is how often its user has been erased by
    /// now.
    pub(crate) fn commit(
        &mut self,
        command: &pb::SqlCommit,
        erasures: u32,
        transaction: &mut Transaction<'_>,
    ) -> Result<reply::Kind, Failure> {
        let id = database_id(named_database(command.database.as_ref())?);
        match command
            .step
            .as_ref()
            .ok_or_else(|| Failure::invalid_field("step", "one must be set"))?
        {
            Step::Stage(_) | Step::Change(_) if erasures != command.erasures => Err(Failure::new(
                Reason::TransactionAborted,
                "the user was erased during the transaction",
            )),
            // The read waits for a transaction across shards that has locked the user.
            Step::Begin(_) => transaction
                .read(pb::Table::Objects, &cirrus_sql::entry_key(&id))
                .map(drop),
            Step::Stage(part) => self.databases()?.stage(
                transaction,
                (&id, command.page_set),
                part.first_page,
                &part.pages,
            ),
            Step::Change(change) => {
                let sizes = Sizes {
                    dbname: &id.dbname,
                    ..Sizes::default()
                };
                self.measured(
                    RequestKind::Commit,
                    sizes,
                    transaction,
                    |this, transaction| this.databases()?.commit(transaction, &id, change),
                )
            }
            Step::Abort(_) => Ok(()),
            Step::Discard(_) => cirrus_sql::discard_page_set(transaction, &id, command.page_set),
            Step::UpgradeFailure(failure) => {
                self.databases()?
                    .record_upgrade_failure(transaction, &id, &failure.clone().into())
            }
        }?;
        Ok(pb::Reply::decode(command.reply.clone())
            .map_err(Failure::internal)?
            .kind
            .unwrap_or(reply::Kind::Done(pb::Done {})))
    }

    /// If a command ended with a failed upgrade, records the failure in the database's entry; see
    /// [`Databases::record_upgrade_failure`].
    pub(crate) fn record_upgrade_failure(
        &mut self,
        transaction: &mut Transaction<'_>,
        failure: &Failure,
    ) -> Result<(), Failure> {
        let Some(id) = self.failed_upgrade.take() else {
            return Ok(());
        };
        self.databases()?
            .record_upgrade_failure(transaction, &id, failure)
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
    /// See [`Request::distinct_columns`].
    pub(super) distinct_columns: bool,
    /// Whether to refuse statements that write.
    pub(super) read_only: bool,
    /// See [`Request::cpu`].
    pub(super) cpu: Option<Duration>,
    /// See [`Request::spent`].
    pub(super) spent: Spent,
    /// See [`Request::killed`]. With `None`, the statements cannot be killed.
    pub(super) killed: Option<&'a AtomicBool>,
}

fn required<T>(request: Option<&T>) -> Result<&T, Failure> {
    request.ok_or_else(|| Failure::invalid_field("request", "must be set"))
}
