//! A private copy of a database: a snapshot, and the pages that were written on top of it. Nobody
//! else sees them until they are committed.
//!
//! ```text
//! open ─► upgrade ─► resume ─► run, run, … ─► finish ─► PendingChange ─┬─► one entry
//!                                                                      └─► StagedChange
//! ```
//!
//! Before `resume`, a copy may borrow its connection from a [`ConnectionPool`], and before `finish`
//! give it back.

mod change;
mod plan;
mod staged;
mod state;
mod table_drop;

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_kv::View;
use cirrus_platform::chance::Generator;
use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};
use rusqlite::Connection;

pub use self::change::PendingChange;
pub use self::staged::{StagedChange, StagedContents};
pub use self::state::TemporaryTables;
use self::state::is_non_constraint_failure;
pub(crate) use self::state::{ConnectionState, has_default_pragmas};
use crate::DatabaseId;
use crate::limits::budget::Budget;
use crate::limits::memory::Allowance;
use crate::pool::{
    Assignment, ConnectionPool, IdleConnection, Lineage, Opening, SchemaPages, Source, Visibility,
};
use crate::request::{NEVER_KILLED, Request};
use crate::schema::{Schema, failure};
use crate::sqlite::authorizer::{Authorizer, Mode};
use crate::sqlite::connection::OwnedConnection;
use crate::sqlite::errors;
use crate::sqlite::file::File;
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::running::{Committed, Running, run};
use crate::sqlite::session::Session;
use crate::statement::{Column, ResultSet, Statement};
use crate::storage::stored::{live_entry, new_entry, new_generation, size_bytes};
use crate::text::{StatementKind, only_uses_rows};

/// A private copy of a database. Its methods block, and its limits grow with its size
/// ([`SqlLimits::scaled_to`]).
pub struct PrivateCopy {
    snapshot: Arc<dyn View + Send + Sync>,
    id: DatabaseId,
    limits: SqlLimits,
    /// The database's entry in the snapshot. `None` if the database is missing.
    stored_entry: Option<StoredDatabase>,
    /// That entry or a new one, as an upgrade has left it. Statements only change its
    /// `strict_quotes` and its `schema_generation`.
    entry: StoredDatabase,
    file: File,
    /// Opened by the first statement.
    connection: Option<OwnedConnection>,
    /// Where `connection` will come from.
    source: Source,
    /// Set as long as the connection is fit for the pool.
    assignment: Option<Assignment>,
    /// Whether a statement has run that was allowed to write.
    may_have_written: bool,
    /// Memory that SQLite holds, in bytes.
    held_bytes: i64,
    state: ConnectionState,
    is_broken: bool,
    /// The time that `datetime('now')` returns, in Unix milliseconds.
    pub now_ms: u64,
    /// What `random()` draws from. Set it if the copy repeats a request that has run before.
    pub generator: Generator,
}

/// What is known about a statement before it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Described {
    /// Its columns.
    pub columns: Vec<Column>,
    /// The names of its parameters; empty for `?`.
    pub parameters: Vec<String>,
    /// Whether it only reads.
    pub is_read_only: bool,
}

impl PrivateCopy {
    /// Makes a copy. A missing database is empty. Fails with `INVALID_FIELD` or `DATABASE_BUSY`.
    pub fn open(
        snapshot: Arc<dyn View + Send + Sync>,
        id: DatabaseId,
        limits: SqlLimits,
        now_ms: u64,
    ) -> Result<Self, Failure> {
        crate::initialize()?;
        id.check(&limits)?;

        let stored_entry = live_entry(&Committed(&*snapshot), &id)?;
        let entry = stored_entry.clone().unwrap_or_else(|| new_entry(&limits));
        let file = File::of_database(&id, &entry);

        Ok(PrivateCopy {
            snapshot,
            id,
            limits,
            stored_entry,
            entry,
            file,
            connection: None,
            source: Source::New,
            assignment: None,
            may_have_written: false,
            held_bytes: 0,
            state: ConnectionState::default(),
            is_broken: false,
            now_ms,
            generator: Generator::default(),
        })
    }

    /// Returns the database's entry in the snapshot; `None` if it is missing.
    pub fn stored(&self) -> Option<&StoredDatabase> {
        self.stored_entry.as_ref()
    }

    /// Returns the copy's size as a file, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.file.bytes()
    }

    /// Returns the memory that the copy takes, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.file.written_bytes() + self.sqlite_bytes()
    }

    /// Returns the part of that memory that SQLite holds.
    fn sqlite_bytes(&self) -> usize {
        self.held_bytes.max(0) as usize
    }

    /// Whether a transaction is open.
    pub fn in_transaction(&self) -> bool {
        self.connection
            .as_ref()
            .is_some_and(|connection| !connection.is_autocommit())
    }

    /// Whether a failure, such as an exceeded limit, has made the copy unusable.
    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Upgrades the copy, before any statement. Returns whether it was outdated. After
    /// `SCHEMA_UPGRADE_FAILED`, it is as it was.
    pub fn upgrade(&mut self, schema: &Schema) -> Result<bool, Failure> {
        debug_assert!(
            self.connection.is_none(),
            "an upgrade comes before any statement"
        );

        let id = self.id.clone();
        let entry = self.entry.clone();
        let version = schema.version();
        if entry.schema_version >= version {
            return Ok(false);
        }
        if let Some(recent_failure) = failure::recent(&entry, version, self.now_ms) {
            return Err(recent_failure);
        }

        let node_limits = self.limits;
        if let Some(template) = schema.template_for(&entry, &node_limits) {
            template.copy_to(&mut self.file);
            self.entry.strict_quotes = !template.may_have_strings;
            schema.stamp(&mut self.entry);
            return Ok(true);
        }

        let mut limits = node_limits.scaled_to(size_bytes(&entry));
        limits.cpu_ms = limits.upgrade_cpu_ms;
        let outcome = self.with_connection(&limits, &NEVER_KILLED, |connection, running, _| {
            let session = Session::new(connection, running, &limits);
            schema.upgrade(&session, &id, &entry, &node_limits)
        });

        if let Err(cause) = outcome {
            self.reset()?;
            if cause.reason == Reason::SchemaUpgradeFailed {
                // Such a cause already names its step.
                return Err(cause);
            }
            return Err(failure::of_step(version, "the upgrade", cause));
        }

        self.connection = None;
        self.held_bytes = 0;
        schema.stamp(&mut self.entry);
        Ok(true)
    }

    /// Drops the connection and all written pages.
    fn reset(&mut self) -> Result<(), Failure> {
        let snapshot = self.snapshot.clone();
        *self = PrivateCopy::open(snapshot, self.id.clone(), self.limits, self.now_ms)?;
        Ok(())
    }

    /// Takes a connection from the pool, and lets [`Self::take_idle_connection`] return one for it.
    /// Call this between `upgrade` and `resume`, and not for a client with temporary tables.
    pub fn borrow_connection(&mut self, pool: &ConnectionPool) -> Opening {
        debug_assert!(
            self.connection.is_none(),
            "a connection is borrowed before any statement"
        );

        // No other copy has the pages of an upgrade, and a missing database has no generation.
        if self.stored_entry.as_ref() != Some(&self.entry) {
            return Opening::Opened;
        }

        let checkout = pool.take(&self.id, &self.entry).unwrap_or_else(|| {
            let reads = Committed(&*self.snapshot);
            let schema = SchemaPages::read(&mut self.file, &reads, self.entry.page_bytes as usize);
            pool.assign(&self.id, schema, Visibility::Snapshot)
        });
        self.assignment = Some(checkout.assignment);
        self.held_bytes += checkout.held_bytes;
        self.source = checkout.source;
        self.source.opening()
    }

    /// Takes the connection out of a copy that will run nothing more, if others can use it.
    /// If the copy [has written](Self::has_written), pass it to the pool only once that is stored.
    pub fn take_idle_connection(&mut self) -> Option<IdleConnection> {
        let assignment = self.assignment.take()?;
        let is_clean = !self.is_broken
            && !self.in_transaction()
            && !self.state.has_temporary
            && has_default_pragmas(&self.state.remembered);
        if !is_clean {
            return None;
        }

        // The generation of a change is only chosen when it is stored. With one that no database
        // has, the next request drops the pages.
        let generation = if self.may_have_written {
            new_generation()
        } else {
            self.entry.generation
        };
        Some(IdleConnection {
            connection: self.connection.take()?,
            assignment,
            generation,
            lineage: Lineage::of(&self.entry),
            held_bytes: std::mem::take(&mut self.held_bytes),
        })
    }

    /// Whether SQLite has written pages to the copy.
    pub fn has_written(&self) -> bool {
        self.file.written_bytes() > 0
    }

    /// Keeps the connection out of the pool unless a statement is known to leave nothing on it. A
    /// pragma may take effect even if it is only compiled.
    fn note_statement(&mut self, sql: &str) {
        let controls_transaction = matches!(
            StatementKind::of(sql),
            StatementKind::Begin
                | StatementKind::BeginReadOnly
                | StatementKind::Commit
                | StatementKind::Release
                | StatementKind::Rollback
        );
        if !controls_transaction && !only_uses_rows(sql) {
            self.assignment = None;
        }
    }

    /// Continues a client's connection on this copy. Fails with `INVALID_FIELD` if it has a pragma
    /// that connections do not remember.
    pub fn resume(
        &mut self,
        remembered: &SqlConnection,
        schema: Option<&Schema>,
        temporary_tables: Option<&TemporaryTables>,
    ) -> Result<(), Failure> {
        debug_assert!(
            self.connection.is_none(),
            "a connection is resumed before any statement"
        );

        let foreign_keys = self.has_foreign_keys(schema);
        let has_temporary = temporary_tables.is_some();
        let limits = self.limits;

        self.with_connection(&limits, &NEVER_KILLED, |connection, running, state| {
            if let Some(tables) = temporary_tables {
                tables
                    .copy_to(connection)
                    .map_err(|error| errors::failure(&error, running, &limits))?;
            }

            let session = Session::new(connection, running, &limits);
            *state = ConnectionState::restore(&session, remembered, foreign_keys, has_temporary)?;
            Ok(())
        })
    }

    /// Returns what the connection remembers.
    pub fn state(&self) -> SqlConnection {
        self.state.remembered.clone()
    }

    /// Runs one statement as SQLite would, unless another thread sets `killed`. Fails like
    /// [`Databases::query`](crate::Databases::query).
    pub fn run(
        &mut self,
        statement: &Statement,
        read_only: bool,
        killed: &AtomicBool,
    ) -> Result<ResultSet, Failure> {
        Request::new(&self.id, std::slice::from_ref(statement)).check(&self.limits)?;
        let was_in_transaction = self.in_transaction();
        self.note_statement(&statement.sql);
        self.may_have_written |= !read_only;

        // For a read, only the time grows with the database.
        let scaled = self.limits.scaled_to(self.size_bytes());
        let limits = if read_only {
            SqlLimits {
                cpu_ms: scaled.cpu_ms,
                ..self.limits
            }
        } else {
            scaled
        };

        let outcome = self.with_connection(&limits, killed, |connection, running, state| {
            let session = Session::new(connection, running, &limits);
            state.run(&session, statement, read_only)
        });

        // SQLite has committed pages that must not be stored.
        self.is_broken |= self.state.is_oversized;

        // Only a statement's own OR ROLLBACK may end a transaction quietly.
        if was_in_transaction && !self.in_transaction() && is_non_constraint_failure(&outcome) {
            self.is_broken = true;
        }
        outcome
    }

    /// Compiles a statement without running it, unless another thread sets `killed`.
    pub fn describe(&mut self, sql: &str, killed: &AtomicBool) -> Result<Described, Failure> {
        if let Some(described) = plan::describe_without_sqlite(sql) {
            return Ok(described);
        }
        self.note_statement(sql);

        let limits = self.limits;
        self.with_connection(&limits, killed, |connection, running, _| {
            let session = Session::new(connection, running, &limits);
            running.authorizer.enter(Mode::Connection);
            let compiled = session.translate(session.connection().prepare(sql))?;

            let mut parameters = Vec::new();
            for index in 1..=compiled.parameter_count() {
                // SQLite searches all names for each one.
                session.check_time()?;
                let name = compiled.parameter_name(index).unwrap_or_default();
                parameters.push(name.to_owned());
            }

            Ok(Described {
                columns: session.columns(&compiled)?,
                parameters,
                is_read_only: compiled.readonly(),
            })
        })
    }

    /// Runs a whole request, like [`Databases::execute`](crate::Databases::execute).
    pub fn execute(&mut self, request: Request<'_>) -> Result<Vec<ResultSet>, Failure> {
        self.assignment = None;
        let foreign_keys = self.has_foreign_keys(request.schema);
        let limits = self.limits.scaled_to(self.size_bytes());

        self.with_connection(&limits, request.killed, |connection, running, _| {
            let session = Session::new(connection, running, &limits).with_options_of(&request);
            session.enforce_foreign_keys(foreign_keys)?;

            if request.is_vacuum() {
                session.vacuum()?;
                return Ok(vec![ResultSet::default()]);
            }
            let read_only = false;
            session.run(request.statements, read_only, |_| Ok(()))
        })
    }

    /// Ends the copy. Returns what has changed, which must be dropped unless SQLite has committed
    /// it, and the temporary tables.
    pub fn finish(self) -> (Option<PendingChange>, Option<TemporaryTables>) {
        // Temporary tables live in their connection. Without any, it is closed here.
        let held_bytes = self.sqlite_bytes();
        let connection = self.connection.filter(|_| self.state.has_temporary);
        let temporary_tables = connection.map(|connection| TemporaryTables {
            connection,
            held_bytes,
        });

        let File::Pages(pages) = self.file else {
            return (None, temporary_tables);
        };
        let written = pages.into_written();
        let change = PendingChange::new(
            self.snapshot,
            self.id,
            self.stored_entry,
            self.entry,
            written,
        );
        (change, temporary_tables)
    }

    /// Whether the schema switches foreign keys on for this database.
    fn has_foreign_keys(&self, schema: Option<&Schema>) -> bool {
        schema.is_some_and(|schema| schema.has_foreign_keys(&self.entry))
    }

    /// Runs work on the connection, which is opened if need be. Meanwhile, the copy is lent to
    /// SQLite's callbacks.
    fn with_connection<R, W>(
        &mut self,
        limits: &SqlLimits,
        killed: &AtomicBool,
        work: W,
    ) -> Result<R, Failure>
    where
        W: FnOnce(&mut Connection, &Running<'_>, &mut ConnectionState) -> Result<R, Failure>,
    {
        let file = std::mem::replace(&mut self.file, File::Image(Vec::new()));
        let is_discarded = false;
        let running = Running {
            reads: &Committed(&*self.snapshot),
            file: file.into(),
            budget: Budget::new(Duration::from_millis(limits.cpu_ms), killed)
                .watched(&self.id, is_discarded),
            authorizer: Authorizer::default(),
            now_ms: self.now_ms,
            generator: std::mem::take(&mut self.generator).into(),
            is_deterministic: Cell::new(true),
            spent: Cell::default(),
        };
        // What SQLite still holds from earlier statements counts towards the limit.
        let allowance = Allowance::begin(limits.memory_bytes.saturating_sub(self.sqlite_bytes()));

        let connect_and_work = || {
            let connection = match self.connection.take() {
                Some(connection) => connection,
                None => std::mem::take(&mut self.source)
                    .connect(&self.entry, limits)
                    .map_err(|error| errors::failure(&error, &running, limits))?,
            };
            let connection = self.connection.insert(connection);
            DoubleQuotes::of_database(&self.entry)
                .apply_to_stored_sql(connection)
                .map_err(|error| errors::failure(&error, &running, limits))?;
            work(connection, &running, &mut self.state)
        };
        let caught = catch_unwind(AssertUnwindSafe(|| run(&running, connect_and_work)));
        let outcome = caught.unwrap_or_else(|_| Err(errors::panicked()));

        let facts = running.authorizer.facts();
        if facts.double_quoted_strings {
            self.entry.strict_quotes = false;
        }
        if facts.changes_schema {
            self.entry.schema_generation = 0;
        }
        // A text such as `SELECT 1; PRAGMA query_only = 1` fails, but its pragma is compiled.
        if facts.changes_schema || (facts.pragma && outcome.is_err()) {
            self.assignment = None;
        }
        self.held_bytes += allowance.held();
        self.file = running.file.into_inner();
        self.generator = running.generator.into_inner();
        if outcome.as_ref().is_err_and(errors::spoils_connection) {
            self.is_broken = true;
        }
        outcome
    }
}
