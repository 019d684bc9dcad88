//! Executes SQL requests on a shard's databases.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::{Transaction, View};
use cirrus_platform::chance::Generator;
use cirrus_proto::internal::v1::{StoredDatabase, Table};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};
use prost::Message as _;

use crate::DatabaseId;
use crate::execution::{Access, run_statements};
use crate::limits::budget::{Budget, Stop};
use crate::limits::memory::Allowance;
use crate::limits::spent::Spent;
use crate::one_shot::{OneShotOutcome, allows_one_shot, is_one_shot};
use crate::pool::{
    Checkout, ConnectionPool, IdleConnection, Lineage, Opening, SchemaPages, Visibility,
};
use crate::prepared::{Basis, Outcome, Output, Preparation, Prepared};
use crate::request::{Request, Staging};
use crate::schema::{Schema, failure};
use crate::sqlite::authorizer::Authorizer;
use crate::sqlite::errors;
use crate::sqlite::file::{File, Written};
use crate::sqlite::running::{Committed, Reads, Running, TimeRecorder, run};
use crate::statement::{ResultSet, TakeParts};
use crate::statistics::Statistics;
use crate::storage::keys::entry_key;
use crate::storage::stored::{
    Stored, check_page_size, live_entry, new_entry, new_generation, not_found, size_bytes, store,
};

/// Maximum memory of a pool that is not the node's, in bytes. It serves one piece of work.
const PRIVATE_POOL_BYTES: usize = 32 * 1024 * 1024;

/// The outcome of [`Databases::execute`].
#[derive(Clone, Debug, PartialEq)]
pub struct Executed {
    /// The results, one for each statement.
    pub results: Vec<ResultSet>,
    /// What the request has changed.
    pub stored: Stored,
    /// Whether the database was upgraded to its schema's version.
    pub upgraded: bool,
}

/// Runs the requests of one executor or reader. Only one thread uses it at a time.
pub struct Databases {
    limits: SqlLimits,
    pub(crate) pool: Arc<ConnectionPool>,
    visibility: Visibility,
    spent: Spent,
    /// The schema version that the last request has found in its database.
    found_version: u64,
    /// Whether the last [query](Databases::query) has read the time.
    has_read_time: bool,
    /// The statistics, except for those about open databases, which [`Databases::statistics`] adds.
    counted: Statistics,
    /// The elapsed time that the next requests have left, together, before they yield.
    slice: Option<Duration>,
    /// The same for each request that upgrades an existing database, if there is no `slice`.
    upgrade_slice: Option<Duration>,
    needed_staging: Staging,
    preparation: Preparation,
}

/// Checks at compile time that the databases can move between threads, since they move together
/// with their executor.
const _: () = {
    const fn can_be_sent<T: Send>() {}
    can_be_sent::<Databases>();
};

/// The outcome of evaluating a request.
struct Evaluated {
    results: Vec<ResultSet>,
    /// The database's new entry, except for the fields that [`store`] updates.
    entry: StoredDatabase,
    written: Written,
    /// The connection, unless it is unfit for the next request.
    open: Option<IdleConnection>,
    upgraded: bool,
    /// The database's next generation, if it is already chosen.
    generation: Option<u64>,
}

impl Databases {
    /// Creates databases with a small pool of their own. Fails like [`Databases::with_pool`].
    pub fn new(limits: SqlLimits) -> Result<Databases, Failure> {
        let pool = ConnectionPool::new(&SqlLimits {
            open_bytes: limits.open_bytes.min(PRIVATE_POOL_BYTES),
            ..limits
        });
        Databases::with_pool(limits, Arc::new(pool), Visibility::Newest)
    }

    /// Creates databases that stay open in `pool`, all of whose users must have the same limits.
    /// Fails with `INVALID_FIELD` for an impossible page size, and with `INTERNAL` if the process
    /// used SQLite before [`crate::initialize`].
    pub fn with_pool(
        limits: SqlLimits,
        pool: Arc<ConnectionPool>,
        visibility: Visibility,
    ) -> Result<Databases, Failure> {
        crate::initialize()?;
        check_page_size(limits.page_bytes)?;

        Ok(Databases {
            limits,
            pool,
            visibility,
            spent: Spent::default(),
            found_version: 0,
            has_read_time: false,
            counted: Statistics::default(),
            slice: None,
            upgrade_slice: None,
            needed_staging: Staging::Nothing,
            preparation: Preparation::None,
        })
    }

    /// Prepares for the SQL requests of a new command. They yield, with [`Failure::deferred`], once
    /// they have together run for the time `slice`; `None` means never. They reuse the `prepared`
    /// outcomes that are still valid.
    pub fn begin_command(&mut self, slice: Option<Duration>, prepared: Option<Prepared>) {
        self.slice = slice;
        self.upgrade_slice = None;
        self.preparation = prepared.map_or(Preparation::None, Preparation::Replaying);
    }

    /// Like [`Databases::begin_command`], but only requests that upgrade an existing database have
    /// the slice.
    pub fn begin_call(&mut self, upgrade_slice: Option<Duration>, prepared: Option<Prepared>) {
        self.begin_command(None, prepared);
        self.upgrade_slice = upgrade_slice;
    }

    /// Returns the work that the last request found too large, and that the caller must run on a
    /// private copy, as [`Request::staging`] allows. If there is any, ignore the request's error.
    pub fn take_needed_staging(&mut self) -> Staging {
        std::mem::take(&mut self.needed_staging)
    }

    /// Notes the work that the caller must stage, and returns the error that ends the request.
    fn defer(&mut self, needed: Staging) -> Failure {
        self.needed_staging = needed;
        Failure::deferred()
    }

    /// Begins to record the outcomes of requests, until [`Databases::take_prepared`].
    pub fn begin_preparing(&mut self) {
        self.preparation = Preparation::Recording(Prepared::default());
    }

    /// Returns the recorded outcomes.
    pub fn take_prepared(&mut self) -> Prepared {
        match std::mem::take(&mut self.preparation) {
            Preparation::Recording(prepared) => prepared,
            Preparation::None | Preparation::Replaying(_) => Prepared::default(),
        }
    }

    /// Returns the limits.
    pub fn limits(&self) -> &SqlLimits {
        &self.limits
    }

    /// Returns the resources that the last request used, even if it failed.
    pub fn spent(&self) -> Spent {
        self.spent
    }

    /// Returns the schema version that the last request has found in its database, even if it has
    /// failed; 0 if no request has come that far since this was last called.
    pub fn take_found_version(&mut self) -> u64 {
        std::mem::take(&mut self.found_version)
    }

    /// Returns the databases' statistics.
    pub fn statistics(&self) -> Statistics {
        let usage = self.pool.usage();
        Statistics {
            open: usage.connections,
            open_bytes: usage.bytes,
            ..self.counted
        }
    }

    /// Closes all databases in the pool.
    pub fn close_all(&mut self) {
        self.pool.clear();
    }

    /// Runs the statements as one transaction. Writes the changed pages and the database's entry,
    /// which records its size and versions, to `transaction`. A database that does not exist is
    /// treated as empty. The first write creates it. If its dbname has a schema, the first request
    /// creates it even without a write.
    ///
    /// If this fails, nothing is written. The reason is one of `SQL_*`, `DATABASE_*`,
    /// `INVALID_FIELD`, `WRITE_SET_TOO_LARGE` or `SCHEMA_UPGRADE_FAILED`. After
    /// `SCHEMA_UPGRADE_FAILED`, call [`Databases::record_upgrade_failure`].
    pub fn execute(
        &mut self,
        transaction: &mut Transaction<'_>,
        request: Request<'_>,
    ) -> Result<Executed, Failure> {
        self.spent = Spent::default();
        request.check(&self.limits)?;

        // VACUUM cannot run within a transaction, as a request's statements do here.
        let may_stage = request.staging == Staging::Request;
        if may_stage && request.is_vacuum() {
            return Err(self.defer(Staging::Request));
        }

        let before = live_entry(transaction, request.database)?;
        match self.write(transaction, before.as_ref(), request, Access::Execute) {
            Err(failure) if may_stage && self.may_succeed_on_copy(&failure, before.as_ref()) => {
                Err(self.defer(Staging::Request))
            }
            outcome => outcome,
        }
    }

    /// Runs a whole transaction of a client's connection, as a [`PrivateCopy`](crate::PrivateCopy)
    /// would, and writes its pages to `transaction`. The statements are a single one, or begin with
    /// BEGIN and end with COMMIT. The database is first created or upgraded, as by
    /// [`Databases::execute`].
    ///
    /// Declines if a statement does more than use rows, if the work exceeds its slice or one write
    /// set, and after any failure but the violation of a constraint by a single statement. Only
    /// fails if the database's entry cannot be read, or with `DATABASE_BUSY`.
    pub fn run_one_shot(
        &mut self,
        transaction: &mut Transaction<'_>,
        request: Request<'_>,
        connection: &SqlConnection,
    ) -> Result<OneShotOutcome, Failure> {
        self.spent = Spent::default();
        let is_eligible = allows_one_shot(connection)
            && is_one_shot(request.statements)
            && request.check(&self.limits).is_ok();
        if !is_eligible {
            return Ok(OneShotOutcome::Declined);
        }

        let before = live_entry(transaction, request.database)?;
        let statement_count = request.statements.len();
        let mut connection = SqlConnection {
            sequence: connection.sequence.wrapping_add(statement_count as u64),
            used_at_ms: transaction.now_ms(),
            ..connection.clone()
        };
        let request = Request {
            staging: Staging::Request,
            ..request
        };
        let start = transaction.savepoint();
        let access = Access::OneShot(&mut connection);
        let outcome = self.write(transaction, before.as_ref(), request, access);

        // Work that is too slow or too large is simply declined.
        self.needed_staging = Staging::Nothing;

        Ok(match outcome {
            Ok(executed) => OneShotOutcome::Committed {
                results: executed.results,
                connection,
            },
            Err(failure) if failure.reason == Reason::SqlConstraint && statement_count == 1 => {
                OneShotOutcome::Violated {
                    failure,
                    connection,
                }
            }
            Err(_) => {
                transaction.rollback_to(start);
                OneShotOutcome::Declined
            }
        })
    }

    /// Whether a request has run out of time or memory, of which a private copy would have more.
    /// A copy's limits grow with its database.
    fn may_succeed_on_copy(&self, failure: &Failure, entry: Option<&StoredDatabase>) -> bool {
        let Some(entry) = entry else {
            return false;
        };
        let has_hit_limit = matches!(failure.reason, Reason::SqlTimeout | Reason::SqlMemory);
        has_hit_limit && self.limits.scaled_to(size_bytes(entry)) != self.limits
    }

    /// Evaluates a request, and stores what it has changed. `before` is the database's entry, if it
    /// exists.
    fn write(
        &mut self,
        transaction: &mut Transaction<'_>,
        before: Option<&StoredDatabase>,
        request: Request<'_>,
        access: Access<'_, '_>,
    ) -> Result<Executed, Failure> {
        let id = request.database;
        let now_ms = transaction.request_time_ms();
        let evaluated = self.evaluate(transaction, before, request, access, now_ms)?;

        // Pages that may not fit into one write set are left to the caller, if it can stage them.
        let staging = if evaluated.upgraded {
            Staging::Upgrade
        } else {
            Staging::Request
        };
        // The variants of `Staging` are ordered: each allows what the earlier ones allow.
        let may_stage = staging <= request.staging;
        let write_set_bytes = transaction.limits().write_set_bytes;
        let written = &evaluated.written;
        if may_stage && !written.fits(id, &evaluated.entry, write_set_bytes) {
            return Err(self.defer(staging));
        }

        let (generation, stored) = store(
            transaction,
            id,
            before,
            evaluated.entry,
            written,
            evaluated.generation,
        )?;
        self.count(stored, evaluated.upgraded);
        if let Some(mut open) = evaluated.open {
            // The command may still fail, and these pages be abandoned.
            if generation != open.generation {
                open.note_unstored(generation);
            }
            self.pool.keep(open);
        }

        Ok(Executed {
            results: evaluated.results,
            stored,
            upgraded: evaluated.upgraded,
        })
    }

    /// Runs read-only statements on committed state. `now_ms` is the time that `datetime('now')`
    /// returns. If the database has an older schema version, it is upgraded for this query only. If
    /// that fails, the query reads the old version, unless it has [`Request::requires_upgrade`].
    ///
    /// Fails like [`Databases::execute`], with `DATABASE_NOT_FOUND`, and with `SQL_READ_ONLY` if a
    /// statement writes.
    pub fn query(
        &mut self,
        view: &dyn View,
        now_ms: u64,
        request: Request<'_>,
    ) -> Result<Vec<ResultSet>, Failure> {
        let reads = TimeRecorder {
            committed: Committed(view),
            has_read_time: Cell::new(false),
        };
        let results = self.query_over(&reads, now_ms, request, None);
        self.has_read_time = reads.has_read_time.get();
        results
    }

    /// Whether the last [query](Databases::query) has read the time.
    pub fn has_read_time(&self) -> bool {
        self.has_read_time
    }

    /// Like [`Databases::query`], but streams results of any size to `parts`. Time spent in `parts`
    /// is not charged to the request.
    ///
    /// Fails like [`Databases::query`], possibly after some parts. Only the size of each single
    /// row is limited.
    pub fn stream(
        &mut self,
        view: &dyn View,
        now_ms: u64,
        request: Request<'_>,
        parts: &mut TakeParts<'_>,
    ) -> Result<(), Failure> {
        self.query_over(&Committed(view), now_ms, request, Some(parts))?;
        Ok(())
    }

    /// Like [`Databases::query`], but reads a transaction's view, including its own writes. Like
    /// [`Databases::execute`], it treats a missing database as empty, so that a procedure's first
    /// call for a new user finds no rows instead of failing.
    pub fn query_within(
        &mut self,
        transaction: &Transaction<'_>,
        request: Request<'_>,
    ) -> Result<Vec<ResultSet>, Failure> {
        self.spent = Spent::default();
        request.check(&self.limits)?;
        let before = live_entry(transaction, request.database)?;
        self.read(
            transaction,
            before.as_ref(),
            transaction.request_time_ms(),
            request,
            None,
            self.limits.cpu_ms,
        )
    }

    /// Runs a query on committed state. With `parts`, its results are streamed.
    fn query_over(
        &mut self,
        reads: &dyn Reads,
        now_ms: u64,
        request: Request<'_>,
        parts: Option<&mut TakeParts<'_>>,
    ) -> Result<Vec<ResultSet>, Failure> {
        self.spent = Spent::default();
        request.check(&self.limits)?;
        let before = live_entry(reads, request.database)?;
        if before.is_none() && request.schema.is_none() {
            return Err(not_found(request.database));
        }

        if request.staging >= Staging::Upgrade
            && let Some(schema) = request.schema
            && schema.needs_stored_upgrade(before.as_ref(), now_ms)
        {
            return Err(self.defer(Staging::Upgrade));
        }

        // A query blocks no shard, so its time limit may grow with the size of its database.
        let database_bytes = before.as_ref().map_or(0, size_bytes);
        let cpu_ms = self.limits.scaled_to(database_bytes).cpu_ms;
        self.read(reads, before.as_ref(), now_ms, request, parts, cpu_ms)
    }

    /// Evaluates a query. If the upgrade before it fails, runs it on the old schema version.
    fn read(
        &mut self,
        reads: &dyn Reads,
        before: Option<&StoredDatabase>,
        now_ms: u64,
        request: Request<'_>,
        mut parts: Option<&mut TakeParts<'_>>,
        cpu_ms: u64,
    ) -> Result<Vec<ResultSet>, Failure> {
        let access = Access::Query {
            parts: parts.as_deref_mut(),
            cpu_ms,
        };
        let evaluated = match self.evaluate(reads, before, request, access, now_ms) {
            Err(failure) if request.requires_upgrade => return Err(failure),
            Err(upgrade_failure) if upgrade_failure.reason == Reason::SchemaUpgradeFailed => {
                let without_schema = Request {
                    schema: None,
                    ..request
                };
                let access = Access::Query { parts, cpu_ms };
                self.evaluate(reads, before, without_schema, access, now_ms)
                    .map_err(|failure| failure::blame_upgrade(upgrade_failure, failure))?
            }
            outcome => outcome?,
        };

        // A query's upgrade is not stored, so its connection has pages that the database lacks.
        // That of a missing database is kept for its schema, which the first write will need.
        if let Some(open) = evaluated.open
            && (!evaluated.upgraded || before.is_none())
        {
            self.pool.keep(open);
        }
        Ok(evaluated.results)
    }

    /// Upgrades a database to its schema's version. Returns false if it already had that version.
    /// Use this for databases that get no requests: a request upgrades its database itself.
    ///
    /// Fails like [`Databases::execute`], and with `DATABASE_NOT_FOUND`.
    pub fn upgrade(
        &mut self,
        transaction: &mut Transaction<'_>,
        id: &DatabaseId,
        schema: &Schema,
        staging: Staging,
    ) -> Result<bool, Failure> {
        let Some(before) = live_entry(transaction, id)? else {
            return Err(not_found(id));
        };
        if before.schema_version >= schema.version() {
            return Ok(false);
        }

        let without_statements = Request {
            schema: Some(schema),
            staging,
            ..Request::new(id, &[])
        };
        self.write(
            transaction,
            Some(&before),
            without_statements,
            Access::Execute,
        )?;
        Ok(true)
    }

    /// Records a failed upgrade in the database's entry, so that lists of databases can show it.
    /// This is a separate step, since the failed request itself wrote nothing. Ignores other
    /// failures, and databases that do not exist.
    pub fn record_upgrade_failure(
        &self,
        transaction: &mut Transaction<'_>,
        id: &DatabaseId,
        failure: &Failure,
    ) -> Result<(), Failure> {
        if failure.reason != Reason::SchemaUpgradeFailed {
            return Ok(());
        }
        let Some(mut entry) = live_entry(transaction, id)? else {
            return Ok(());
        };

        // Requests repeat a recent failure without another try. To record it again would put off
        // the next try.
        let now_ms = transaction.now_ms();
        let record = failure::record(failure, entry.generation, now_ms);
        if failure::recent(&entry, record.schema_version, now_ms).is_some() {
            return Ok(());
        }

        entry.schema_failure = Some(record);
        transaction.write(
            Table::Objects,
            entry_key(id).into(),
            entry.encode_to_vec().into(),
        )
    }

    /// Adds a stored request to the statistics.
    pub(crate) fn count(&mut self, stored: Stored, upgraded: bool) {
        self.counted.pages_written += stored.pages as u64;
        self.counted.upgrades += u64::from(upgraded);
    }

    /// Returns what a request does, without storing it. Replays a prepared outcome if that still
    /// holds, and otherwise runs the request.
    fn evaluate(
        &mut self,
        reads: &dyn Reads,
        before: Option<&StoredDatabase>,
        request: Request<'_>,
        access: Access<'_, '_>,
        now_ms: u64,
    ) -> Result<Evaluated, Failure> {
        let mut entry = before.cloned().unwrap_or_else(|| new_entry(&self.limits));
        reads.read_ahead(request.database, &entry)?;
        self.found_version = entry.schema_version;
        let schema = request.newer_schema(&entry);
        if let Some(schema) = schema {
            self.check_upgrade(schema, &entry, request.staging, now_ms)?;
        }

        // A replayed request takes its generator, too, so that the next one does not get the same.
        let generator = reads.next_generator();

        let schema_version = schema.map(Schema::version);
        let counts_before = request.change_counts();
        let basis = || Basis::new(request.database, before, schema_version, counts_before);
        let mut generation = None;
        let mut open = None;
        let result = if let Some(outcome) = self.preparation.replay_next(&basis) {
            self.spent = outcome.spent;
            request.record_change_counts(outcome.change_counts);
            generation = Some(outcome.generation);
            outcome.result
        } else {
            match self.run(reads, &entry, request, access, now_ms, generator) {
                Ok((output, still_open)) => {
                    open = still_open;
                    Ok(output)
                }
                Err(failure) => Err(failure),
            }
        };

        if let Preparation::Recording(prepared) = &mut self.preparation {
            // The replay must choose the same generation, which a later request's basis may have.
            let next_generation = new_generation();
            generation = Some(next_generation);
            prepared.outcomes.push_back(Outcome {
                basis: basis(),
                result: result.clone(),
                spent: self.spent,
                change_counts: request.change_counts(),
                generation: next_generation,
            });
        }

        if matches!(&result, Err(failure) if failure.reason == Reason::SchemaUpgradeFailed) {
            self.counted.failed_upgrades += 1;
        }
        let Output {
            results,
            written,
            may_store_strings,
            changes_schema,
        } = result?;
        if changes_schema {
            entry.schema_generation = 0;
        }
        if may_store_strings {
            entry.strict_quotes = false;
        }
        if let Some(schema) = schema {
            schema.stamp(&mut entry);
        }
        Ok(Evaluated {
            results,
            entry,
            written,
            open,
            upgraded: schema.is_some(),
            generation,
        })
    }

    /// Fails if an upgrade must not run here: because it has failed recently, or because it is
    /// large and the caller can stage it.
    fn check_upgrade(
        &mut self,
        schema: &Schema,
        entry: &StoredDatabase,
        staging: Staging,
        now_ms: u64,
    ) -> Result<(), Failure> {
        if let Some(recent_failure) = failure::recent(entry, schema.version(), now_ms) {
            return Err(recent_failure);
        }
        if staging >= Staging::Upgrade && schema.needs_large_upgrade(entry, now_ms) {
            return Err(self.defer(Staging::Upgrade));
        }
        Ok(())
    }

    /// Runs a request in SQLite. Also returns the open database, if the next request may use it.
    fn run(
        &mut self,
        reads: &dyn Reads,
        entry: &StoredDatabase,
        request: Request<'_>,
        access: Access<'_, '_>,
        now_ms: u64,
        generator: Generator,
    ) -> Result<(Output, Option<IdleConnection>), Failure> {
        let id = request.database;
        let schema = request.newer_schema(entry);
        let upgrades_for_query = schema.is_some() && matches!(access, Access::Query { .. });
        let limits = if upgrades_for_query {
            self.limits.scaled_to(size_bytes(entry))
        } else {
            self.limits
        };

        let running = Running {
            reads,
            file: File::of_database(id, entry).into(),
            budget: self
                .start_budget(&request, &access, entry)
                .watched(id, reads.will_run_again()),
            authorizer: Authorizer::default(),
            now_ms,
            generator: generator.into(),
            is_deterministic: Cell::new(true),
            spent: Cell::default(),
        };

        let template = schema.and_then(|schema| schema.template_for(entry, &limits));
        if let Some(template) = template {
            template.copy_to(&mut running.file.borrow_mut());
            if template.may_have_strings {
                running.authorizer.note_double_quoted_strings();
            }
        }
        let upgrade = schema.filter(|_| template.is_none());

        let Checkout {
            source,
            mut assignment,
            held_bytes: held_before,
        } = self.check_out(&request, entry, &running);
        let allowance = Allowance::begin(limits.memory_bytes);

        // A lot of code processes input from clients and imported files, which may be hostile. A
        // panic there must only fail the request, not stop the shard.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            run(&running, || {
                run_statements(source, &running, request, access, upgrade, entry, &limits)
            })
        }));
        let (results, connection) = outcome.unwrap_or_else(|_| {
            tracing::error!(
                dbname = id.dbname,
                "a SQL request panicked; this is a bug in Cirrus, please report it"
            );
            (Err(errors::panicked()), None)
        });

        self.charge(running.spent.get());
        let held_bytes = held_before + allowance.held();
        let lineage = if reads.has_own_writes() {
            None
        } else {
            Lineage::of(entry)
        };
        let facts = running.authorizer.facts();
        if facts.changes_schema {
            assignment.schema = None;
        }
        let mut open = connection.map(|connection| IdleConnection {
            connection,
            assignment,
            generation: entry.generation,
            lineage,
            held_bytes,
        });
        // The pages of an upgrade stay in the connection, even if the statements were rolled back.
        if let Some(open) = &mut open
            && schema.is_some()
            && running.file.borrow().written_bytes() > 0
        {
            open.note_unstored(new_generation());
        }

        if running.budget.stopped() == Some(Stop::Yielded) {
            return Err(Failure::deferred());
        }
        let results = match results {
            Ok(results) => results,
            // SQLite has rolled back the request in memory, so the connection has its previous
            // state.
            Err(failure) => {
                if let Some(open) = open {
                    self.pool.keep(open);
                }
                return Err(failure);
            }
        };

        let File::Pages(pages) = running.file.into_inner() else {
            return Err(Failure::bug("a request's file became an image"));
        };
        let written = pages.into_written();
        let may_store_strings = facts.double_quoted_strings && !written.pages.is_empty();
        let output = Output {
            results,
            written,
            may_store_strings,
            changes_schema: facts.changes_schema,
        };
        Ok((output, open))
    }

    /// Starts a request's budget, with the CPU time and the slice that it has left.
    fn start_budget<'a>(
        &self,
        request: &Request<'a>,
        access: &Access<'_, '_>,
        entry: &StoredDatabase,
    ) -> Budget<'a> {
        let cpu_ms = match access {
            Access::Query { cpu_ms, .. } => *cpu_ms,
            Access::Execute | Access::OneShot(_) => self.limits.cpu_ms,
        };
        let mut limit = Duration::from_millis(cpu_ms).saturating_sub(request.spent.cpu);
        if let Some(requested) = request.cpu {
            limit = limit.min(requested);
        }

        let upgrades_existing = request.newer_schema(entry).is_some() && entry.page_count > 0;
        let slice = if upgrades_existing {
            self.slice.or(self.upgrade_slice)
        } else {
            self.slice
        };
        Budget::new(limit, request.killed).with_slice(slice)
    }

    /// Takes the best connection for a request out of the pool.
    fn check_out(
        &mut self,
        request: &Request<'_>,
        entry: &StoredDatabase,
        running: &Running<'_>,
    ) -> Checkout {
        let id = request.database;
        let assign = |visibility| {
            let file = &mut running.file.borrow_mut();
            let schema = SchemaPages::read(file, running.reads, entry.page_bytes as usize);
            self.pool.assign(id, schema, visibility)
        };

        // A creation must not get a connection to the empty database: that has the wrong pages for
        // a template, and its state could end up in a new one. No reader needs the database's
        // earlier connections either, so they all count as outdated.
        let is_creation = entry.page_count == 0 && request.newer_schema(entry).is_some();
        let checkout = if is_creation {
            assign(Visibility::Newest)
        } else {
            self.pool
                .take(id, entry)
                .unwrap_or_else(|| assign(self.visibility))
        };

        match checkout.source.opening() {
            Opening::FoundOpen => self.counted.found_open += 1,
            Opening::Reassigned => self.counted.reassigned += 1,
            Opening::Opened => self.counted.opened += 1,
        }
        checkout
    }

    /// Notes what a request has used, and takes its time from the command's slice.
    fn charge(&mut self, spent: Spent) {
        self.spent = spent;
        if let Some(slice) = &mut self.slice {
            *slice = slice.saturating_sub(spent.cpu + spent.upgrade);
        }
    }
}

#[cfg(test)]
mod tests {
    use cirrus_kv::MemoryShard;
    use cirrus_proto::limits::SqlLimits;
    use cirrus_proto::{Failure, Reason};
    use rusqlite::Connection;
    use rusqlite::functions::{Context, FunctionFlags};

    use crate::sqlite::running::Committed;
    use crate::storage::stored;
    use crate::{Cell, DatabaseId, Databases, Executed, IdleConnection, Request, Statement};

    fn id() -> DatabaseId {
        DatabaseId::new(0, "ada", "notes")
    }

    fn execute(
        shard: &mut MemoryShard,
        databases: &mut Databases,
        sql: &str,
    ) -> Result<Executed, Failure> {
        let statements = [Statement::script(sql)];
        shard
            .try_run(|transaction| databases.execute(transaction, Request::new(&id(), &statements)))
    }

    /// Allocates and frees for ever, and tries again if that fails. Its connection has no progress
    /// handler, so only the allocator can stop it.
    fn allocate_for_ever(_: &mut Context<'_>) -> rusqlite::Result<i64> {
        let connection = Connection::open_in_memory()?;
        let mut statement = connection.prepare("SELECT length(randomblob(2000))")?;
        loop {
            if statement.exists([]).is_err() {
                statement.exists([])?;
            }
        }
    }

    #[test]
    fn a_function_that_allocates_and_never_returns_costs_only_its_request() {
        let limits = SqlLimits {
            cpu_ms: 300,
            ..SqlLimits::DEFAULT
        };
        let mut databases = Databases::new(limits).unwrap();
        let mut shard = MemoryShard::default();
        execute(&mut shard, &mut databases, "CREATE TABLE t AS SELECT 1 x").unwrap();

        let entry = stored::entry(&Committed(&shard.view), &id()).unwrap();
        let entry = entry.unwrap();
        let checkout = databases.pool.take(&id(), &entry).unwrap();
        let connection = checkout.source.connect(&entry, &limits).unwrap();
        connection
            .create_scalar_function(c"planted", 0, FunctionFlags::SQLITE_UTF8, allocate_for_ever)
            .unwrap();
        databases.pool.keep(IdleConnection {
            connection,
            assignment: checkout.assignment,
            generation: entry.generation,
            lineage: None,
            held_bytes: checkout.held_bytes,
        });

        let endless = "UPDATE t SET x = 2; SELECT planted()";
        let failure = execute(&mut shard, &mut databases, endless).unwrap_err();
        assert_eq!(failure.reason, Reason::SqlTimeout, "{failure}");

        let next = "UPDATE t SET x = x + 10 RETURNING x";
        let executed = execute(&mut shard, &mut databases, next).unwrap();
        assert_eq!(executed.results[0].rows, [[Cell::Integer(11)]]);
    }
}
