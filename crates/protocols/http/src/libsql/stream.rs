//! A Hrana stream: a connection, and the SQL texts that its client has stored. All of it is in the
//! baton.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use cirrus_gateway::{BatonKeys, LARGE_REQUEST_BYTES};
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{
    SqlConnection, SqlDatabase, SqlNamedParameter, SqlRunRequest, SqlRunResponse, SqlStatement,
};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::text::{StatementKind, statements, tokens};
use prost::Message;
use serde_json::json;

use super::messages::{
    Batch, BatchResult, Condition, Error, NamedArgument, Request, Response, Statement,
    StatementResult, Text,
};
use crate::request::ApiRequest;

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

#[derive(Message)]
struct State {
    #[prost(message, required, tag = "1")]
    connection: SqlConnection,
    #[prost(btree_map = "int32, string", tag = "2")]
    stored: BTreeMap<i32, String>,
    /// Whether a driver has begun a transaction, and takes it to be open. See [`Stream::step`].
    #[prost(bool, tag = "3")]
    is_guarded: bool,
}

/// A stream, during one HTTP request.
pub(super) struct Stream<'r> {
    http: &'r ApiRequest,
    database: SqlDatabase,
    keys: BatonKeys,
    state: State,
    is_closed: bool,
    used_bytes: usize,
    pub(super) is_version_2: bool,
    /// The size of the results so far.
    pub(super) answer_bytes: usize,
}

impl<'r> Stream<'r> {
    pub(super) async fn open(
        http: &'r ApiRequest,
        database: SqlDatabase,
        baton: Option<String>,
    ) -> Result<Self, Failure> {
        let keys = http
            .gateway
            .baton_keys(&http.head.client, &database.encode_to_vec())
            .await?;
        let state = match baton {
            Some(baton) => keys
                .verify(&baton)
                .and_then(|state| State::decode(&state[..]).ok())
                .ok_or_else(|| {
                    Failure::invalid_field(
                        "baton",
                        "is not one that this cluster gave to this caller for this database",
                    )
                })?,
            None => {
                // libSQL has foreign keys on by default, and its clients rely on that.
                let connection = SqlConnection {
                    pragmas: [("foreign_keys".to_owned(), 1)].into(),
                    ..Default::default()
                };
                State {
                    connection,
                    ..Default::default()
                }
            }
        };
        Ok(Stream {
            http,
            database,
            keys,
            state,
            is_closed: false,
            used_bytes: 0,
            is_version_2: false,
            answer_bytes: 0,
        })
    }

    pub(super) fn baton(&self) -> Option<String> {
        (!self.is_closed).then(|| self.keys.sign(self.state.encode_to_vec()))
    }

    pub(super) async fn answer(&mut self, request: Request) -> Result<Response, Failure> {
        // Some requests never wait, and there may be a hundred thousand of them.
        tokio::task::consume_budget().await;
        self.answer_bytes += STATEMENT_BYTES / 8;
        Ok(match request {
            _ if self.is_closed => {
                return Err(Failure::invalid_field("requests", "the stream is closed"));
            }
            Request::Close => {
                self.is_closed = true;
                if !self.state.connection.handle.is_empty() {
                    self.run(Action::Close(true)).await?;
                }
                Response::Close
            }
            Request::Execute { stmt } => Response::Execute {
                result: self.execute(stmt).await?,
            },
            Request::Batch { batch } => Response::Batch {
                result: self.batch(batch).await?,
            },
            Request::Sequence(text) => {
                self.sequence(text).await?;
                Response::Sequence
            }
            Request::Describe(text) => {
                let sql = self.text(text)?;
                let is_explain = tokens(&sql).next().is_some_and(|word| word.is("explain"));
                let described = self.run(Action::Describe(sql)).await?;
                self.answer_bytes +=
                    described.encoded_len() + STATEMENT_BYTES * described.parameters.len();
                let params: Vec<_> = described
                    .parameters
                    .iter()
                    .map(|name| json!({ "name": (!name.is_empty()).then_some(name) }))
                    .collect();
                let cols = StatementResult::from(described.result.unwrap_or_default()).cols;
                let result = json!({ "params": params, "cols": cols, "is_explain": is_explain, "is_readonly": described.is_read_only });
                Response::Describe { result }
            }
            Request::StoreSql { sql_id, sql } => {
                self.store(sql_id, sql).map(|()| Response::StoreSql)?
            }
            Request::CloseSql { sql_id } => {
                self.state.stored.remove(&sql_id);
                Response::CloseSql
            }
            Request::GetAutocommit => Response::GetAutocommit {
                is_autocommit: self.is_autocommit(),
            },
        })
    }

    async fn sequence(&mut self, text: Text) -> Result<(), Failure> {
        let script: Arc<str> = self.text(text)?.into();

        // A small stored text that is used again and again is as much work as a large one.
        let bytes = script.len().max(self.used_bytes.min(LARGE_REQUEST_BYTES));
        let to_split = script.clone();
        let ranges = self
            .http
            .gateway
            .parse_request(&self.http.head, bytes, move || statement_ranges(&to_split))
            .await?;

        for range in ranges {
            let text = Text {
                sql: Some(script[range].to_owned()),
                sql_id: None,
            };
            self.execute(Statement {
                text,
                args: None,
                named_args: None,
                want_rows: Some(false),
            })
            .await?;
        }
        Ok(())
    }

    pub(super) async fn batch(&mut self, batch: Batch) -> Result<BatchResult, Failure> {
        if let Some(index) = (0..batch.steps.len()).find(|index| {
            batch.steps[*index]
                .condition
                .as_ref()
                .is_some_and(|one| looks_ahead(one, *index))
        }) {
            return Err(Failure::invalid_field(
                &format!("steps[{index}].condition"),
                "may only name earlier steps",
            ));
        }
        let mut done = BatchResult::default();
        for step in batch.steps {
            let (result, error) = match step
                .condition
                .is_none_or(|condition| self.holds(&condition, &done))
            {
                true => self
                    .step(step.stmt)
                    .await
                    .map_or_else(|error| (None, Some(error)), |result| (Some(result), None)),
                false => (None, None),
            };
            done.step_results.push(result);
            done.step_errors.push(error);
        }
        Ok(done)
    }

    /// Runs a batch's statement. In version 2, `@libsql/client` cannot ask whether SQLite has
    /// rolled its transaction back, so the rest of the transaction would commit statement by
    /// statement. It gets the error that it would raise itself in version 3. The driver wants rows
    /// from the application's statements, and none from its own.
    async fn step(&mut self, statement: Statement) -> Result<StatementResult, Error> {
        let is_drivers = statement.want_rows == Some(false);
        let was_autocommit = self.is_autocommit();
        if self.state.is_guarded && was_autocommit && !is_drivers {
            return Err(Error::transaction_closed());
        }
        let result = self.execute(statement).await?;
        self.state.is_guarded |=
            self.is_version_2 && is_drivers && was_autocommit && !self.is_autocommit();
        Ok(result)
    }

    fn holds(&self, condition: &Condition, done: &BatchResult) -> bool {
        match condition {
            Condition::Ok { step } => done.step_results.get(*step).is_some_and(Option::is_some),
            Condition::Error { step } => done.step_errors.get(*step).is_some_and(Option::is_some),
            Condition::Not { cond } => !self.holds(cond, done),
            Condition::And { conds } => conds.iter().all(|one| self.holds(one, done)),
            Condition::Or { conds } => conds.iter().any(|one| self.holds(one, done)),
            Condition::IsAutocommit => self.is_autocommit(),
        }
    }

    fn is_autocommit(&self) -> bool {
        self.state.connection.transaction == 0
    }

    async fn execute(&mut self, statement: Statement) -> Result<StatementResult, Failure> {
        let named = |NamedArgument { name, value }| SqlNamedParameter {
            name,
            value: Some(value.0),
        };
        let message = SqlStatement {
            sql: self.text(statement.text)?,
            parameters: statement
                .args
                .into_iter()
                .flatten()
                .map(|cell| cell.0)
                .collect(),
            named_parameters: statement
                .named_args
                .into_iter()
                .flatten()
                .map(named)
                .collect(),
        };
        let ends_guard = statement.want_rows == Some(false)
            || StatementKind::of(&message.sql) == StatementKind::Commit;
        let outcome = self.run(Action::Statement(message)).await;
        self.state.is_guarded &= !(ends_guard && self.is_autocommit());
        let mut result = outcome?.result.unwrap_or_default();
        if statement.want_rows == Some(false) {
            result.rows = Vec::new();
        }
        self.answer_bytes += result.encoded_len();
        Ok(result.into())
    }

    async fn run(&mut self, action: Action) -> Result<SqlRunResponse, Failure> {
        // A statement that is refused at once never waits, and there may be thousands of them.
        tokio::task::consume_budget().await;
        let gives_up = match &action {
            Action::Statement(statement) => {
                !self.is_autocommit()
                    && StatementKind::of(&statement.sql) == StatementKind::Rollback
            }
            Action::Describe(_) => false,
            Action::Close(_) => true,
        };
        let limit = 2 * self.http.gateway.sql_limits().reply_bytes;
        if self.answer_bytes > limit && !gives_up {
            return Err(Failure::too_large(
                Reason::SqlReplyTooLarge,
                "the earlier results of this request",
                self.answer_bytes,
                limit,
            ));
        }
        let database = Some(self.database.clone());
        let connection = Some(self.state.connection.clone());
        let served = self
            .http
            .serve(SqlRunRequest {
                database,
                connection,
                action: Some(action),
                ..Default::default()
            })
            .await;
        let outcome = served.and_then(|mut response| {
            self.state.connection = response.connection.take().unwrap_or_default();
            response
                .failure
                .take()
                .map_or(Ok(response), |failure| Err(failure.into()))
        });
        self.answer_bytes += STATEMENT_BYTES
            + outcome
                .as_ref()
                .map_or_else(|failure| failure.message.len(), |_| 0);
        outcome
    }

    fn text(&mut self, text: Text) -> Result<String, Failure> {
        match (text.sql, text.sql_id) {
            (Some(sql), None) => Ok(sql),
            (None, Some(id)) => {
                let missing = || Failure::invalid_field("sql_id", format!("{id} is not stored"));
                let sql = self.state.stored.get(&id).ok_or_else(missing)?;
                self.used_bytes += sql.len();
                if self.used_bytes > USED_BYTES_MAX {
                    return Err(Failure::too_large(
                        Reason::SqlTooLarge,
                        "the texts of this request",
                        self.used_bytes,
                        USED_BYTES_MAX,
                    ));
                }
                Ok(sql.clone())
            }
            _ => Err(Failure::invalid_field(
                "sql",
                "exactly one of sql and sql_id must be set",
            )),
        }
    }

    fn store(&mut self, id: i32, sql: String) -> Result<(), Failure> {
        let stored = &mut self.state.stored;
        if stored.contains_key(&id) {
            return Err(Failure::invalid_field(
                "sql_id",
                format!("{id} is stored already"),
            ));
        }
        if stored.len() >= STORED_MAX {
            return Err(Failure::invalid_field(
                "sql_id",
                format!("{STORED_MAX} texts are stored, the limit"),
            ));
        }
        let bytes = sql.len() + stored.values().map(String::len).sum::<usize>();
        if bytes > STORED_BYTES_MAX {
            return Err(Failure::too_large(
                Reason::SqlTooLarge,
                "the stored texts",
                bytes,
                STORED_BYTES_MAX,
            ));
        }
        stored.insert(id, sql);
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

fn looks_ahead(condition: &Condition, index: usize) -> bool {
    match condition {
        Condition::Ok { step } | Condition::Error { step } => *step >= index,
        Condition::Not { cond } => looks_ahead(cond, index),
        Condition::And { conds } | Condition::Or { conds } => {
            conds.iter().any(|one| looks_ahead(one, index))
        }
        Condition::IsAutocommit => false,
    }
}
