//! Connections to a database, and transactions that span requests.

use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{SqlConnection, SqlDatabase, SqlResult, SqlRunRequest, SqlStatement};
use cirrus_proto::{Failure, Reason};

use super::row::Row;
use super::statement::{Statement, StatementResult};
use super::value::Value;
use crate::{Client, ClientError, Params, Result};

/// Runs statements one by one, as a connection to SQLite does: BEGIN and COMMIT work, and it
/// remembers pragmas, temporary tables and `last_insert_rowid()`. It belongs to no node, and costs
/// nothing while it is idle. Dropping it rolls back an open transaction.
#[derive(Debug)]
pub struct Connection {
    client: Client,
    database: SqlDatabase,
    state: SqlConnection,
    repairs: bool,
}

impl Connection {
    pub(super) fn new(client: Client, database: SqlDatabase) -> Connection {
        Connection {
            client,
            database,
            state: SqlConnection::default(),
            repairs: false,
        }
    }

    /// Allows changes to a database whose upgrade has failed, at its old version.
    #[must_use]
    pub fn for_repair(mut self) -> Connection {
        self.repairs = true;
        self
    }

    /// Runs a statement. After TRANSACTION_ABORTED, all statements fail until ROLLBACK.
    pub async fn execute(
        &mut self,
        sql: &str,
        params: impl Params<Value>,
    ) -> Result<StatementResult> {
        self.send(Statement::new(sql, params).into_message())
            .await
            .map(StatementResult::from_message)
    }

    /// Like [`Connection::execute`], with the protocol's own messages.
    pub async fn send(&mut self, statement: SqlStatement) -> Result<SqlResult> {
        self.run(Some(Action::Statement(statement))).await
    }

    /// Whether a transaction has begun, and has not been ended.
    pub fn in_transaction(&self) -> bool {
        self.state.transaction != 0
    }

    /// Fails with TRANSACTION_ABORTED outside a transaction, where the next statement would commit
    /// by itself.
    pub fn check_in_transaction(&self) -> Result<()> {
        if self.in_transaction() {
            return Ok(());
        }
        let problem = "the transaction has ended already, so the statement was not run; begin a \
                       new transaction";
        Err(Failure::new(Reason::TransactionAborted, problem).into())
    }

    /// Returns what the connection remembers.
    pub fn state(&self) -> &SqlConnection {
        &self.state
    }

    /// Sets what `last_insert_rowid()` returns. Does nothing while there is a transaction or a
    /// temporary table.
    pub fn set_last_insert_rowid(&mut self, rowid: i64) {
        if !self.has_state_on_leader() {
            self.state.last_insert_rowid = rowid;
        }
    }

    /// Keeps a transaction from ending because it is idle.
    pub async fn keep_alive(&mut self) -> Result<()> {
        self.run(None).await.map(drop)
    }

    /// Rolls back an open transaction, and drops temporary tables.
    pub async fn close(&mut self) -> Result<()> {
        if self.has_state_on_leader() {
            self.run(Some(Action::Close(true))).await?;
        }
        Ok(())
    }

    /// Whether the shard's leader keeps a transaction or temporary tables for this connection.
    fn has_state_on_leader(&self) -> bool {
        !self.state.handle.is_empty()
    }

    fn request(&self, action: Option<Action>) -> SqlRunRequest {
        let database = Some(self.database.clone());
        let connection = Some(self.state.clone());
        SqlRunRequest {
            database,
            connection,
            action,
            request_id: None,
            repair: self.repairs,
        }
    }

    /// Sends an action, or only a sign of life if there is none. Adopts the connection's new state
    /// even if the action has failed.
    async fn run(&mut self, action: Option<Action>) -> Result<SqlResult> {
        let response = self.client.raw().send(self.request(action)).await?;
        self.state = response.connection.ok_or_else(|| {
            ClientError::malformed_answer(
                "lacks the state of the SQL connection; this is a bug in Cirrus, please report it",
            )
        })?;

        let Some(failure) = response.failure else {
            return Ok(response.result.unwrap_or_default());
        };
        let mut error = ClientError::from(Failure::from(failure));
        error.outcome_unknown = error.reason() == Some(Reason::OutcomeUnknown);
        Err(error)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // If this fails, the leader ends the transaction once it is idle.
        if self.has_state_on_leader()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let client = self.client.clone();
            let request = self.request(Some(Action::Close(true)));
            runtime.spawn(async move { client.raw().send(request).await });
        }
    }
}

/// A transaction that spans requests, from [`Database::begin`](super::Database::begin). Dropping it
/// rolls it back.
#[derive(Debug)]
#[must_use]
pub struct Transaction(pub(super) Connection);

impl Transaction {
    /// Runs a statement. If it fails, the transaction stays open, unless the reason is
    /// TRANSACTION_ABORTED.
    pub async fn execute(
        &mut self,
        sql: &str,
        params: impl Params<Value>,
    ) -> Result<StatementResult> {
        self.0.check_in_transaction()?;
        self.0.execute(sql, params).await
    }

    /// Runs a statement, and returns its rows.
    pub async fn query(&mut self, sql: &str, params: impl Params<Value>) -> Result<Vec<Row>> {
        Ok(self.execute(sql, params).await?.rows)
    }

    /// Commits once, even through a failover. After an error, nothing is written, unless
    /// [`ClientError::outcome_unknown`] is set.
    pub async fn commit(mut self) -> Result<()> {
        self.execute("COMMIT", ()).await.map(drop)
    }

    /// Undoes all statements.
    pub async fn rollback(mut self) -> Result<()> {
        self.0.close().await
    }
}
