//! How one statement of a client's connection runs. Most go to SQLite as they are.

use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};

use super::table_drop;
use crate::schema::alteration;
use crate::sqlite::session::Session;
use crate::statement::{ResultSet, Statement};
use crate::text::{StatementKind, is_blank};

pub(super) type StatementOutcome = Result<ResultSet, Failure>;

pub(super) enum Plan {
    /// The text has no statement.
    Skip,
    /// libSQL's `BEGIN TRANSACTION READONLY`, which runs as a plain BEGIN.
    BeginReadOnly,
    /// A reader's BEGIN or SAVEPOINT. BEGIN IMMEDIATE counts as a write, but changes nothing.
    BeginForReader,
    /// libSQL's ALTER COLUMN from a reader.
    RefuseAlteration,
    Read,
    Vacuum,
    /// A DROP on a connection whose client has not said whether it wants foreign keys.
    GuardedDrop,
    Write,
}

impl Plan {
    /// Returns the plan in a transaction that only reads.
    pub(super) fn for_reader(sql: &str, kind: StatementKind) -> Plan {
        if is_blank(sql) {
            Plan::Skip
        } else if kind == StatementKind::BeginReadOnly {
            Plan::BeginReadOnly
        } else if alteration::alters_column(sql) {
            Plan::RefuseAlteration
        } else if kind == StatementKind::Begin {
            Plan::BeginForReader
        } else {
            Plan::Read
        }
    }

    /// Returns the plan in a transaction that may write.
    pub(super) fn for_writer(sql: &str, kind: StatementKind, connection: &SqlConnection) -> Plan {
        if is_blank(sql) {
            return Plan::Skip;
        }
        match kind {
            StatementKind::BeginReadOnly => Plan::BeginReadOnly,
            StatementKind::Vacuum => Plan::Vacuum,
            _ if connection.assumes_foreign_keys && table_drop::is_drop(sql) => Plan::GuardedDrop,
            _ => Plan::Write,
        }
    }

    /// Runs the statement. The outer error is that of [`alteration::run`], after which the
    /// connection's state is not updated.
    pub(super) fn run(
        self,
        session: &Session<'_>,
        statement: &Statement,
    ) -> Result<StatementOutcome, Failure> {
        let no_rows = |()| ResultSet::default();
        let outcome = match self {
            Plan::Skip => Ok(ResultSet::default()),
            Plan::BeginReadOnly => session.internal("BEGIN").map(no_rows),
            Plan::BeginForReader => session.run_alone(statement, false),
            Plan::RefuseAlteration => Err(Failure::new(Reason::SqlReadOnly, "ALTER TABLE writes")),
            Plan::Read => session.run_alone(statement, true),
            Plan::Vacuum => session.vacuum().map(no_rows),
            Plan::GuardedDrop => table_drop::run(session, statement),
            Plan::Write => {
                let has_run = alteration::run(session, &statement.sql)?;
                if has_run {
                    Ok(ResultSet::default())
                } else {
                    session.run_alone(statement, false)
                }
            }
        };
        Ok(outcome)
    }
}
