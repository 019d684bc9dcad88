//! A Hrana stream: a connection, and the SQL texts that its client has stored. All of it is in the
//! baton.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use cirrus_auth::baton::BatonKeys;
use cirrus_gateway::LARGE_REQUEST_BYTES;
use cirrus_http::ApiRequest;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{
    SqlConnection, SqlDatabase, SqlResult, SqlRunRequest, SqlRunResponse, SqlStatement,
};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::allows_one_shot;
use cirrus_sql::text::{StatementKind, only_uses_rows, statements, tokens};
use cirrus_sql_service::{LibsqlBatch, LibsqlStatement, SqlAdmission, SqlService};
use prost::Message;
use serde_json::json;
use tokio::time::Instant;

use super::messages::{
    Batch, BatchResult, Cell, Condition, Error, NamedArgument, Request, Response, Statement,
    StatementResult, Step, Text,
};
use crate::Services;

/// Maximum number and total size of a stream's stored texts. `@libsql/client` stores up to 30 of
/// 5,000 characters.
const STORED_MAX: usize = 1000;
const STORED_BYTES_MAX: usize = 512 << 10;
/// Maximum size of the stored texts that one HTTP request uses. Each use counts, since it takes
/// time.
const USED_BYTES_MAX: usize = 16 << 20;
/// What a statement counts towards the size of an answer, even without rows. This also bounds the
/// number of statements.
const STATEMENT_BYTES: usize = 128;
/// What each request of a pipeline counts towards the size of an answer.
const REQUEST_BYTES: usize = STATEMENT_BYTES / 8;

/// The version of Hrana that an HTTP request uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    V2,
    V3,
}

/// How an HTTP request leaves its stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    Open,
    /// One of its requests closes the stream, so its answer has no baton.
    Closed,
}

/// What a baton carries from one HTTP request to the next.
#[derive(Message)]
struct State {
    #[prost(message, required, tag = "1")]
    connection: SqlConnection,
    #[prost(btree_map = "int32, string", tag = "2")]
    stored_texts: BTreeMap<i32, String>,
    /// Whether a driver has begun a transaction, and takes it to be open. See [`Stream::step`].
    #[prost(bool, tag = "3")]
    is_guarded: bool,
}

impl State {
    fn of_new_stream() -> State {
        // libSQL has foreign keys on by default, and its clients rely on that.
        let connection = SqlConnection {
            pragmas: [("foreign_keys".to_owned(), 1)].into(),
            assumes_foreign_keys: true,
            ..Default::default()
        };
        State {
            connection,
            ..Default::default()
        }
    }

    fn from_baton(baton: &str, keys: &BatonKeys) -> Result<State, Failure> {
        let invalid = || {
            let problem = "was not issued by this cluster for this caller and this database; open \
                           a new stream";
            Failure::invalid_field("baton", problem)
        };
        let encoded = keys.verify(baton).ok_or_else(invalid)?;
        State::decode(&encoded[..]).map_err(|_| invalid())
    }
}

/// Returns the keys for a client's batons for a resource. They are the same on all nodes.
async fn baton_keys(
    services: &Services,
    http: &ApiRequest,
    resource: &[u8],
) -> Result<BatonKeys, Failure> {
    let security = &services.security;
    let secrets = security.records().secrets()?;
    let previous_key = secrets.previous_token_key;
    let mut key = secrets.token_key;
    if key.is_empty() {
        let deadline = Instant::now() + http.gateway.shards.deadlines().default;
        key = security.access().signing_key(deadline).await?;
    }

    let resource_hash = cirrus_auth::sha256(resource);
    let scope = [&resource_hash, http.head.client.caller().label().as_bytes()].concat();
    Ok(BatonKeys::new([&key, &previous_key], &scope))
}

/// A stream, during one HTTP request.
pub(super) struct Stream<'r> {
    sql: &'r SqlService,
    http: &'r ApiRequest,
    database: SqlDatabase,
    version: Version,
    /// `None` if the HTTP request neither brings a baton nor gets one.
    keys: Option<BatonKeys>,
    state: State,
    is_closed: bool,
    /// The size of the stored texts that have been used so far, counted for each use.
    used_text_bytes: usize,
    answer_bytes: usize,
    _admission: SqlAdmission<'r>,
}

impl<'r> Stream<'r> {
    /// Continues the stream of a baton, or begins a new one.
    pub(super) async fn open(
        services: &'r Services,
        http: &'r ApiRequest,
        database: SqlDatabase,
        version: Version,
        baton: Option<String>,
        ending: Ending,
    ) -> Result<Self, Failure> {
        // Most streams of ORMs last for one HTTP request, and so need no keys. The others get them
        // now, since an error after a commit would hide it.
        let mut keys = None;
        if baton.is_some() || ending == Ending::Open {
            let resource = database.encode_to_vec();
            keys = Some(baton_keys(services, http, &resource).await?);
        }

        let state = match baton.zip(keys.as_ref()) {
            Some((baton, keys)) => State::from_baton(&baton, keys)?,
            None => State::of_new_stream(),
        };
        let transactions = &services.sql.open_transactions;
        let admission = transactions.admit(Some(&state.connection))?;

        Ok(Stream {
            sql: &services.sql,
            http,
            database,
            version,
            keys,
            state,
            is_closed: false,
            used_text_bytes: 0,
            answer_bytes: 0,
            _admission: admission,
        })
    }

    /// Returns the baton for the next HTTP request. A closed stream has none.
    pub(super) fn baton(&self) -> Option<String> {
        if self.is_closed {
            return None;
        }
        debug_assert!(self.keys.is_some(), "a stream that stays open has keys");
        let keys = self.keys.as_ref()?;
        Some(keys.sign(self.state.encode_to_vec()))
    }

    /// Returns the size of the results so far.
    pub(super) fn answer_bytes(&self) -> usize {
        self.answer_bytes
    }

    /// Answers one request of a pipeline.
    pub(super) async fn answer(&mut self, request: Request) -> Result<Response, Failure> {
        // Yield now and then: some requests never do, and there may be a hundred thousand.
        tokio::task::consume_budget().await;

        self.answer_bytes += REQUEST_BYTES;
        if self.is_closed {
            return Err(Failure::invalid_field(
                "requests",
                "the stream is closed; open a new stream by sending a request without a baton",
            ));
        }

        match request {
            Request::Close => {
                self.close().await?;
                Ok(Response::Close)
            }
            Request::Execute { stmt } => {
                let result = self.execute(stmt).await?;
                Ok(Response::Execute { result })
            }
            Request::Batch { batch } => {
                let result = self.batch(batch).await?;
                Ok(Response::Batch { result })
            }
            Request::Sequence(text) => {
                self.sequence(text).await?;
                Ok(Response::Sequence)
            }
            Request::Describe(text) => {
                let result = self.describe(text).await?;
                Ok(Response::Describe { result })
            }
            Request::StoreSql { sql_id, sql } => {
                self.store_text(sql_id, sql)?;
                Ok(Response::StoreSql)
            }
            Request::CloseSql { sql_id } => {
                self.state.stored_texts.remove(&sql_id);
                Ok(Response::CloseSql)
            }
            Request::GetAutocommit => Ok(Response::GetAutocommit {
                is_autocommit: self.is_autocommit(),
            }),
        }
    }

    async fn close(&mut self) -> Result<(), Failure> {
        self.is_closed = true;

        // Without a handle, the leader keeps nothing of the connection.
        if !self.state.connection.handle.is_empty() {
            self.run(Action::Close(true)).await?;
        }
        Ok(())
    }

    async fn describe(&mut self, text: Text) -> Result<serde_json::Value, Failure> {
        let sql = self.resolve_text(text)?;
        let is_explain = tokens(&sql).next().is_some_and(|word| word.is("explain"));

        let described = self.run(Action::Describe(sql)).await?;
        self.answer_bytes += described.encoded_len() + STATEMENT_BYTES * described.parameters.len();

        let mut parameters = Vec::with_capacity(described.parameters.len());
        for name in &described.parameters {
            // The parameter `?` has an empty name here, and null in Hrana.
            let name = if name.is_empty() { None } else { Some(name) };
            parameters.push(json!({ "name": name }));
        }
        let columns = StatementResult::from(described.result.unwrap_or_default()).cols;

        Ok(json!({
            "params": parameters,
            "cols": columns,
            "is_explain": is_explain,
            "is_readonly": described.is_read_only,
        }))
    }

    /// Runs the statements of a script, until one fails.
    async fn sequence(&mut self, text: Text) -> Result<(), Failure> {
        let script: Arc<str> = self.resolve_text(text)?.into();

        // Repeated uses of a small stored text add up. Once they reach `LARGE_REQUEST_BYTES`, the
        // script is split on another thread, like a large one.
        let work_bytes = script
            .len()
            .max(self.used_text_bytes.min(LARGE_REQUEST_BYTES));
        let shared_script = script.clone();
        let split = move || statement_ranges(&shared_script);
        let gateway = &self.http.gateway;
        let ranges = gateway
            .parse_request(&self.http.head, work_bytes, split)
            .await?;

        for range in ranges {
            let text = Text {
                sql: Some(script[range].to_owned()),
                sql_id: None,
            };
            let statement = Statement {
                text,
                args: None,
                named_args: None,
                want_rows: Some(false),
            };
            self.execute(statement).await?;
        }
        Ok(())
    }

    /// Runs each step whose condition holds. A step's failure is part of the result.
    pub(super) async fn batch(&mut self, batch: Batch) -> Result<BatchResult, Failure> {
        check_conditions(&batch)?;

        let mut results = self.try_one_shot(&batch.steps).await;
        let answered_steps = results.step_count();
        for step in batch.steps.into_iter().skip(answered_steps) {
            if let Some(condition) = step.condition
                && !holds_after(&condition, Some(&results), self.is_autocommit())
            {
                results.push_skipped();
                continue;
            }

            let outcome = self.step(step.stmt).await;
            results.push(outcome);
        }
        Ok(results)
    }

    /// Runs the first steps of a batch as one command, if they are a whole transaction, and returns
    /// their results. If any of them fails, the command has no effect, and there are no results:
    /// the steps then run one by one, and their conditions decide what follows the failure.
    async fn try_one_shot(&mut self, steps: &[Step]) -> BatchResult {
        let mut results = BatchResult::default();
        let text_bytes_before = self.used_text_bytes;
        let Some(statements) = self.leading_transaction(steps) else {
            self.used_text_bytes = text_bytes_before;
            return results;
        };

        let statement_count = statements.len();
        let batch = LibsqlBatch {
            sql: self.sql,
            database: self.database.clone(),
            connection: self.state.connection.clone(),
            statements,
        };
        match self.http.serve(batch).await {
            Ok(Some(committed)) => {
                self.state.connection = committed.connection.unwrap_or_default();
                for (step, result) in steps.iter().zip(committed.results) {
                    self.answer_bytes += STATEMENT_BYTES;
                    let result = self.count_result(result, step.stmt.wants_rows());
                    results.push(Ok(result));
                }
            }
            Ok(None) => self.used_text_bytes = text_bytes_before,
            Err(failure) => {
                results = fail_transaction(&steps[..statement_count], &failure);
                let failed_steps = (0..statement_count).filter(|step| results.has_failed(*step));
                self.answer_bytes +=
                    failed_steps.count() * (STATEMENT_BYTES + failure.message.len());
            }
        }
        results
    }

    /// Returns the statements of a batch's first steps, if these begin with BEGIN, end with COMMIT,
    /// only use rows in between, and all run as long as none fails.
    fn leading_transaction(&mut self, steps: &[Step]) -> Option<Vec<SqlStatement>> {
        let limits = self.http.gateway.cluster().sql_limits();
        // One command's results take up to `reply_bytes`, which is half of what an answer may have.
        let has_room = self.answer_bytes <= limits.reply_bytes;
        if !has_room || self.state.is_guarded || !allows_one_shot(&self.state.connection) {
            return None;
        }

        let mut statements = Vec::new();
        for step in steps.iter().take(limits.statements) {
            let is_first = statements.is_empty();
            let runs = |condition| holds_after(condition, None, is_first);
            if !step.condition.as_ref().is_none_or(runs) {
                return None;
            }

            // A text that cannot be resolved fails when its step runs by itself.
            let statement = self.statement_message(step.stmt.clone()).ok()?;
            let kind = StatementKind::of(&statement.sql);
            let fits = if is_first {
                kind == StatementKind::Begin
            } else {
                kind == StatementKind::Commit || only_uses_rows(&statement.sql)
            };
            if !fits {
                return None;
            }

            statements.push(statement);
            if kind == StatementKind::Commit {
                return Some(statements);
            }
        }
        None
    }

    /// Runs a batch's statement, unless it belongs to a transaction that SQLite has rolled back. In
    /// version 2, `@libsql/client` cannot detect that, so the remaining statements would each
    /// commit on their own. They get the error that the client raises itself in version 3.
    async fn step(&mut self, statement: Statement) -> Result<StatementResult, Error> {
        // The driver wants rows from the application's statements, and none from its own.
        let is_from_driver = !statement.wants_rows();
        let was_autocommit = self.is_autocommit();
        if self.state.is_guarded && was_autocommit && !is_from_driver {
            return Err(Error::transaction_closed());
        }

        let result = self.execute(statement).await?;

        let has_begun_transaction = was_autocommit && !self.is_autocommit();
        if self.version == Version::V2 && is_from_driver && has_begun_transaction {
            self.state.is_guarded = true;
        }
        Ok(result)
    }

    fn is_autocommit(&self) -> bool {
        self.state.connection.transaction == 0
    }

    async fn execute(&mut self, statement: Statement) -> Result<StatementResult, Failure> {
        let wants_rows = statement.wants_rows();
        let message = self.statement_message(statement)?;

        // After its own statement or a COMMIT, even a failed one, the driver no longer counts on a
        // transaction that has ended.
        let may_end_guard = !wants_rows || StatementKind::of(&message.sql) == StatementKind::Commit;
        let outcome = self.run(Action::Statement(message)).await;
        if may_end_guard && self.is_autocommit() {
            self.state.is_guarded = false;
        }

        let result = outcome?.result.unwrap_or_default();
        Ok(self.count_result(result, wants_rows))
    }

    /// Counts a statement's result towards the size of the answer, and converts it.
    fn count_result(&mut self, mut result: SqlResult, wants_rows: bool) -> StatementResult {
        if !wants_rows {
            result.rows = Vec::new();
        }
        self.answer_bytes += result.encoded_len();
        result.into()
    }

    fn statement_message(&mut self, statement: Statement) -> Result<SqlStatement, Failure> {
        let sql = self.resolve_text(statement.text)?;

        let arguments = statement.args.unwrap_or_default();
        let named_arguments = statement.named_args.unwrap_or_default();
        Ok(SqlStatement {
            sql,
            parameters: arguments.into_iter().map(Cell::into_message).collect(),
            named_parameters: named_arguments
                .into_iter()
                .map(NamedArgument::into_message)
                .collect(),
        })
    }

    /// Sends one `Sql.Run`, and keeps the connection's new state.
    async fn run(&mut self, action: Action) -> Result<SqlRunResponse, Failure> {
        // A statement that is refused at once never waits, and there may be thousands of them.
        tokio::task::consume_budget().await;
        self.check_answer_size(&action)?;

        let request = SqlRunRequest {
            database: Some(self.database.clone()),
            connection: Some(self.state.connection.clone()),
            action: Some(action),
            ..Default::default()
        };
        let outcome = match self.http.serve(LibsqlStatement(self.sql, request)).await {
            Ok(mut response) => {
                // The state counts even if the statement has failed.
                self.state.connection = response.connection.take().unwrap_or_default();
                match response.failure.take() {
                    Some(failure) => Err(Failure::from(failure)),
                    None => Ok(response),
                }
            }
            Err(failure) => Err(failure),
        };

        self.answer_bytes += STATEMENT_BYTES;
        if let Err(failure) = &outcome {
            self.answer_bytes += failure.message.len();
        }
        outcome
    }

    /// Refuses an action once the answer is too large. A client can still roll its transaction
    /// back, and close its connection.
    fn check_answer_size(&self, action: &Action) -> Result<(), Failure> {
        let is_always_allowed = match action {
            Action::Statement(statement) => {
                !self.is_autocommit()
                    && StatementKind::of(&statement.sql) == StatementKind::Rollback
            }
            Action::Describe(_) => false,
            Action::Close(_) => true,
        };

        let limit_bytes = 2 * self.http.gateway.cluster().sql_limits().reply_bytes;
        if self.answer_bytes > limit_bytes && !is_always_allowed {
            return Err(Failure::too_large(
                Reason::SqlReplyTooLarge,
                "the total size of this request's earlier results",
                self.answer_bytes,
                limit_bytes,
            ));
        }
        Ok(())
    }

    /// Returns the SQL that a request contains, or names by its id.
    fn resolve_text(&mut self, text: Text) -> Result<String, Failure> {
        match (text.sql, text.sql_id) {
            (Some(sql), None) => Ok(sql),
            (None, Some(id)) => self.use_stored_text(id),
            _ => Err(Failure::invalid_field(
                "sql",
                "exactly one of sql and sql_id must be set",
            )),
        }
    }

    fn use_stored_text(&mut self, id: i32) -> Result<String, Failure> {
        let Some(sql) = self.state.stored_texts.get(&id) else {
            let problem = format!("no SQL text is stored with the id {id}; send store_sql first");
            return Err(Failure::invalid_field("sql_id", problem));
        };

        self.used_text_bytes += sql.len();
        Failure::check_size(
            Reason::SqlTooLarge,
            "the total size of this request's SQL texts",
            self.used_text_bytes,
            USED_BYTES_MAX,
        )?;
        Ok(sql.clone())
    }

    fn store_text(&mut self, id: i32, sql: String) -> Result<(), Failure> {
        let stored_texts = &mut self.state.stored_texts;
        if stored_texts.contains_key(&id) {
            let problem = format!(
                "an SQL text is already stored with the id {id}; use another id, or send close_sql \
                 first"
            );
            return Err(Failure::invalid_field("sql_id", problem));
        }
        if stored_texts.len() >= STORED_MAX {
            let problem = format!(
                "the stream has reached the limit of {STORED_MAX} stored SQL texts; free some with \
                 close_sql"
            );
            return Err(Failure::invalid_field("sql_id", problem));
        }

        let stored_bytes: usize = stored_texts.values().map(String::len).sum();
        let total_bytes = stored_bytes + sql.len();
        Failure::check_size(
            Reason::SqlTooLarge,
            "the total size of the stored SQL texts",
            total_bytes,
            STORED_BYTES_MAX,
        )?;

        stored_texts.insert(id, sql);
        Ok(())
    }
}

/// Returns where a script's statements are. There may be a million, and copies of them would take
/// long to free.
fn statement_ranges(script: &str) -> Vec<Range<usize>> {
    let range_of = |statement: &str| {
        let start = statement.as_ptr().addr() - script.as_ptr().addr();
        start..start + statement.len()
    };
    statements(script).into_iter().map(range_of).collect()
}

/// Answers the steps from BEGIN to COMMIT of a command that has failed as a whole, as if each
/// statement that is due had met this failure. None is left to run, since it would commit by
/// itself.
fn fail_transaction(steps: &[Step], failure: &Failure) -> BatchResult {
    // No step may seem to have been skipped if the transaction may have committed.
    let may_have_committed = failure.reason == Reason::OutcomeUnknown;
    // The BEGIN is the first to fail.
    let is_autocommit = true;

    let mut results = BatchResult::default();
    for step in steps {
        let is_due = match &step.condition {
            Some(condition) => holds_after(condition, Some(&results), is_autocommit),
            None => true,
        };
        if is_due || may_have_committed {
            results.push(Err(failure.clone().into()));
        } else {
            results.push_skipped();
        }
    }
    results
}

/// Whether a condition holds after the steps that have these results. `None` stands for earlier
/// steps that have all succeeded.
fn holds_after(condition: &Condition, results: Option<&BatchResult>, is_autocommit: bool) -> bool {
    let holds = |operand: &Condition| holds_after(operand, results, is_autocommit);
    match condition {
        Condition::Ok { step } => results.is_none_or(|results| results.has_succeeded(*step)),
        Condition::Error { step } => results.is_some_and(|results| results.has_failed(*step)),
        Condition::Not { cond } => !holds(cond),
        Condition::And { conds } => conds.iter().all(holds),
        Condition::Or { conds } => conds.iter().any(holds),
        Condition::IsAutocommit => is_autocommit,
    }
}

/// Checks that the conditions of a batch only name earlier steps.
fn check_conditions(batch: &Batch) -> Result<(), Failure> {
    for (index, step) in batch.steps.iter().enumerate() {
        if let Some(condition) = &step.condition
            && looks_ahead(condition, index)
        {
            let field = format!("steps[{index}].condition");
            return Err(Failure::invalid_field(
                &field,
                "may refer only to earlier steps of the batch",
            ));
        }
    }
    Ok(())
}

/// Whether a condition names the step with this index, or a later one.
fn looks_ahead(condition: &Condition, index: usize) -> bool {
    match condition {
        Condition::Ok { step } | Condition::Error { step } => *step >= index,
        Condition::Not { cond } => looks_ahead(cond, index),
        Condition::And { conds } | Condition::Or { conds } => {
            conds.iter().any(|operand| looks_ahead(operand, index))
        }
        Condition::IsAutocommit => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRANSACTION: &str = r#"[
        { "stmt": { "sql": "BEGIN" } },
        { "condition": { "type": "ok", "step": 0 }, "stmt": { "sql": "DELETE FROM a" } },
        { "stmt": { "sql": "DELETE FROM b" } },
        { "stmt": { "sql": "COMMIT" } }
    ]"#;

    #[test]
    fn a_failed_one_shot_leaves_no_step_to_commit_by_itself() {
        let steps: Vec<Step> = serde_json::from_str(TRANSACTION).unwrap();

        for (reason, expected) in [
            (Reason::Quarantined, [true, false, true, true]),
            (Reason::DatabaseBusy, [true, false, true, true]),
            (Reason::OutcomeUnknown, [true, true, true, true]),
        ] {
            let results = fail_transaction(&steps, &Failure::new(reason, "it has failed"));
            let failed = [0, 1, 2, 3].map(|step| results.has_failed(step));
            assert_eq!(results.step_count(), steps.len(), "{reason:?}");
            assert_eq!(failed, expected, "{reason:?}");
        }
    }
}
