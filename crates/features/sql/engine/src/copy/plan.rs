//! How one statement of a client's connection runs. Most go to SQLite as they are.

use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};

use super::{Described, table_drop};
use crate::schema::alteration::AlterColumn;
use crate::sqlite::session::Session;
use crate::statement::{ResultSet, Statement};
use crate::text::ddl::begins_with;
use crate::text::{StatementKind, has_no_statement};

pub(crate) type StatementOutcome = Result<ResultSet, Failure>;

pub(super) enum Plan<'s> {
    /// The text has no statement.
    Skip,
    /// libSQL's `BEGIN TRANSACTION READONLY`, which runs as a plain BEGIN.
    BeginReadOnly,
    /// A reader's BEGIN or SAVEPOINT. BEGIN IMMEDIATE counts as a write, but changes nothing.
    BeginForReader,
    /// libSQL's ALTER COLUMN from a reader.
    RefuseAlteration,
    /// The same from a writer.
    Alter(AlterColumn<'s>),
    Read,
    Vacuum,
    /// A DROP on a connection whose client has not said whether it wants foreign keys.
    GuardedDrop,
    Write,
}

impl<'s> Plan<'s> {
    /// Returns the plan in a transaction that only reads.
    pub(super) fn for_reader(sql: &str, kind: StatementKind) -> Self {
        if has_no_statement(sql) {
            Plan::Skip
        } else if kind == StatementKind::BeginReadOnly {
            Plan::BeginReadOnly
        } else if AlterColumn::parse(sql).is_some() {
            Plan::RefuseAlteration
        } else if kind == StatementKind::Begin {
            Plan::BeginForReader
        } else {
            Plan::Read
        }
    }

    /// Returns the plan in a transaction that may write.
    pub(super) fn for_writer(
        sql: &'s str,
        kind: StatementKind,
        connection: &SqlConnection,
    ) -> Self {
        if has_no_statement(sql) {
            return Plan::Skip;
        }
        if let Some(alteration) = AlterColumn::parse(sql) {
            return Plan::Alter(alteration);
        }
        match kind {
            StatementKind::BeginReadOnly => Plan::BeginReadOnly,
            StatementKind::Vacuum => Plan::Vacuum,
            _ if connection.assumes_foreign_keys && begins_with(sql, "drop") => Plan::GuardedDrop,
            _ => Plan::Write,
        }
    }

    /// Runs the statement.
    pub(super) fn run(self, session: &Session<'_>, statement: &Statement) -> StatementOutcome {
        let no_rows = |()| ResultSet::default();
        match self {
            Plan::Skip => Ok(ResultSet::default()),
            Plan::BeginReadOnly => session.internal("BEGIN").map(no_rows),
            Plan::BeginForReader => session.run_alone(statement, false),
            Plan::RefuseAlteration => Err(Failure::new(
                Reason::SqlReadOnly,
                "ALTER TABLE writes, which is not allowed in a read-only query or transaction; \
                 send the statement as a write",
            )),
            Plan::Read => session.run_alone(statement, true),
            Plan::Vacuum => session.vacuum().map(no_rows),
            Plan::GuardedDrop => table_drop::run(session, statement),
            Plan::Alter(alteration) => alteration.run(session).map(no_rows),
            Plan::Write => session.run_alone(statement, false),
        }
    }
}

/// Describes a text that a connection runs, although SQLite cannot compile it. Returns `None` for
/// any other. libSQL's native driver has each statement described before it sends it.
pub(super) fn describe_without_sqlite(sql: &str) -> Option<Described> {
    let is_read_only = match Plan::for_reader(sql, StatementKind::of(sql)) {
        Plan::Skip | Plan::BeginReadOnly => true,
        Plan::RefuseAlteration => false,
        _ => return None,
    };
    Some(Described {
        columns: Vec::new(),
        parameters: Vec::new(),
        is_read_only,
    })
}
