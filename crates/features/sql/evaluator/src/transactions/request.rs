//! Serves one request of a client's connection.
//!
//! ```text
//! serve ─┬─ a repetition ────────► the last response again
//!        ├─ no longer intact ────► answer_lost
//!        ├─ in a transaction ────► continue_transaction ─┬─► conclude ─┬─► keep_transaction
//!        └─ outside one ─────────► begin_transaction ────┘             └─► end_transaction
//!                                   └─► try_one_shot: the executor runs a single write
//! ```

use std::sync::Arc;

use bytes::Bytes;
use cirrus_auth::{Action as Access, Resource, needs};
use cirrus_kv::named_database;
use cirrus_platform::chance::{Generator, Seed, Source};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{Caller, Command, Done, SqlOneShotStatement, reply};
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{
    ActivityKind, ReadConsistency, RequestId, SqlConnection, SqlRunRequest, SqlRunResponse,
    SqlTransactionMode,
};
use cirrus_proto::{Advice, Failure, Principal, Reason};
use cirrus_replication::{ArrivalMark, Shard, TransactionPermit};
use cirrus_sql::allows_one_shot;
use cirrus_sql::text::{StatementKind, only_uses_rows};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;

use super::last_exchange::LastExchange;
use super::server_connection::{Epoch, ServerConnection};
use super::target::{CommitId, Target};
use super::transaction::{
    AfterStatement, BeginOptions, BeginOutcome, SharedTemporaryTables, SqlTransaction,
    UNCONTENDED_IDLE_MAX,
};
use crate::context::SqlContext;
use crate::databases::messages::database_id;

/// Ends the message of a failure that has cost the client its transaction.
const ROLLED_BACK_SUFFIX: &str = "; the transaction is rolled back";

/// A request that is being served.
pub(super) struct ConnectionRequest<'r> {
    pub(super) target: Target,
    command: &'r Command,
    message: &'r SqlRunRequest,
    pub(super) caller: Caller,
    /// The connection as the client has sent it.
    pub(super) client_state: SqlConnection,
    kind: StatementKind,
    arrival: ArrivalMark,
}

impl<'r> ConnectionRequest<'r> {
    pub(super) fn new(
        context: &Arc<SqlContext>,
        shard: &Arc<Shard>,
        command: &'r Command,
        message: &'r SqlRunRequest,
        deadline: Instant,
    ) -> Result<Self, Failure> {
        let id = database_id(named_database(message.database.as_ref())?);
        let caller = match command.principal() {
            Principal::Client(caller) => caller.clone(),
            // A connection is always a client's, so a request without a caller is anonymous.
            Principal::Cluster => Caller::default(),
        };
        let kind = match &message.action {
            Some(Action::Statement(statement)) => StatementKind::of(&statement.sql),
            Some(Action::Close(_)) => StatementKind::Rollback,
            Some(Action::Describe(_)) | None => StatementKind::Other,
        };
        let target = Target::new(context, shard, id, Principal::Client(&caller), deadline)?;

        Ok(ConnectionRequest {
            target,
            command,
            message,
            caller,
            client_state: message.connection.clone().unwrap_or_default(),
            kind,
            arrival: shard.quiescence().mark_arrival(),
        })
    }

    /// Serves the request on the connection that its handle names, or on a new one.
    pub(super) async fn serve(
        &self,
        connection: &mut ServerConnection,
    ) -> Result<SqlRunResponse, Failure> {
        if connection.transaction.is_some() {
            self.admit_in_transaction().await?;
        } else {
            self.target.admit().await?;
        }

        if let Some(last_exchange) = &connection.last_exchange {
            let current_epoch = Epoch::current(&self.target);
            let is_intact = connection.is_intact(&last_exchange.state, current_epoch);
            if is_intact && let Some(response) = last_exchange.response_to(self.message)? {
                self.check_may_read().await?;
                return Ok(response);
            }

            // A client that has missed a response does not know what its transaction contains.
            if !is_intact || last_exchange.state != self.client_state {
                connection.clear();
                return self.answer_lost().await;
            }
        }

        let response = match &self.message.action {
            // Such a request only keeps a transaction from becoming idle.
            None => return Ok(success(self.client_state.clone())),
            Some(Action::Close(_)) => {
                connection.clear();
                success(self.detached_state())
            }
            Some(action) => {
                self.check_may_continue(connection).await?;
                match connection.transaction.take() {
                    Some(transaction) => {
                        self.continue_transaction(connection, transaction, action)
                            .await?
                    }
                    None => self.begin_transaction(connection, action).await?,
                }
            }
        };

        let shares = &self.target.context.node.shares;
        shares.charge_bytes(self.target.claim(), response.encoded_len(), false);
        if !connection.is_empty() {
            connection.last_exchange = LastExchange::new(self.message, &response);
        }
        Ok(response)
    }

    /// Whether the client believes that a transaction is open. The leader may have lost it.
    pub(super) fn client_in_transaction(&self) -> bool {
        self.client_state.transaction != 0
    }

    /// Returns the client's state without a transaction or a handle, so that it refers to nothing
    /// on the leader.
    fn detached_state(&self) -> SqlConnection {
        SqlConnection {
            transaction: 0,
            handle: Bytes::new(),
            ..self.client_state.clone()
        }
    }

    /// Returns the id of the commit: the transaction's handle, or outside a transaction, the
    /// request's own id.
    fn commit_id(&self) -> CommitId {
        if !self.client_in_transaction() {
            return CommitId::of(self.command);
        }

        let request_id = RequestId {
            client_id: self.client_state.handle.clone(),
            sequence: 1,
            acknowledged_below: 0,
            sent_at_ms: self.client_state.used_at_ms,
        };
        CommitId {
            request_id: Some(request_id),
            origin: None,
        }
    }
}

/// Admission and rights.
impl ConnectionRequest<'_> {
    /// Admits a request within an open transaction. COMMIT and ROLLBACK are always admitted. Other
    /// statements wait for the caller's debt, but skip its queue, where they could be stuck behind
    /// requests that wait for this transaction's lock.
    async fn admit_in_transaction(&self) -> Result<(), Failure> {
        if matches!(self.kind, StatementKind::Commit | StatementKind::Rollback) {
            return Ok(());
        }

        let context = &self.target.context;
        let claim = self.target.claim();
        let deadline = self.target.deadline;
        context.node.shares.await_credit(claim, deadline).await?;
        context
            .node
            .shares
            .enter_now(claim, &context.node.rights.policy())?;
        Ok(())
    }

    /// Checks that the caller still has the rights for its open transaction, if there is one.
    async fn check_may_continue(&self, connection: &mut ServerConnection) -> Result<(), Failure> {
        let Some(transaction) = &connection.transaction else {
            return Ok(());
        };
        let has_lock = transaction.lock.is_some();
        let read_check = self.check_may_read().await;

        // A caller who has lost the right to write must give up the lock, which blocks other
        // writers. So this is checked before a failure of `read_check` is returned.
        let keeps_lock = has_lock && self.kind != StatementKind::Rollback;
        // `may_write` comes first, so that only a denial reaches the audit log.
        if keeps_lock
            && !self.target.may_write()
            && let Err(denial) = self.check_may_write()
        {
            connection.clear();
            return Err(denial);
        }
        read_check
    }

    async fn check_may_read(&self) -> Result<(), Failure> {
        let target = &self.target;
        let rights = &target.context.node.rights;
        let policy = rights
            .for_read(
                &target.shard,
                ReadConsistency::Linearizable,
                target.deadline,
            )
            .await?;
        rights.check_quietly(&policy, &self.caller, |check| {
            needs::of_command(self.command, check)
        })
    }

    fn check_may_write(&self) -> Result<(), Failure> {
        let rights = &self.target.context.node.rights;
        rights.check(&self.caller, |check| check(Access::Write, self.resource()))
    }

    fn resource(&self) -> Resource<'_> {
        Resource::Database(&self.target.id.user, &self.target.id.dbname)
    }
}

/// Running a statement.
impl ConnectionRequest<'_> {
    /// Runs the action in a new transaction. That ends with it, unless the action is a BEGIN.
    async fn begin_transaction(
        &self,
        connection: &mut ServerConnection,
        action: &Action,
    ) -> Result<SqlRunResponse, Failure> {
        let needs_lock = match self.kind {
            StatementKind::Modification | StatementKind::Vacuum => true,
            // A write may fail to compile, or do nothing, before SQLite calls it one. That outcome
            // must be stored under the request id, too.
            StatementKind::Other if self.is_write_with_id() => self.target.may_write(),
            // Even a deferred BEGIN takes the lock. SQLite would take it at the first write, and
            // fail if somebody has written since.
            StatementKind::Begin => self.target.may_write(),
            _ => false,
        };
        let options = BeginOptions {
            state: self.detached_state(),
            temporary_tables: connection.temporary_tables.clone(),
            is_repair: self.message.repair,
        };

        // For some statements, only SQLite knows whether they write. They are tried without the
        // lock first.
        if !needs_lock {
            let mut after = self.begin_reading(&options, action).await?;
            if !after.is_refused_write() {
                return self.conclude_first(connection, after).await;
            }
            let idle_connections = &self.target.context.idle_connections;
            idle_connections.keep_if_unchanged(&mut after.transaction.copy);
        }

        self.check_may_write()?;
        let seed = Seed::draw();
        if let Some(reply) = self.try_one_shot(action, seed).await? {
            return Ok(self.replay(connection, Some(reply)));
        }

        let commit_id = self.commit_id();
        let begin = SqlTransaction::begin(&self.target, Some(&commit_id), &options);
        let mut transaction = match begin.await? {
            BeginOutcome::Begun(transaction) => transaction,
            BeginOutcome::AlreadyAnswered(earlier_reply) => {
                return Ok(self.replay(connection, Some(*earlier_reply)));
            }
        };

        // A statement that the executor has declined draws the same numbers again. Otherwise its
        // slow branches would be less likely than its quick ones.
        transaction.copy.generator = Generator::new(Some(seed), Source::Sql, 0);

        self.check_may_read().await?;
        let after = transaction.run(&self.target, action.clone()).await?;
        self.conclude_first(connection, after).await
    }

    fn is_write_with_id(&self) -> bool {
        let Some(Action::Statement(statement)) = &self.message.action else {
            return false;
        };
        self.message.request_id.is_some() && cirrus_sql::text::intends_write(&statement.sql)
    }

    /// Offers a statement that commits by itself to the shard's executor, which needs neither a
    /// lock nor a copy for it. Returns `None` if it must run on a private copy after all. Both ways
    /// use the request's id, so at most one attempt takes effect, whichever ways they take.
    async fn try_one_shot(
        &self,
        action: &Action,
        seed: Seed,
    ) -> Result<Option<reply::Kind>, Failure> {
        let Action::Statement(statement) = action else {
            return Ok(None);
        };
        if !only_uses_rows(&statement.sql) || !allows_one_shot(&self.client_state) {
            return Ok(None);
        }

        let one_shot = SqlOneShotStatement {
            request: Some(self.message.clone()),
        };
        let kind = Kind::SqlOneShotStatement(Box::new(one_shot));
        match self.target.run_one_shot(kind, seed).await {
            Err(failure) if only_refuses_one_shot(&failure) => Ok(None),
            outcome => outcome,
        }
    }

    /// Runs the action in a new transaction that only reads.
    async fn begin_reading(
        &self,
        options: &BeginOptions,
        action: &Action,
    ) -> Result<AfterStatement, Failure> {
        let target = &self.target;
        target.await_readable().await?;
        self.check_may_read().await?;
        if let Some(after) = SqlTransaction::begin_and_read(target, options, action.clone()).await?
        {
            return Ok(after);
        }

        // This has the database's upgrade stored first.
        let begin = SqlTransaction::begin(target, None, options);
        let BeginOutcome::Begun(transaction) = begin.await? else {
            return Err(Failure::bug(
                "a read-only request was treated as a repeated commit",
            ));
        };
        self.check_may_read().await?;
        transaction.run(target, action.clone()).await
    }

    /// Like [`Self::conclude`], after a transaction's first statement.
    async fn conclude_first(
        &self,
        connection: &mut ServerConnection,
        mut after: AfterStatement,
    ) -> Result<SqlRunResponse, Failure> {
        // A statement that commits by itself needs no permit. If its leader changes, it simply runs
        // again on the next one.
        if after.transaction.copy.in_transaction() {
            after.transaction.permit = Some(self.admit_transaction()?);

            let kind = ActivityKind::SqlTransaction;
            let lock = after.transaction.lock.as_ref();
            let activity = self.target.register(kind, "BEGIN".to_owned(), lock);
            activity.set_idle();
            after.transaction.activity = Some(activity);
        }
        self.conclude(connection, after).await
    }

    /// Admits a new transaction that spans requests. While its shard is being handed over or split,
    /// fails with NO_LEADER, after which the request is routed again.
    fn admit_transaction(&self) -> Result<TransactionPermit, Failure> {
        let shard = &self.target.shard;
        shard.quiescence().admit(self.arrival).ok_or_else(|| {
            let text = format!(
                "shard {} is changing its leader or being split; retry shortly",
                shard.id()
            );
            Failure::new(Reason::NoLeader, text)
        })
    }

    /// Runs the action in the transaction that has been taken out of the connection.
    async fn continue_transaction(
        &self,
        connection: &mut ServerConnection,
        transaction: SqlTransaction,
        action: &Action,
    ) -> Result<SqlRunResponse, Failure> {
        debug_assert!(
            self.client_in_transaction(),
            "a transaction only goes on for a client that has its last state"
        );

        match transaction.run_unless_killed(&self.target, action).await {
            Ok(Some(after)) => self.conclude(connection, after).await,
            Ok(None) => {
                connection.clear();
                self.answer_lost().await
            }
            // Clients do not retry after such a failure, so this response must tell them that the
            // transaction is rolled back.
            Err(mut failure) if failure.advice() == Advice::FixRequest => {
                failure.message += ROLLED_BACK_SUFFIX;
                Ok(refusal(self.client_state.clone(), failure))
            }
            Err(failure) => Err(failure),
        }
    }

    /// Keeps a transaction that is still open after a statement, and commits one that SQLite has
    /// committed.
    async fn conclude(
        &self,
        connection: &mut ServerConnection,
        after: AfterStatement,
    ) -> Result<SqlRunResponse, Failure> {
        let transaction = after.transaction;
        let response = match after.outcome {
            Ok(response) => response,
            Err(failure) => SqlRunResponse {
                failure: Some(transaction.explain(failure).into()),
                ..Default::default()
            },
        };

        // The request and the response count, too, since they are kept as the last exchange.
        let memory_bytes = connection.temporary_bytes()
            + transaction.copy.memory_bytes()
            + self.message.encoded_len()
            + response.encoded_len();
        if let Err(failure) = connection.permit.memory.try_resize(memory_bytes) {
            return Ok(self.answer_abandoned(failure.into()));
        }
        if transaction.copy.is_broken() {
            return Ok(self.answer_abandoned(response.failure.unwrap_or_default()));
        }

        let state = SqlConnection {
            sequence: self.client_state.sequence.wrapping_add(1),
            used_at_ms: transaction.copy.now_ms,
            ..transaction.copy.state()
        };
        if transaction.copy.in_transaction() {
            return Ok(self.keep_transaction(connection, transaction, state, response));
        }
        self.end_transaction(connection, transaction, state, response)
            .await
    }

    /// Puts an open transaction into the connection, and names it in the response.
    fn keep_transaction(
        &self,
        connection: &mut ServerConnection,
        transaction: SqlTransaction,
        mut state: SqlConnection,
        mut response: SqlRunResponse,
    ) -> SqlRunResponse {
        state.handle = if self.client_in_transaction() {
            self.client_state.handle.clone()
        } else {
            new_handle()
        };
        state.set_transaction(transaction.mode());

        debug_assert!(
            connection.transaction.is_none(),
            "a transaction is outside its connection while a statement runs"
        );
        connection.transaction = Some(transaction);

        response.connection = Some(state);
        response
    }

    /// Stores the change of a transaction that SQLite has committed, and drops any other. The lock
    /// is held until the change has its place in the log, and the permit until this returns.
    async fn end_transaction(
        &self,
        connection: &mut ServerConnection,
        transaction: SqlTransaction,
        state: SqlConnection,
        mut response: SqlRunResponse,
    ) -> Result<SqlRunResponse, Failure> {
        let idle_connections = &self.target.context.idle_connections;
        let SqlTransaction {
            mut copy,
            lock,
            permit: _permit,
            ..
        } = transaction;

        // After a rollback, free pages may still have the transaction's rows, so its pages are
        // never stored.
        let is_committed =
            lock.is_some() && response.failure.is_none() && self.kind != StatementKind::Rollback;
        if !is_committed {
            idle_connections.keep_if_unchanged(&mut copy);
            let old_tables = connection.temporary_tables.as_ref();
            response.connection = Some(between_transactions(&state, old_tables));
            let may_succeed_later = lock.is_some() && is_refused_by_data(&response);
            if may_succeed_later {
                return self.store_outcome(connection, response).await;
            }
            return Ok(response);
        }

        let idle_connection = copy.take_idle_connection();
        let (change, new_tables) = copy.finish();
        let new_tables = new_tables.map(|tables| Arc::new(Mutex::new(tables)));
        response.connection = Some(between_transactions(&state, new_tables.as_ref()));
        let Some(change) = change else {
            idle_connections.keep(idle_connection);
            connection.temporary_tables = new_tables;
            return self.store_outcome(connection, response).await;
        };

        let commit_id = self.commit_id();
        let reply = reply::Kind::SqlRun(Box::new(response.clone()));
        let commit = self
            .target
            .commit(change, lock.as_ref(), &commit_id, Some(reply));
        match commit.await {
            Ok(Some(reply::Kind::SqlRun(stored))) if stored.connection == response.connection => {
                idle_connections.keep(idle_connection);
                connection.temporary_tables = new_tables;
                Ok(*stored)
            }
            // Any other reply is that of an earlier attempt, which has used the id first.
            Ok(earlier_reply) => Ok(self.replay(connection, earlier_reply)),
            Err(failure) if failure.is_rejection() => {
                let old_tables = connection.temporary_tables.as_ref();
                let response = refusal(between_transactions(&state, old_tables), failure);
                if is_refused_by_data(&response) {
                    return self.store_outcome(connection, response).await;
                }
                Ok(response)
            }
            // The commit may have happened. The client's retry finds out, by the commit's id.
            Err(failure) => Err(failure),
        }
    }

    /// Stores the response to a write that has changed nothing, so that a late copy of the request
    /// cannot take effect.
    async fn store_outcome(
        &self,
        connection: &mut ServerConnection,
        response: SqlRunResponse,
    ) -> Result<SqlRunResponse, Failure> {
        // A late copy of a transaction's request finds its transaction gone.
        if self.client_in_transaction() || self.message.request_id.is_none() {
            return Ok(response);
        }

        let abort = Step::Abort(Done {});
        let reply = reply::Kind::SqlRun(Box::new(response.clone()));
        match self
            .target
            .send(abort, &self.commit_id(), Some(reply))
            .await?
        {
            Some(reply::Kind::SqlRun(stored)) if stored.connection == response.connection => {
                Ok(*stored)
            }
            earlier_reply => Ok(self.replay(connection, earlier_reply)),
        }
    }
}

fn is_refused_by_data(response: &SqlRunResponse) -> bool {
    let reason = response
        .failure
        .as_ref()
        .and_then(|failure| Reason::parse(&failure.reason));
    reason.is_some_and(Reason::depends_on_data)
}

/// Answers for a connection whose transaction or temporary tables are gone.
impl ConnectionRequest<'_> {
    /// Answers a request whose copy cannot be used any more. The client's state stays as it is, so
    /// the rest of its transaction fails, too.
    fn answer_abandoned(&self, mut failure: cirrus_proto::v1::Failure) -> SqlRunResponse {
        if self.client_in_transaction() {
            failure.message += ROLLED_BACK_SUFFIX;
        }
        refusal(self.client_state.clone(), failure.into())
    }

    /// Clears the connection, and answers with the response that an earlier attempt has stored
    /// under the commit's id. Without such a response, reports the transaction as aborted.
    fn replay(
        &self,
        connection: &mut ServerConnection,
        earlier_reply: Option<reply::Kind>,
    ) -> SqlRunResponse {
        connection.clear();
        match earlier_reply {
            Some(reply::Kind::SqlRun(response)) => *response,
            _ => refusal(self.detached_state(), self.aborted()),
        }
    }

    /// Answers a request whose transaction or temporary tables the leader no longer has.
    pub(super) async fn answer_lost(&self) -> Result<SqlRunResponse, Failure> {
        if matches!(self.message.action, Some(Action::Close(_))) {
            return Ok(success(self.detached_state()));
        }

        // Before the client is told that nothing was written, no late commit may be possible.
        let may_have_written = self.client_state.transaction() != SqlTransactionMode::Read;
        if may_have_written && let Some(response) = self.use_up_commit_id().await? {
            return Ok(response);
        }

        if !self.client_in_transaction() {
            return Ok(refusal(self.detached_state(), self.aborted()));
        }
        Ok(match self.kind {
            StatementKind::Rollback => success(self.detached_state()),
            StatementKind::Commit => refusal(self.detached_state(), self.aborted()),
            // The client stays in its transaction, so that its next statements fail, too, instead
            // of committing one by one.
            _ => refusal(self.client_state.clone(), self.aborted()),
        })
    }

    /// Sends an abort under the commit's id, so that a delayed commit of the lost connection can no
    /// longer take effect. Returns `None` if the caller may report that nothing was written.
    /// Returns the client's response if the commit has already happened, or if its outcome is
    /// unknown.
    async fn use_up_commit_id(&self) -> Result<Option<SqlRunResponse>, Failure> {
        // Only such a request can be a repetition of the one that has committed.
        let may_commit = matches!(self.kind, StatementKind::Commit | StatementKind::Release)
            || !self.client_in_transaction();

        let abort = Step::Abort(Done {});
        match self.target.send(abort, &self.commit_id(), None).await {
            Ok(None) => Ok(None),
            Ok(Some(reply::Kind::SqlRun(response))) if may_commit => Ok(Some(*response)),
            Ok(Some(_)) => {
                let text = "the transaction has committed already, so this statement did not run; \
                            start a new transaction";
                let failure = Failure::new(Reason::SqlInvalid, text);
                Ok(Some(refusal(self.detached_state(), failure)))
            }
            Err(failure) if failure.reason == Reason::RequestIdExpired && may_commit => {
                let text = "the transaction ended too long ago for its outcome to be known; if \
                            COMMIT was sent earlier, check the data before retrying";
                let failure = Failure::new(Reason::OutcomeUnknown, text);
                Ok(Some(refusal(self.detached_state(), failure)))
            }
            Err(failure) if failure.advice() == Advice::FixRequest && !may_commit => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the failure that tells the client what it has lost, and the possible reasons.
    fn aborted(&self) -> Failure {
        let limits = &self.target.context.limits;
        let idle_ms = limits.transaction_idle_ms;
        let uncontended_idle_ms = UNCONTENDED_IDLE_MAX.as_millis().max(idle_ms.into());
        let longest_ms = limits.transaction_ms;

        let text = if self.client_in_transaction() {
            format!(
                "the transaction is rolled back; retry it. Possible causes: leader change, \
                     kill by an operator, lost request, exceeded limit, or timeout (idle for \
                     {idle_ms} ms while others waited, idle for {uncontended_idle_ms} ms, or open \
                     for {longest_ms} ms)"
            )
        } else {
            format!(
                "the temporary tables are gone, because the shard's leader changed or the \
                     tables were unused for {longest_ms} ms; create the tables again"
            )
        };
        Failure::new(Reason::TransactionAborted, text)
    }
}

/// Whether a failure of a one-shot transaction is none on a private copy, or not in the same way.
/// There, a statement that has been admitted is not refused for a debt, and only one that changes
/// pages needs space. ORMs do not retry, so the statement goes on there.
pub fn only_refuses_one_shot(failure: &Failure) -> bool {
    matches!(
        failure.reason,
        Reason::ShareExceeded | Reason::DiskFull | Reason::StorageQuotaExceeded
    )
}

fn new_handle() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; 16]>())
}

/// Returns the state after a transaction's end. It has a new handle if there are temporary tables
/// to keep, and otherwise none.
fn between_transactions(
    state: &SqlConnection,
    temporary_tables: Option<&SharedTemporaryTables>,
) -> SqlConnection {
    let handle = match temporary_tables {
        Some(_) => new_handle(),
        None => Bytes::new(),
    };
    SqlConnection {
        handle,
        ..state.clone()
    }
}

/// Returns a response without a result.
fn success(state: SqlConnection) -> SqlRunResponse {
    SqlRunResponse {
        connection: Some(state),
        ..Default::default()
    }
}

/// Returns a failure as a response, which also has the state for the client's next request.
fn refusal(state: SqlConnection, failure: Failure) -> SqlRunResponse {
    SqlRunResponse {
        connection: Some(state),
        failure: Some(failure.into()),
        ..Default::default()
    }
}
