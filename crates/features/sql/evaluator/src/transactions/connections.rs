//! Serves `Sql.Run`. A connection's state travels with its client. The leader only keeps open
//! transactions and temporary tables. This file finds them by their handles, and lets them expire.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cirrus_diagnosis::KillableWork;
use cirrus_evaluator::Erasures;
use cirrus_kv::named_database;
use cirrus_platform::chance::Seed;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Done, SqlOneShotBatch, reply};
use cirrus_proto::v1::{SqlRunRequest, SqlRunResponse};
use cirrus_replication::{LeaderView, Shard};
use cirrus_sql::DatabaseId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::request::ConnectionRequest;
use super::server_connection::ServerConnection;
use super::target::Target;
use crate::context::SqlContext;
use crate::databases::messages::database_id;

/// The connections for which this node keeps something.
pub(crate) struct SqlConnections {
    context: Arc<SqlContext>,
    entries: Mutex<BTreeMap<ConnectionKey, Entry>>,
}

/// A handle only counts for its database, and for the name of its caller.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionKey {
    handle: Bytes,
    database: DatabaseId,
    caller_label: String,
}

impl ConnectionKey {
    fn new(handle: &[u8], request: &ConnectionRequest<'_>) -> ConnectionKey {
        ConnectionKey {
            handle: Bytes::copy_from_slice(handle),
            database: request.target.id.clone(),
            caller_label: request.caller.label(),
        }
    }
}

struct Entry {
    connection: SharedConnection,
    /// The task that removes the entry once it has expired.
    expiry: AbortHandle,
}

/// A request holds this lock while it is served, so a connection serves one request at a time.
type SharedConnection = Arc<tokio::sync::Mutex<ServerConnection>>;

impl SqlConnections {
    pub(crate) fn new(context: &Arc<SqlContext>) -> Arc<Self> {
        metrics::describe_gauge!(
            "cirrus_sql_connections",
            "SQL connections that have an open transaction or temporary tables."
        );
        Arc::new(SqlConnections {
            context: context.clone(),
            entries: Mutex::default(),
        })
    }

    /// Passes a batch to the shard's executor. Like a BEGIN, it first waits for its caller's turn,
    /// and fails with DATABASE_BUSY if its database stays locked.
    pub(crate) async fn run_batch(
        &self,
        shard: &Arc<Shard>,
        command: &Command,
        batch: &SqlOneShotBatch,
        deadline: Instant,
    ) -> Result<reply::Kind, Failure> {
        let id = database_id(named_database(batch.database.as_ref())?);
        let target = Target::new(&self.context, shard, id, command.principal(), deadline)?;
        target.admit().await?;
        let _permit = target.permit()?;

        let kind = Kind::SqlOneShotBatch(Box::new(batch.clone()));
        let reply = target.run_one_shot(kind, Seed::draw()).await?;
        Ok(reply.unwrap_or(reply::Kind::Done(Done {})))
    }

    /// Serves a connection's request. This node must lead the shard.
    ///
    /// # Errors
    /// Those after which the connection is as it was, such as DATABASE_BUSY or NOT_LEADER, and
    /// OUTCOME_UNKNOWN. All others are in the response.
    pub(crate) async fn run_request(
        self: &Arc<Self>,
        shard: &Arc<Shard>,
        command: &Command,
        request: &SqlRunRequest,
        deadline: Instant,
    ) -> Result<reply::Kind, Failure> {
        let request = ConnectionRequest::new(&self.context, shard, command, request, deadline)?;
        let outcome = self.serve(&request).await;

        // The caller routes such a request again, which is pointless until a planned change has
        // ended. By now, the request holds no lock and no permit that others could need.
        let is_routed_again = outcome.as_ref().is_err_and(Failure::has_missed_leader);
        if is_routed_again && !request.client_in_transaction() {
            request.target.wait_until_resumed().await;
        }
        Ok(reply::Kind::SqlRun(Box::new(outcome?)))
    }

    /// Serves a request on its connection, and keeps that connection if it needs to be kept.
    async fn serve(
        self: &Arc<Self>,
        request: &ConnectionRequest<'_>,
    ) -> Result<SqlRunResponse, Failure> {
        let old_handle = &request.client_state.handle;
        let old_key = ConnectionKey::new(old_handle, request);

        let shared = match self.find(&old_key) {
            Some(shared) => shared,
            None if old_handle.is_empty() => {
                let connection = ServerConnection::new(&request.target)?;
                Arc::new(tokio::sync::Mutex::new(connection))
            }
            None => {
                request.target.admit().await?;
                return request.answer_lost().await;
            }
        };

        let mut connection = request.target.wait_for(shared.lock()).await?;
        let outcome = request.serve(&mut connection).await;
        connection.used_at = Instant::now();

        // Each transaction has a handle of its own, and even a request that has failed may have
        // ended one.
        let new_handle = connection.handle();
        if new_handle != Some(old_handle) {
            self.remove(&old_key);
            if let Some(new_handle) = new_handle {
                let new_key = ConnectionKey::new(new_handle, request);
                self.insert(new_key, shared.clone(), &request.target.shard);
            }
        }
        outcome
    }

    /// Closes the node's idle connections to SQLite, on another thread.
    pub(crate) fn close_idle(&self) {
        self.context.idle_connections.discard_all();
    }

    /// Ends the connections that began before their user was erased, and closes all idle
    /// connections to SQLite.
    pub(crate) async fn forget_erased(&self, erasures: &Erasures) {
        self.close_idle();

        for (key, shared) in self.list() {
            let erasure_count = erasures.of_user(&key.database.user);
            // This must not wait for the statements of other users.
            if erasure_count == 0 {
                continue;
            }

            let mut connection = shared.lock().await;
            if connection.epoch.erasures < erasure_count {
                connection.clear();
                self.remove(&key);
            }
        }
    }

    fn find(&self, key: &ConnectionKey) -> Option<SharedConnection> {
        let entries = self.entries.lock();
        entries.get(key).map(|entry| entry.connection.clone())
    }

    fn list(&self) -> Vec<(ConnectionKey, SharedConnection)> {
        let entries = self.entries.lock();
        entries
            .iter()
            .map(|(key, entry)| (key.clone(), entry.connection.clone()))
            .collect()
    }

    fn insert(self: &Arc<Self>, key: ConnectionKey, connection: SharedConnection, shard: &Shard) {
        debug_assert!(
            !key.handle.is_empty(),
            "a request without a handle must get a new connection"
        );
        let expire = Arc::clone(self).expire(key.clone(), connection.clone(), shard.leader());

        let mut entries = self.entries.lock();
        let expiry = tokio::spawn(expire).abort_handle();
        let replaced = entries.insert(key, Entry { connection, expiry });
        if let Some(replaced) = replaced {
            replaced.expiry.abort();
        }
        metrics::gauge!("cirrus_sql_connections").set(entries.len() as f64);
    }

    fn remove(&self, key: &ConnectionKey) {
        let mut entries = self.entries.lock();
        if let Some(removed) = entries.remove(key) {
            removed.expiry.abort();
            metrics::gauge!("cirrus_sql_connections").set(entries.len() as f64);
        }
    }

    /// Ends a connection once its lease is over, its transaction is killed, or this node no longer
    /// leads its shard.
    async fn expire(
        self: Arc<Self>,
        key: ConnectionKey,
        shared: SharedConnection,
        mut leader: watch::Receiver<LeaderView>,
    ) {
        let limits = &self.context.limits;
        let mut is_lost = false;
        loop {
            let mut connection = shared.lock().await;
            let now = Instant::now();
            let lease_end = connection.lease_end(limits);
            if is_lost || connection.is_empty() || lease_end <= now {
                connection.clear();
                self.remove(&key);
                return;
            }
            let activity = connection.activity();
            drop(connection);

            // Requests extend the lease meanwhile, so its end is only the time to look again.
            let lost = wait_until_lost(&mut leader, activity);
            is_lost = tokio::time::timeout_at(lease_end, lost).await.is_ok();
        }
    }
}

/// Waits until this node no longer leads the shard, or an operator kills the transaction.
async fn wait_until_lost(
    leader: &mut watch::Receiver<LeaderView>,
    activity: Option<Arc<KillableWork>>,
) {
    let killed = async {
        match &activity {
            Some(activity) => activity.killed().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        _ = leader.wait_for(|view| !view.is_here) => {}
        () = killed => {}
    }
}
