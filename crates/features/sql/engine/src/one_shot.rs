//! One-shot transactions: those of a client's connection that arrive whole, and so need neither a
//! lock nor a private copy. They run where `Execute` runs, on its connection.
//!
//! The law: a one-shot transaction either is declined and has no effect, or has the results, the
//! failure, the connection's state and the rows that its statements would have had on a
//! [`PrivateCopy`](crate::PrivateCopy). Both run them with [`ConnectionState`], and whatever else
//! could differ is declined.
//!
//! A declined statement goes on to a private copy with the same request id. A declined batch runs
//! step by step under other ids, so its refusal is stored: no late attempt can then commit it
//! again.
//!
//! They are not rewritten as `Execute`, which has neither a connection's counts and pragmas, nor
//! its errors.

use cirrus_proto::Failure;
use cirrus_proto::v1::SqlConnection;

use crate::copy::{ConnectionState, has_default_pragmas};
use crate::sqlite::session::Session;
use crate::statement::{ResultSet, Statement};
use crate::text::{StatementKind, only_uses_rows};

/// How [`Databases::run_one_shot`](crate::Databases::run_one_shot) ends.
#[derive(Clone, Debug, PartialEq)]
pub enum OneShotOutcome {
    /// The changed pages are written.
    Committed {
        /// One for each statement.
        results: Vec<ResultSet>,
        /// The connection's next state.
        connection: SqlConnection,
    },
    /// A single statement has violated a constraint. Nothing is written.
    Violated {
        /// Its reason is `SQL_CONSTRAINT`.
        failure: Failure,
        /// The connection's next state.
        connection: SqlConnection,
    },
    /// Nothing is written, and the statements must run on a private copy.
    Declined,
}

/// Whether a connection can have one-shot transactions: it has no open transaction, no temporary
/// tables, and no unusual pragmas.
pub fn allows_one_shot(connection: &SqlConnection) -> bool {
    connection.handle.is_empty() && connection.transaction == 0 && has_default_pragmas(connection)
}

/// Whether these statements are one whole transaction that only uses rows: a single statement, or
/// any number between BEGIN and COMMIT.
pub(crate) fn is_one_shot(statements: &[Statement]) -> bool {
    let uses_rows = |statement: &Statement| only_uses_rows(&statement.sql);
    match statements {
        [] => false,
        [single] => uses_rows(single),
        [first, between @ .., last] => {
            StatementKind::of(&first.sql) == StatementKind::Begin
                && between.iter().all(uses_rows)
                && StatementKind::of(&last.sql) == StatementKind::Commit
        }
    }
}

/// Runs the statements until one fails, and then rolls back. Updates `connection` in either case.
/// `default_foreign_keys` says whether the database's schema switches foreign keys on.
pub(crate) fn run(
    session: &Session<'_>,
    statements: &[Statement],
    connection: &mut SqlConnection,
    default_foreign_keys: bool,
) -> Result<Vec<ResultSet>, Failure> {
    let has_temporary = false;
    let mut state =
        ConnectionState::restore(session, connection, default_foreign_keys, has_temporary)?;

    let outcome = run_each(session, statements, &mut state);
    *connection = state.remembered;

    if outcome.is_err() {
        session.roll_back()?;
    }
    outcome
}

fn run_each(
    session: &Session<'_>,
    statements: &[Statement],
    state: &mut ConnectionState,
) -> Result<Vec<ResultSet>, Failure> {
    let read_only = false;
    let mut results = Vec::with_capacity(statements.len());
    for statement in statements {
        let result = state.run(session, statement, read_only)?;
        results.push(result);
    }
    Ok(results)
}
