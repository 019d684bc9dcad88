//! A private copy of a database: a snapshot, and the pages that were written on top of it. Nobody
//! else sees them until they are committed.
//!
//! ```text
//! open ─► upgrade ─► resume ─► run, run, … ─► finish ─► PendingChange ─► one entry, or staged parts and one entry
//! ```

mod change;
mod state;

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_kv::View;
use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};
use rusqlite::Connection;

pub use self::change::PendingChange;
use self::state::ConnectionState;
pub use self::state::TemporaryTables;
use crate::DatabaseId;
use crate::limits::budget::Budget;
use crate::limits::memory::Allowance;
use crate::request::{NEVER_KILLED, Request};
use crate::schema::{Schema, alteration, failure};
use crate::sqlite::authorizer::{Authorizer, Mode};
use crate::sqlite::connection::{self, OwnedConnection, Purpose};
use crate::sqlite::errors;
use crate::sqlite::file::File;
use crate::sqlite::running::{Committed, Running, run};
use crate::sqlite::session::Session;
use crate::statement::{Column, ResultSet, Statement};
use crate::storage::keys::page_prefix;
use crate::storage::stored::{live_entry, new_entry, size_bytes};
use crate::text::{StatementKind, is_blank};

/// A private copy of a database. Its methods block, and its limits grow with its size
/// ([`SqlLimits::scaled_to`]).
pub struct PrivateCopy {
    snapshot: Arc<dyn View + Send + Sync>,
    id: DatabaseId,
    limits: SqlLimits,
    /// The entry in the snapshot, and the one after an upgrade.
    before: Option<StoredDatabase>,
    entry: StoredDatabase,
    file: File,
    /// Opened by the first statement.
    connection: Option<OwnedConnection>,
    /// Memory that SQLite holds, in bytes.
    held_bytes: i64,
    state: ConnectionState,
    is_broken: bool,
    /// The time that `datetime('now')` returns, in Unix milliseconds.
    pub now_ms: u64,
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
        let before = live_entry(&Committed(&*snapshot), &id)?;
        let entry = before.clone().unwrap_or_else(|| new_entry(&limits));
        let file = File::pages(
            page_prefix(&id, entry.page_set),
            entry.page_bytes as usize,
            entry.page_count,
        );
        let state = ConnectionState::default();
        Ok(PrivateCopy {
            snapshot,
            id,
            limits,
            before,
            entry,
            file,
            connection: None,
            held_bytes: 0,
            state,
            is_broken: false,
            now_ms,
        })
    }

    /// Returns the database's entry in the snapshot; `None` if it is missing.
    pub fn stored(&self) -> Option<&StoredDatabase> {
        self.before.as_ref()
    }

    /// Returns the copy's size as a file, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.file.bytes()
    }

    /// Returns the memory that the copy takes, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.file.written_bytes() + self.held_bytes.max(0) as usize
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
        let entry = self.entry.clone();
        let version = schema.version();
        if entry.schema_version >= version {
            return Ok(false);
        }
        failure::recent(&entry, version, self.now_ms).map_or(Ok(()), Err)?;
        let limits = self.limits.scaled_to(size_bytes(&entry));
        let limits = SqlLimits {
            cpu_ms: limits.upgrade_cpu_ms,
            ..limits
        };
        if let Err(cause) = self.enter(&limits, &NEVER_KILLED, |session, _| {
            schema.upgrade(session, &entry)
        }) {
            *self = PrivateCopy::open(
                self.snapshot.clone(),
                self.id.clone(),
                self.limits,
                self.now_ms,
            )?;
            let has_step = cause.reason == Reason::SchemaUpgradeFailed;
            return Err(if has_step {
                cause
            } else {
                failure::of_step(version, "the upgrade", cause)
            });
        }
        self.connection = None;
        self.held_bytes = 0;
        schema.stamp(&mut self.entry);
        Ok(true)
    }

    /// Continues a client's connection on this copy. Fails with `INVALID_FIELD` if it has a pragma
    /// that connections do not remember.
    pub fn resume(
        &mut self,
        state: &SqlConnection,
        schema: Option<&Schema>,
        temporary: Option<&TemporaryTables>,
    ) -> Result<(), Failure> {
        let foreign_keys = schema.is_some_and(|schema| schema.has_foreign_keys(&self.entry));
        self.with_connection(
            &{ self.limits },
            &NEVER_KILLED,
            |connection, running, own, limits| {
                temporary
                    .map_or(Ok(()), |tables| tables.copy_to(connection))
                    .map_err(|error| errors::failure(&error, running, limits))?;
                *own = ConnectionState::restore(
                    &Session::new(connection, running, limits),
                    state,
                    foreign_keys,
                    temporary.is_some(),
                )?;
                Ok(())
            },
        )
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
        let kind = StatementKind::of(&statement.sql);
        let was_open = self.in_transaction();
        let scaled = self.limits.scaled_to(self.size_bytes());
        let limits = if read_only {
            SqlLimits {
                cpu_ms: scaled.cpu_ms,
                ..self.limits
            }
        } else {
            scaled
        };
        let outcome =
            self.with_connection(&limits, killed, |connection, running, state, limits| {
                let session = Session::new(connection, running, limits);
                let outcome = match kind {
                    _ if is_blank(&statement.sql) => Ok(ResultSet::default()),
                    StatementKind::BeginReadOnly => {
                        session.internal("BEGIN").map(|()| ResultSet::default())
                    }
                    StatementKind::Vacuum if !read_only => {
                        session.vacuum().map(|()| ResultSet::default())
                    }
                    _ if read_only && alteration::alters_column(&statement.sql) => {
                        Err(Failure::new(Reason::SqlReadOnly, "ALTER TABLE writes"))
                    }
                    _ if !read_only && alteration::run(&session, &statement.sql)? => {
                        Ok(ResultSet::default())
                    }
                    // BEGIN IMMEDIATE counts as a write, but changes nothing.
                    _ => session.run_alone(statement, read_only && kind != StatementKind::Begin),
                };
                let noted = state.update(
                    &session,
                    running.authorizer.facts(),
                    kind == StatementKind::Modification
                        && outcome
                            .as_ref()
                            .err()
                            .is_none_or(|failure| failure.reason == Reason::SqlConstraint),
                );
                outcome.and_then(|result| noted.map(|()| result))
            });
        // Only a statement's own OR ROLLBACK may end a transaction quietly.
        self.is_broken |= was_open
            && !self.in_transaction()
            && outcome
                .as_ref()
                .is_err_and(|failure| failure.reason != Reason::SqlConstraint);
        outcome
    }

    /// Compiles a statement without running it, unless another thread sets `killed`.
    pub fn describe(&mut self, sql: &str, killed: &AtomicBool) -> Result<Described, Failure> {
        self.enter(&{ self.limits }, killed, |session, running| {
            running.authorizer.enter(Mode::Connection);
            let compiled = session
                .connection()
                .prepare(sql)
                .map_err(|error| session.failure(&error))?;

            let mut parameters = Vec::new();
            for index in 1..=compiled.parameter_count() {
                // SQLite searches all names for each one.
                session.check_time()?;
                parameters.push(
                    compiled
                        .parameter_name(index)
                        .unwrap_or_default()
                        .to_owned(),
                );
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
        let foreign_keys = request
            .schema
            .is_some_and(|schema| schema.has_foreign_keys(&self.entry));
        let limits = self.limits.scaled_to(self.size_bytes());
        self.with_connection(&limits, request.killed, |connection, running, _, limits| {
            let session = Session::new(connection, running, limits).with_options(
                request.types_as_written,
                request.distinct_columns,
                request.spent,
            );
            session.enforce_foreign_keys(foreign_keys)?;
            match request.is_vacuum() {
                true => session.vacuum().map(|()| vec![ResultSet::default()]),
                false => session.run(request.statements, false, |_| Ok(())),
            }
        })
    }

    /// Ends the copy. Returns what has changed, which must be dropped unless SQLite has committed
    /// it, and the temporary tables.
    pub fn finish(self) -> (Option<PendingChange>, Option<TemporaryTables>) {
        let held_bytes = self.held_bytes.max(0) as usize;
        let temporary = self
            .connection
            .filter(|_| self.state.has_temporary)
            .map(|connection| TemporaryTables {
                connection,
                held_bytes,
            });
        let File::Pages(pages) = self.file else {
            return (None, temporary);
        };
        (
            PendingChange::new(
                self.snapshot,
                self.id,
                (self.before, self.entry),
                pages.into_written(),
            ),
            temporary,
        )
    }

    fn enter<R>(
        &mut self,
        limits: &SqlLimits,
        killed: &AtomicBool,
        work: impl FnOnce(&Session<'_>, &Running<'_>) -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        self.with_connection(limits, killed, |connection, running, _, limits| {
            work(&Session::new(connection, running, limits), running)
        })
    }

    /// Lends the copy to SQLite's callbacks.
    fn with_connection<R>(
        &mut self,
        limits: &SqlLimits,
        killed: &AtomicBool,
        work: impl FnOnce(
            &mut Connection,
            &Running<'_>,
            &mut ConnectionState,
            &SqlLimits,
        ) -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        let running = Running {
            reads: &Committed(&*self.snapshot),
            file: std::mem::replace(&mut self.file, File::Image(Vec::new())).into(),
            budget: Budget::new(Duration::from_millis(limits.cpu_ms), killed),
            authorizer: Authorizer::new(),
            now_ms: self.now_ms,
            spent: Cell::default(),
        };
        let allowance = Allowance::begin(
            limits
                .memory_bytes
                .saturating_sub(self.held_bytes.max(0) as usize),
        );
        let connected = || {
            let open =
                || connection::open(self.entry.page_bytes as usize, Purpose::Requests, limits);
            let connection = self
                .connection
                .take()
                .map_or_else(open, Ok)
                .map_err(|error| errors::failure(&error, &running, limits))?;
            let connection = self.connection.insert(connection);
            work(connection, &running, &mut self.state, limits)
        };
        let outcome =
            catch_unwind(AssertUnwindSafe(|| run(&running, connected))).unwrap_or_else(|_| {
                Err(Failure::internal(
                    "the request hit a fault in the SQL runtime",
                ))
            });
        self.held_bytes += allowance.held();
        self.file = running.file.into_inner();
        self.is_broken |= outcome.as_ref().is_err_and(errors::spoils_connection);
        outcome
    }
}
