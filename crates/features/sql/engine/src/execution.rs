//! Runs one request's statements on a connection.

use std::time::Duration;

use cirrus_proto::internal::v1::StoredDatabase;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};

use crate::DatabaseId;
use crate::change_counts::ChangeCounts;
use crate::limits::spent::Spent;
use crate::one_shot;
use crate::pool::Source;
use crate::request::Request;
use crate::schema::Schema;
use crate::sqlite::authorizer::Mode;
use crate::sqlite::connection::{self, OwnedConnection};
use crate::sqlite::errors;
use crate::sqlite::quotes::DoubleQuotes;
use crate::sqlite::running::Running;
use crate::sqlite::session::Session;
use crate::statement::{ResultSet, TakeParts};

/// What a request may do.
pub(crate) enum Access<'a, 'p> {
    Execute,
    /// Run a one-shot transaction of a client's connection, and update that connection's state.
    OneShot(&'a mut SqlConnection),
    /// Only read. If there is a callback, it receives the results as a stream.
    Query {
        parts: Option<&'a mut TakeParts<'p>>,
        cpu_ms: u64,
    },
}

/// If `schema` is set, upgrades the database to it, and then runs the statements. Also returns the
/// connection, if the next request may use it.
pub(crate) fn run_statements(
    source: Source,
    running: &Running<'_>,
    request: Request<'_>,
    access: Access<'_, '_>,
    schema: Option<&Schema>,
    entry: &StoredDatabase,
    limits: &SqlLimits,
) -> (Result<Vec<ResultSet>, Failure>, Option<OwnedConnection>) {
    let connection = match source.connect(entry, limits) {
        Ok(connection) => connection,
        Err(error) => return (Err(errors::failure(&error, running, limits)), None),
    };

    // The entry does not know yet what a template has brought.
    let stored_quotes = if running.authorizer.facts().double_quoted_strings {
        DoubleQuotes::NamesOrStrings
    } else {
        DoubleQuotes::of_database(entry)
    };
    if let Err(error) = stored_quotes.apply_to_stored_sql(&connection) {
        return (Err(errors::failure(&error, running, limits)), None);
    }

    // A request sees nothing of the connection's last one.
    request.change_counts().apply_to(&connection);
    connection::set_last_insert_rowid(&connection, 0);

    let mut session = Session::new(&connection, running, limits).with_options_of(&request);
    let has_foreign_keys = request
        .schema
        .is_some_and(|schema| schema.has_foreign_keys(entry));
    let upgrade = |session: &Session<'_>| {
        let Some(schema) = schema else { return Ok(()) };
        let limit = Duration::from_millis(limits.upgrade_cpu_ms);
        let time_left = limit.saturating_sub(request.spent.upgrade);
        // The connection's last request may have allowed double-quoted strings.
        let outcome = session.with_double_quotes(DoubleQuotes::Names, || {
            upgrade_within(time_left, schema, session, running, request.database, entry)
        });

        // A request gets the same answers whether or not it is the one that upgrades its database.
        request.change_counts().apply_to(session.connection());
        connection::set_last_insert_rowid(session.connection(), 0);
        outcome
    };
    let run_request = |session: &Session<'_>, read_only: bool| {
        session.enforce_foreign_keys(has_foreign_keys)?;
        session.run(request.statements, read_only, upgrade)
    };

    let is_one_shot = matches!(access, Access::OneShot(_));
    let results = match access {
        Access::Execute => run_request(&session, false),
        Access::OneShot(state) => upgrade(&session)
            .and_then(|()| one_shot::run(&session, request.statements, state, has_foreign_keys)),
        Access::Query { parts, .. } => {
            // The cast shortens the callback's lifetime to that of the session.
            session = session.with_parts(parts.map(|parts| parts as &mut TakeParts<'_>));
            run_request(&session, true)
        }
    };

    request.record_change_counts(ChangeCounts::of(&connection));
    let reply = session.reply();
    running.spent.set(Spent {
        cpu: running.budget.used(),
        rows: reply.rows,
        bytes: reply.bytes,
        ..running.spent.get()
    });

    // The next request could not reset an open transaction or temporary tables.
    running.authorizer.enter(Mode::Internal);
    let is_clean = connection.is_autocommit() && !running.authorizer.facts().temporary;

    // If a statement fails after SQLite has committed the upgrade, the connection contains pages
    // that were never stored. So it does if SQLite has committed more than the database may have.
    let is_spoiled = match &results {
        Ok(_) => false,
        Err(failure) if failure.reason == Reason::DatabaseTooLarge => true,
        Err(_) if is_one_shot && has_failed_untidily(running) => true,
        Err(failure) => schema.is_some() || errors::spoils_connection(failure),
    };
    let was_stopped = running.budget.stopped().is_some();
    let is_reusable = is_clean && !is_spoiled && !was_stopped;
    (results, is_reusable.then_some(connection))
}

/// Whether a failed one-shot transaction may have left something on its connection. With OR FAIL,
/// SQLite commits the first rows of a statement. A text such as `SELECT 1; PRAGMA query_only = 1`
/// is refused, but its pragma takes effect when it is compiled.
fn has_failed_untidily(running: &Running<'_>) -> bool {
    running.file.borrow().written_bytes() > 0 || running.authorizer.facts().pragma
}

/// Upgrades the database with a budget of its own. The statements' budget then starts afresh.
fn upgrade_within(
    time_left: Duration,
    schema: &Schema,
    session: &Session<'_>,
    running: &Running<'_>,
    id: &DatabaseId,
    entry: &StoredDatabase,
) -> Result<(), Failure> {
    let statements_limit = running.budget.limit();
    running.budget.restart(time_left);

    let outcome = schema.upgrade(session, id, entry, session.limits());
    running.spent.set(Spent {
        upgrade: running.budget.used(),
        ..running.spent.get()
    });

    running.budget.restart(statements_limit);
    outcome
}
