//! Serves `Sql.Run`. A connection's state travels with its client. The leader only keeps open
//! transactions and temporary tables.
//!
//! Invariants:
//! - A statement that belongs to a transaction never runs outside it. If the leader does not have
//!   the transaction, all its statements fail until the client ends it.
//! - A transaction's handle is the request id of its commit. Before a client is told that nothing
//!   was written, that id is used up.
//! - A request that is dropped takes its transaction with it, and so leaves nothing half done.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_auth::{Action as Access, Resource, needs};
use cirrus_kv::named_database;
use cirrus_proto::internal::v1::sql_commit::Step;
use cirrus_proto::internal::v1::{Caller, Command, Done, reply};
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{
    ReadConsistency, RequestId, SqlConnection, SqlRunRequest, SqlRunResponse,
    SqlTransactionMode as Mode,
};
use cirrus_proto::{Advice, Failure, Reason};
use cirrus_replication::Shard;
use cirrus_sql::DatabaseId;
use cirrus_sql::text::StatementKind;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::large::LargeChanges;
use super::last_exchange::LastExchange;
use super::target::{CommitId, CopyPermit, Target};
use super::transaction::{Beginning, SqlTransaction, Temporary, UNCONTENDED_IDLE_MAX};
use crate::databases::messages::database_id;
use crate::erasures::Erasures;

/// A handle only counts for its database, and for the name of its caller.
type Key = (Bytes, DatabaseId, String);
type Slot = Arc<tokio::sync::Mutex<Kept>>;

/// The connections for which this node keeps something.
pub struct SqlConnections {
    large: Arc<LargeChanges>,
    /// Each has a task that removes it once it has expired.
    kept: Mutex<BTreeMap<Key, (Slot, AbortHandle)>>,
}

/// What the leader keeps of a connection.
struct Kept {
    transaction: Option<SqlTransaction>,
    temporary: Temporary,
    /// The shard, its term, and the user's erasures. The rest is void once one of them changes.
    epoch: (u32, u64, u32),
    last: LastExchange,
    used_at: Instant,
    permit: CopyPermit,
}

/// A request that is being served.
struct Run<'r> {
    large: &'r Arc<LargeChanges>,
    target: Target,
    command: &'r Command,
    request: &'r SqlRunRequest,
    caller: Caller,
    state: SqlConnection,
    kind: StatementKind,
}

impl SqlConnections {
    pub(crate) fn new(large: &Arc<LargeChanges>) -> Arc<Self> {
        metrics::describe_gauge!(
            "cirrus_sql_connections",
            "Connections with an open transaction or temporary tables"
        );
        Arc::new(SqlConnections {
            large: large.clone(),
            kept: Mutex::default(),
        })
    }

    /// Runs the request of a command. This node must lead the shard.
    ///
    /// # Errors
    /// Those after which the connection is as it was, such as DATABASE_BUSY or NOT_LEADER, and
    /// OUTCOME_UNKNOWN. All others are in the response.
    pub async fn run(
        self: &Arc<Self>,
        shard: &Arc<Shard>,
        command: &Command,
        request: &SqlRunRequest,
        deadline: Instant,
    ) -> Result<SqlRunResponse, Failure> {
        let id = database_id(named_database(request.database.as_ref())?);
        let caller = command.caller.clone().unwrap_or_default();
        let kind = match &request.action {
            Some(Action::Statement(statement)) => StatementKind::of(&statement.sql),
            Some(Action::Close(_)) => StatementKind::Rollback,
            _ => StatementKind::Other,
        };
        let target = Target::new(
            &self.large.context,
            shard,
            id,
            Some(caller.clone()),
            deadline,
        )?;
        let run = Run {
            large: &self.large,
            target,
            command,
            request,
            caller,
            state: request.connection.clone().unwrap_or_default(),
            kind,
        };
        let key = |handle: &[u8]| {
            (
                Bytes::copy_from_slice(handle),
                run.target.id.clone(),
                run.caller.label(),
            )
        };
        let known = self
            .kept
            .lock()
            .get(&key(&run.state.handle))
            .map(|(slot, _)| slot.clone());
        let slot = match known {
            Some(slot) => slot,
            None if run.state.handle.is_empty() => Arc::new(run.new_kept()?.into()),
            None => {
                run.admit(false).await?;
                return run.answer_lost().await;
            }
        };
        let mut kept = run.target.wait_for(slot.lock()).await?;
        let outcome = run.serve(&mut kept).await;
        kept.used_at = Instant::now();
        let handle = kept
            .last
            .state
            .as_ref()
            .map(|state| &state.handle)
            .filter(|_| kept.has_any());
        if handle != Some(&run.state.handle) {
            self.remove(&key(&run.state.handle));
            handle.inspect(|handle| self.insert(key(handle), slot.clone(), shard));
        }
        outcome
    }

    fn insert(self: &Arc<Self>, key: Key, slot: Slot, shard: &Shard) {
        let this = self.clone();
        let watched = (key.clone(), slot.clone());
        let mut leader = shard.leader();
        let mut all = self.kept.lock();
        let limits = self.large.context.limits;
        let longest = Duration::from_millis(limits.transaction_ms);
        let expiry = tokio::spawn(async move {
            let mut leads = true;
            loop {
                let mut kept = watched.1.lock().await;
                let now = Instant::now();
                let ends = kept
                    .transaction
                    .as_ref()
                    .map_or(kept.used_at + longest, |open| {
                        open.lease_end(kept.used_at, &limits)
                    });
                if !leads || !kept.has_any() || ends <= now {
                    kept.clear();
                    return this.remove(&watched.0);
                }
                drop(kept);
                leads = tokio::time::timeout_at(ends, leader.wait_for(|view| !view.is_here))
                    .await
                    .is_err();
            }
        });
        if let Some((_, earlier)) = all.insert(key, (slot, expiry.abort_handle())) {
            earlier.abort();
        }
        metrics::gauge!("cirrus_sql_connections").set(all.len() as f64);
    }

    /// Ends the connections that began before their user was erased.
    pub(crate) async fn forget_erased(&self, erasures: &Erasures) {
        let all: Vec<(Key, Slot)> = self
            .kept
            .lock()
            .iter()
            .map(|(key, (slot, _))| (key.clone(), slot.clone()))
            .collect();
        for (key, slot) in all {
            let (_, database, _) = &key;
            let count = erasures.of_user(&database.user);
            // This must not wait for the statements of other users.
            if count == 0 {
                continue;
            }

            let mut kept = slot.lock().await;
            let (_, _, count_at_start) = kept.epoch;
            if count_at_start < count {
                kept.clear();
                self.remove(&key);
            }
        }
    }

    fn remove(&self, key: &Key) {
        let mut all = self.kept.lock();
        if let Some((_, expiry)) = all.remove(key) {
            expiry.abort();
            metrics::gauge!("cirrus_sql_connections").set(all.len() as f64);
        }
    }
}

impl Kept {
    fn has_any(&self) -> bool {
        self.transaction.is_some() || self.temporary.is_some()
    }

    fn clear(&mut self) {
        self.transaction = None;
        self.temporary = None;
    }
}

impl Run<'_> {
    fn epoch(&self) -> (u32, u64, u32) {
        (
            self.target.shard.id(),
            self.target.shard.term(),
            self.target.erasures,
        )
    }

    fn in_transaction(&self) -> bool {
        self.state.transaction != 0
    }

    fn resource(&self) -> Resource<'_> {
        Resource::Database(&self.target.id.user, &self.target.id.dbname)
    }

    fn new_kept(&self) -> Result<Kept, Failure> {
        let epoch = self.epoch();
        let permit = self.target.permit()?;
        Ok(Kept {
            transaction: None,
            temporary: None,
            epoch,
            last: Default::default(),
            used_at: Instant::now(),
            permit,
        })
    }

    /// Counts the request. One that ends a transaction always runs, and the others of a transaction
    /// do not queue behind those who wait for its lock.
    async fn admit(&self, is_open: bool) -> Result<(), Failure> {
        let Target {
            context, deadline, ..
        } = &self.target;
        let claim = self.target.claim();
        if !is_open {
            return context
                .shares
                .enter(claim, &context.rights.policy(), *deadline)
                .await
                .map(drop);
        }
        if matches!(self.kind, StatementKind::Commit | StatementKind::Rollback) {
            return Ok(());
        }
        context.shares.await_credit(claim, *deadline).await?;
        context
            .shares
            .enter_now(claim, &context.rights.policy())
            .map(drop)
    }

    async fn check_may_read(&self) -> Result<(), Failure> {
        let Target {
            context,
            shard,
            deadline,
            ..
        } = &self.target;
        let policy = context
            .rights
            .for_read(shard, ReadConsistency::Linearizable, *deadline)
            .await?;
        context
            .rights
            .check_quietly(&policy, &self.caller, |check| {
                needs::of_command(self.command, check)
            })
    }

    fn check_may_write(&self) -> Result<(), Failure> {
        self.target
            .context
            .rights
            .check(&self.caller, |check| check(Access::Write, self.resource()))
    }

    async fn serve(&self, kept: &mut Kept) -> Result<SqlRunResponse, Failure> {
        self.admit(kept.transaction.is_some()).await?;
        if let Some(last) = &kept.last.state {
            let is_intact = kept.epoch == self.epoch()
                && kept.has_any()
                && kept.transaction.is_some() == (last.transaction != 0);
            if is_intact && let Some(response) = kept.last.response_to(self.request)? {
                return self.check_may_read().await.map(|()| response);
            }
            // A client that has missed a response does not know what its transaction contains.
            if !is_intact || *last != self.state {
                kept.clear();
                return self.answer_lost().await;
            }
        }
        let response = match &self.request.action {
            None => return Ok(respond(self.state.clone(), None)),
            Some(Action::Close(_)) => {
                kept.clear();
                respond(detached(&self.state), None)
            }
            Some(action) => self.act(kept, action).await?,
        };
        self.target
            .context
            .shares
            .charge_bytes(self.target.claim(), response.encoded_len(), false);
        if kept.has_any() {
            kept.last = LastExchange::new(self.request, &response);
        }
        Ok(response)
    }

    async fn act(&self, kept: &mut Kept, action: &Action) -> Result<SqlRunResponse, Failure> {
        let may_write = || {
            self.target
                .context
                .rights
                .policy()
                .decide(&self.caller, Access::Write, &self.resource())
                .allowed
        };
        if let Some(has_lock) = kept.transaction.as_ref().map(|open| open.lock.is_some()) {
            let may_read = self.check_may_read().await;
            // Whoever may no longer write must not keep the others from it.
            if has_lock && self.kind != StatementKind::Rollback && !may_write() {
                self.check_may_write().inspect_err(|_| kept.clear())?;
            }
            may_read?;
        }
        if let Some(open) = kept.transaction.take() {
            return match open.run(&self.target, action.clone()).await {
                Ok((open, outcome)) => self.conclude(kept, open, outcome).await,
                // Nobody retries this, so the client must learn now that its transaction is gone.
                Err(mut failure) if failure.advice() == Advice::FixRequest => {
                    failure.message += "; the transaction is rolled back";
                    Ok(respond(self.state.clone(), Some(failure)))
                }
                Err(failure) => Err(failure),
            };
        }
        // Even a deferred BEGIN takes the lock. SQLite would take it at the first write, and fail
        // if somebody has written since.
        let mut writes = matches!(
            self.kind,
            StatementKind::Modification | StatementKind::Vacuum
        ) || self.kind == StatementKind::Begin && may_write();
        let beginning = Beginning {
            state: detached(&self.state),
            temporary: kept.temporary.clone(),
            repairs: self.request.repair,
        };
        loop {
            let id = writes
                .then(|| self.check_may_write().map(|()| self.commit_id()))
                .transpose()?;
            let open =
                match SqlTransaction::begin(self.large, &self.target, id.as_ref(), &beginning)
                    .await?
                {
                    ControlFlow::Continue(open) => open,
                    ControlFlow::Break(earlier) => return self.replay(kept, Some(earlier)),
                };
            self.check_may_read().await?;
            match open.run(&self.target, action.clone()).await? {
                (_, Err(failure)) if failure.reason == Reason::SqlReadOnly && !writes => {
                    writes = true
                }
                (open, outcome) => return self.conclude(kept, open, outcome).await,
            }
        }
    }

    /// Keeps a transaction that is still open after a statement, and commits one that SQLite has
    /// committed.
    async fn conclude(
        &self,
        kept: &mut Kept,
        open: SqlTransaction,
        outcome: Result<SqlRunResponse, Failure>,
    ) -> Result<SqlRunResponse, Failure> {
        let mut response = outcome.unwrap_or_else(|failure| SqlRunResponse {
            failure: Some(open.explain(failure).into()),
            ..Default::default()
        });
        let temporary_bytes = kept
            .temporary
            .as_ref()
            .map_or(0, |tables| tables.lock().held_bytes);
        let counted = kept.permit.memory.try_resize(
            open.copy.memory_bytes()
                + temporary_bytes
                + self.request.encoded_len()
                + response.encoded_len(),
        );
        if open.copy.is_broken() || counted.is_err() {
            let mut failure = counted
                .err()
                .map(Into::into)
                .or(response.failure)
                .unwrap_or_default();
            failure.message += if self.in_transaction() {
                "; the transaction is rolled back"
            } else {
                ""
            };
            return Ok(respond(self.state.clone(), Some(failure.into())));
        }
        let sequence = self.state.sequence.wrapping_add(1);
        let used_at_ms = open.copy.now_ms;
        let mut state = SqlConnection {
            sequence,
            used_at_ms,
            ..open.copy.state()
        };
        if open.copy.in_transaction() {
            state.handle = if self.in_transaction() {
                self.state.handle.clone()
            } else {
                new_handle()
            };
            state.set_transaction(if open.lock.is_some() {
                Mode::Write
            } else {
                Mode::Read
            });
            kept.transaction = Some(open);
            return Ok(SqlRunResponse {
                connection: Some(state),
                ..response
            });
        }
        let SqlTransaction { copy, lock, .. } = open;
        // After a rollback, free pages may still have the transaction's rows, so its pages are
        // never stored.
        let commits =
            lock.is_some() && response.failure.is_none() && self.kind != StatementKind::Rollback;
        let (change, temporary) = if commits { copy.finish() } else { (None, None) };
        let mut temporary = if commits {
            temporary.map(|tables| Arc::new(Mutex::new(tables)))
        } else {
            kept.temporary.clone()
        };
        let with_handle = |temporary: &Temporary| SqlConnection {
            handle: temporary.as_ref().map_or_else(Bytes::new, |_| new_handle()),
            ..state.clone()
        };
        response.connection = Some(with_handle(&temporary));
        if let Some(change) = change {
            match self
                .target
                .commit(
                    change,
                    &self.commit_id(),
                    Some(reply::Kind::SqlRun(Box::new(response.clone()))),
                )
                .await
            {
                Ok(Some(reply::Kind::SqlRun(stored)))
                    if stored.connection == response.connection =>
                {
                    response = *stored
                }
                Ok(earlier) => return self.replay(kept, earlier),
                Err(failure)
                    if failure.advice() == Advice::FixRequest
                        || failure.reason == Reason::DiskFull =>
                {
                    temporary.clone_from(&kept.temporary);
                    response = respond(with_handle(&temporary), Some(failure));
                }
                // Whoever asks again learns whether it has committed.
                Err(failure) => return Err(failure),
            }
        }
        kept.temporary = temporary;
        Ok(response)
    }

    fn commit_id(&self) -> CommitId {
        if !self.in_transaction() {
            return CommitId::of(self.command);
        }
        let id = RequestId {
            client_id: self.state.handle.clone(),
            sequence: 1,
            acknowledged_below: 0,
            sent_at_ms: self.state.used_at_ms,
        };
        CommitId {
            request_id: Some(id),
            origin: None,
        }
    }

    /// Answers with what an earlier attempt has stored.
    fn replay(
        &self,
        kept: &mut Kept,
        earlier: Option<reply::Kind>,
    ) -> Result<SqlRunResponse, Failure> {
        kept.clear();
        Ok(match earlier {
            Some(reply::Kind::SqlRun(response)) => *response,
            _ => respond(detached(&self.state), Some(self.aborted())),
        })
    }

    /// Answers a request whose handle names nothing any more.
    async fn answer_lost(&self) -> Result<SqlRunResponse, Failure> {
        let is_closing = matches!(self.request.action, Some(Action::Close(_)));
        let ended = detached(&self.state);
        let only_asks = matches!(self.kind, StatementKind::Commit | StatementKind::Release)
            || !self.in_transaction();
        if self.state.transaction() != Mode::Read && !is_closing {
            match self
                .target
                .send(Step::Abort(Done {}), &self.commit_id(), None)
                .await
            {
                Ok(Some(reply::Kind::SqlRun(response))) if only_asks => return Ok(*response),
                Ok(Some(_)) => {
                    return Ok(respond(
                        ended,
                        Some(Failure::new(
                            Reason::SqlInvalid,
                            "the transaction has committed already",
                        )),
                    ));
                }
                Ok(None) => {}
                Err(failure) if failure.reason == Reason::RequestIdExpired && only_asks => {
                    let text = "the transaction has ended long ago: it has only committed if its \
                                COMMIT was sent before";
                    return Ok(respond(
                        ended,
                        Some(Failure::new(Reason::OutcomeUnknown, text)),
                    ));
                }
                Err(failure) if failure.advice() == Advice::FixRequest && !only_asks => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(match (self.in_transaction(), self.kind) {
            (true, StatementKind::Rollback) => respond(ended, None),
            (false, _) if is_closing => respond(ended, None),
            (false, _) | (true, StatementKind::Commit) => respond(ended, Some(self.aborted())),
            (true, _) => respond(self.state.clone(), Some(self.aborted())),
        })
    }

    fn aborted(&self) -> Failure {
        let idle_ms = self.target.context.limits.transaction_idle_ms;
        let longest_ms = self.target.context.limits.transaction_ms;
        let text = match self.in_transaction() {
            true => format!(
                "the transaction is rolled back, and nothing of it is written: the shard's leader \
                 has changed, a request was lost or exceeded a limit, or it was idle for \
                 {idle_ms} ms while others waited, idle for {} ms, or open for {longest_ms} ms",
                UNCONTENDED_IDLE_MAX.as_millis().max(idle_ms.into())
            ),
            false => format!(
                "the temporary tables are gone: the shard's leader has changed, or they were not \
                 used for {longest_ms} ms"
            ),
        };
        Failure::new(Reason::TransactionAborted, text)
    }
}

fn new_handle() -> Bytes {
    Bytes::copy_from_slice(&rand::random::<[u8; 16]>())
}

/// Returns the part of a connection that needs nothing on the leader.
fn detached(state: &SqlConnection) -> SqlConnection {
    SqlConnection {
        transaction: 0,
        handle: Bytes::new(),
        ..state.clone()
    }
}

fn respond(state: SqlConnection, failure: Option<Failure>) -> SqlRunResponse {
    SqlRunResponse {
        connection: Some(state),
        failure: failure.map(Into::into),
        ..Default::default()
    }
}
