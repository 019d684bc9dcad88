//! The evaluators of a node's shards, and their shared state.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_catalog::timer_controls::TimerControls;
use cirrus_catalog::{ANY_INDEX, CATALOG_SHARD, CatalogHandle, offers_dbfile, schemas};
use cirrus_diagnosis::{Access, KilledAttempt, Monitor};
use cirrus_kv::Transaction;
use cirrus_kv::sessions::{self, Admission};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Caller, Command, EndCanary, FollowLocalLogsResponse, Query, RedisExecute,
};
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_proto::name::ProcedureName;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{CallCount, FunctionCount, ListCallErrorsResponse, SqlDatabase};
use cirrus_proto::v1::{
    CallRequest, FollowLogsRequest, RunningCall, SqlQueryStreamRequest, SqlQueryStreamResponse,
    SuspendedProcedure,
};
use cirrus_proto::{Failure, ShardMap};
use cirrus_quarantine::Quarantine;
use cirrus_replication::{Evaluator, Replication, Shard};
use futures::future::BoxFuture;
use futures::stream::{self, Stream, StreamExt as _};
use tokio::time::Instant;

use crate::call_metrics::{self, KnownProcedures};
use crate::calls::{
    self, CallContext, CallControls, CallId, LogBook, RuntimeId, ShadowContext, Shadows,
};
use crate::databases;
use crate::erasures::Erasures;
use crate::evaluator::ShardEvaluator;
use crate::governor::{self, Governor};
use crate::hot_names;
use crate::pool::ReadPool;
use crate::procedure_settings::ProcedureSettings;
use crate::quotas::{Shares, StoredBytes};
use crate::reads::{
    KeyCounts, QueryStream, ReadCalls, ReadOutcome, ReadRun, Reader, ScanPageCounters,
    SnapshotRead, SqlReads,
};
use crate::redis::LargeUnits;
use crate::rights::{Rights, RightsSettings};
use crate::sql_transactions::{CopyContext, Gate, LargeChanges, SqlConnections};

/// The settings that all evaluators of a node share.
#[derive(Clone, Copy, Debug)]
pub struct EvaluatorSettings {
    /// The id of the node.
    pub node_id: u64,
    /// Limits on requests.
    pub limits: Limits,
    /// Limits on databases and on requests to them.
    pub sql: SqlLimits,
    /// When to suspend procedures, and the limits on their log lines.
    pub procedures: ProcedureSettings,
    /// What procedures can call besides the functions of `cirrus-lua`.
    pub lua_extensions: cirrus_lua::Extensions,
}

/// All evaluators of a node.
pub struct Evaluators {
    settings: EvaluatorSettings,
    context: CallContext,
    controls: Arc<CallControls>,
    reader: Reader,
    large_changes: Arc<LargeChanges>,
    connections: Arc<SqlConnections>,
    large_units: Arc<LargeUnits>,
}

impl Evaluators {
    /// Creates the evaluators. Checks the settings, and describes the metrics.
    ///
    /// # Errors
    /// INVALID_FIELD for impossible limits, INTERNAL if SQLite cannot be used.
    pub fn new(
        settings: EvaluatorSettings,
        rights: RightsSettings,
        quarantine: Arc<Quarantine>,
    ) -> Result<Evaluators, Failure> {
        // Report impossible limits or an unusable SQLite before any shard starts.
        cirrus_sql::Databases::new(settings.sql)?;
        call_metrics::describe();
        calls::describe();
        databases::describe();

        let context = new_call_context(&settings, rights, quarantine);
        let controls = Arc::new(CallControls::default());
        let large_changes = LargeChanges::new(CopyContext::new(
            settings.sql,
            &context.catalog,
            &context.rights,
            &context.shares,
            &context.stored,
            &context.quarantine,
        ));

        let reader = Reader {
            limits: settings.limits,
            calls: ReadCalls::new(context.clone(), controls.clone(), settings.sql),
            databases: SqlReads::new(settings.sql, &context, large_changes.clone()),
            rights: context.rights.clone(),
            shares: context.shares.clone(),
            key_counts: KeyCounts::new(&context),
            disk: ReadPool::new("read"),
            scan_pages: ScanPageCounters::new(),
        };

        Ok(Evaluators {
            large_units: LargeUnits::new(&context),
            settings,
            context,
            controls,
            reader,
            connections: SqlConnections::new(&large_changes),
            large_changes,
        })
    }

    /// Creates the evaluator for a shard's executor.
    pub fn for_shard(&self, shard_id: u32) -> Box<dyn Evaluator> {
        let evaluator = ShardEvaluator::new(
            shard_id,
            &self.context,
            self.settings.sql,
            Gate::new(shard_id, &self.large_changes),
        );
        self.controls
            .register(RuntimeId::Shard(shard_id), evaluator.control());
        Box::new(evaluator)
    }

    /// Connects the evaluators to this node's replica of the catalog. Called once the node belongs
    /// to a cluster.
    pub fn follow_catalog(&self, replication: &Arc<Replication>, shard_count: u32) {
        self.context.catalog.set(replication, shard_count);
    }

    /// Periodically drops idle entries of the governor, the shares and the counts of keys, and what
    /// is cached of erased users, until the node stops.
    pub async fn evict_periodically(self: Arc<Self>) {
        tokio::join!(
            governor::evict_periodically(&self.context.governor),
            self.context.shares.evict_periodically(),
            self.reader.key_counts.evict_periodically(),
            self.forget_erased_users()
        );
    }

    /// After each erasure, drops the readers' caches and the erased users' SQL connections, which
    /// may hold their data unencrypted. Never returns.
    async fn forget_erased_users(&self) {
        let mut erasures = self.erasures();
        loop {
            erasures.changed().await;
            self.reader.databases.discard_caches();
            self.reader.calls.discard_caches();
            self.connections.forget_erased(&erasures).await;
        }
    }

    /// Returns a watcher with which a cache learns that users were erased.
    pub fn erasures(&self) -> Erasures {
        Erasures::new(self.context.rights.keys())
    }

    /// Returns the pauses and jobs of timers, according to this node's catalog.
    ///
    /// # Errors
    /// NOT_READY before the node has the catalog; INTERNAL if the stored data is unreadable.
    pub fn timer_controls(&self) -> Result<Arc<TimerControls>, Failure> {
        self.context.catalog.current()?.timer_controls()
    }

    /// Returns the rights and keys that are in force.
    pub fn rights(&self) -> &Rights {
        &self.context.rights
    }

    /// Returns the callers' and users' shares of this node.
    pub fn shares(&self) -> &Arc<Shares> {
        &self.context.shares
    }

    /// Returns the quarantine, through which all users' code must run.
    pub fn quarantine(&self) -> &Arc<Quarantine> {
        &self.context.quarantine
    }

    /// Returns what `cirrus top` looks at.
    #[inline]
    pub fn monitor(&self) -> &Arc<Monitor> {
        self.context.quarantine.monitor()
    }

    /// Returns the server for clients' SQL connections.
    pub fn sql_connections(&self) -> &Arc<SqlConnections> {
        &self.connections
    }

    /// Returns the server for Redis's commands that are too large for an executor.
    pub fn large_units(&self) -> &Arc<LargeUnits> {
        &self.large_units
    }

    /// Returns the bytes that users have stored.
    pub fn stored(&self) -> &StoredBytes {
        &self.context.stored
    }

    /// Refuses a call immediately if it would be refused when its turn comes. This node must lead
    /// the shard. Also counts the command for `cirrus top`.
    ///
    /// # Errors
    /// PROCEDURE_SUSPENDED, LIBRARY_BUDGET_EXCEEDED.
    pub fn admit(&self, shard: &Shard, command: &Command) -> Result<(), Failure> {
        if self.monitor().is_observed() {
            hot_names::count_command(self.monitor(), command);
        }

        let Some(Kind::Call(request)) = &command.kind else {
            return Ok(());
        };
        if shard.id() == CATALOG_SHARD {
            return Ok(());
        }

        let admission = self.context.governor.admit_arriving(
            &self.context.catalog,
            shard,
            command.principal(),
            request,
        );
        let Err(refusal) = admission else {
            return Ok(());
        };

        // If this may be a repeated request, let the evaluator decide, because such a request must
        // get its first answer again.
        let view = shard.view();
        let Ok(head) = shard.clock().head_now(&view) else {
            return Err(refusal);
        };
        let mut transaction = Transaction::new(&view, head, &self.settings.limits);
        match sessions::admit(&mut transaction, command) {
            Ok(Admission::New) => Err(refusal),
            Ok(Admission::Repeat(_)) | Err(_) => Ok(()),
        }
    }

    /// Waits until this node's catalog has reached the log index that the command names, if any.
    ///
    /// # Errors
    /// NOT_READY.
    pub async fn entry_applied(&self, command: &Command, deadline: Instant) -> Result<(), Failure> {
        self.context.catalog.entry_applied(command, deadline).await
    }

    /// Answers a query from this node's replica, once the query's consistency allows it.
    ///
    /// # Errors
    /// The query's own errors; NOT_LEADER, NO_LEADER, DEADLINE_EXCEEDED.
    pub async fn answer(
        &self,
        shard: &Shard,
        query: &Query,
        deadline: Instant,
    ) -> Result<ReadOutcome, Failure> {
        if self.monitor().is_observed() {
            hot_names::count_query(self.monitor(), query);
        }
        self.reader.answer(shard, query, deadline).await
    }

    /// On the leader: answers Redis's commands if they are brief reads. Otherwise says what they
    /// need.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, DEADLINE_EXCEEDED, PERMISSION_DENIED.
    pub fn read_for_redis<'a>(
        &'a self,
        shard: &'a Shard,
        request: (&'a Command, &'a RedisExecute),
        seed: Seed,
        limits: Limits,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ReadRun, Failure>> {
        Box::pin(async move {
            let (command, request) = request;
            crate::reads::redis::read(
                &self.context,
                shard,
                command,
                request,
                seed,
                &limits,
                deadline,
            )
            .await
        })
    }

    /// On the leader: runs a request that only reads once, outside the executor.
    ///
    /// # Errors
    /// The request's own errors; DEADLINE_EXCEEDED, PERMISSION_DENIED; NO_LEADER after a split.
    pub fn run_on_snapshot<'a>(
        &'a self,
        shard: &'a Shard,
        read: SnapshotRead,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ReadRun, Failure>> {
        Box::pin(
            self.reader
                .run_on_snapshot(&self.context, shard, read, deadline),
        )
    }

    /// Runs a query on this node's current replica, and passes the results to `visit` until it
    /// returns `Break`. Blocks the calling thread. Another thread can stop the query by setting
    /// `killed`.
    ///
    /// # Errors
    /// The query's own errors, possibly after some parts were visited.
    pub fn stream_query(
        &self,
        shard: &Shard,
        caller: &Caller,
        request: &SqlQueryStreamRequest,
        killed: &AtomicBool,
        visit: &mut dyn FnMut(SqlQueryStreamResponse) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        if self.monitor().is_observed() {
            let scope = cirrus_kv::Scope::Database(request.database.as_ref());
            hot_names::count(self.monitor(), scope, Access::Read);
        }

        let stream = QueryStream {
            catalog: &self.context.catalog,
            limits: &self.settings.sql,
            large_changes: &self.large_changes,
            shard,
            caller,
            request,
            killed,
        };
        stream.run(visit)
    }

    /// Whether the procedure is declared read-only, according to this node's catalog.
    pub fn is_read_only(&self, request: &CallRequest) -> bool {
        self.context
            .catalog
            .is_read_only(&request.procedure, &request.key)
    }

    /// Returns the access to this node's replica of the catalog.
    pub fn catalog(&self) -> &CatalogHandle {
        &self.context.catalog
    }

    /// Returns the calls of a library that have failed on this node; of all if its name is empty.
    pub fn call_errors(&self, library: &str) -> ListCallErrorsResponse {
        self.context.log_book.errors(library)
    }

    /// Returns the canaries that this node's calls have found failing since this was last called.
    pub fn take_failing_canaries(&self) -> Vec<EndCanary> {
        self.context.canaries.take_failing()
    }

    /// Returns this node's part in the shadows.
    pub fn shadows(&self) -> &Arc<Shadows> {
        &self.context.shadows
    }

    /// Returns the caller as a guest, if it is an end user who calls a shared function with another
    /// user's key. This goes by this node's catalog, so the node that runs the call checks again.
    ///
    /// # Errors
    /// NOT_READY or INTERNAL if the catalog cannot be read.
    pub fn as_guest(
        &self,
        caller: &Caller,
        request: &CallRequest,
    ) -> Result<Option<Caller>, Failure> {
        let Some(end_user) = caller.end_user() else {
            return Ok(None);
        };
        // A service with a JWT has made this token for one of its users, who pays as usual.
        if !caller.only_user.is_empty() && caller.only_user != end_user {
            return Ok(None);
        }
        let mut keys = std::iter::once(&request.key).chain(&request.more_keys);
        if keys.all(|key| routing_key(key) == end_user) {
            return Ok(None);
        }

        let is_shared = self
            .context
            .catalog
            .is_shared(&request.procedure, &request.key)?;
        Ok(is_shared.then(|| Caller {
            is_guest: true,
            ..caller.clone()
        }))
    }

    /// Returns a number that changes with what this node's catalog says about a call and these
    /// databases: the library's version and rights, and the schemas. A part that is unreadable
    /// counts as missing.
    pub fn digest_of_definitions(
        &self,
        call: Option<&CallRequest>,
        databases: &[SqlDatabase],
    ) -> u64 {
        let mut hasher = DefaultHasher::new();
        if let Some(request) = call {
            self.hash_library(request, &mut hasher);
        }

        // The digest depends neither on the databases' order, nor on how many share a dbname.
        let dbnames: BTreeSet<_> = databases.iter().map(|database| &database.dbname).collect();
        for dbname in dbnames {
            let catalog = self.context.catalog.current();
            let schema = catalog.and_then(|catalog| databases::schema_of(&catalog, dbname));
            let version = match schema {
                Ok(Some(schema)) => Some(schema.version()),
                Ok(None) | Err(_) => None,
            };
            version.hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Hashes the version of the library that a call would run, and the roles that it is granted.
    fn hash_library(&self, request: &CallRequest, hasher: &mut DefaultHasher) {
        let Ok(procedure) = ProcedureName::parse(&request.procedure) else {
            return;
        };

        let catalog = &self.context.catalog;
        let found = catalog.runnable(&procedure, &request.key, ANY_INDEX, Duration::ZERO);
        let version = found.ok().map(|found| found.runnable.source.version);
        version.hash(hasher);

        let policy = self.context.rights.policy();
        let access = policy.stored();
        let Some(granted) = access.libraries.get(procedure.library) else {
            return;
        };
        for role_name in &granted.roles {
            let rules = access.roles.get(role_name).map(|role| &role.rules);
            (role_name, rules).hash(hasher);
        }
    }

    /// Returns whether SPHiveDB's protocol offers this dbfile, and whether it offers this dbname,
    /// according to this node's catalog.
    ///
    /// # Errors
    /// NOT_READY before the node has the catalog; INTERNAL if the stored data is unreadable.
    pub fn sphivedb_offers(&self, dbfile: u32, dbname: &str) -> Result<(bool, bool), Failure> {
        self.context.catalog.read(|reads| {
            let settings = schemas::sphivedb_settings(reads)?;
            let has_dbfile = offers_dbfile(&settings, dbfile);
            let has_dbname = schemas::current(reads, dbname)?.is_some();
            Ok((has_dbfile, has_dbname))
        })
    }

    /// Begins a change to a dbname's schema on this node's catalog, for a dry run. Blocks.
    ///
    /// # Errors
    /// NOT_READY before the node has the catalog; INTERNAL if the stored data is unreadable.
    pub fn begin_schema_change(
        &self,
        dbname: &str,
        now_ms: u64,
    ) -> Result<databases::SchemaChange, Failure> {
        let catalog = &self.context.catalog;
        catalog.read(|reads| databases::SchemaChange::begin(reads, dbname, now_ms))
    }

    /// Returns how many calls each version of each library has run since this was last called.
    pub fn take_call_counts(&self) -> Vec<CallCount> {
        self.context.versions.take()
    }

    /// Returns the calls that each function has run since this was last called.
    pub fn take_function_counts(&self) -> Vec<FunctionCount> {
        self.context.procedures.take_counts()
    }

    /// Returns the node's settings for procedures.
    pub fn procedure_settings(&self) -> &ProcedureSettings {
        &self.settings.procedures
    }

    /// Returns the calls that are running now.
    pub fn running(&self, map: &ShardMap) -> Vec<RunningCall> {
        self.controls.running(self.settings.node_id, map)
    }

    /// Kills a call. Returns `None` if it has already ended.
    pub fn kill(&self, id: &CallId, map: &ShardMap) -> Option<KilledAttempt> {
        self.controls.kill(id, map)
    }

    /// Returns the procedures that are suspended now.
    pub fn suspended(&self) -> Vec<SuspendedProcedure> {
        self.context
            .governor
            .suspended(self.settings.node_id, Instant::now())
    }

    /// Streams the log lines of calls. The stream begins with the kept lines, in messages that all
    /// have `more_kept` set except the last one. If the request asks to follow the log, new lines
    /// come next, as they are written.
    ///
    /// # Errors
    /// TOO_MANY_REQUESTS if there are too many followers.
    pub fn logs(
        &self,
        request: &FollowLogsRequest,
    ) -> Result<impl Stream<Item = FollowLocalLogsResponse> + Send + 'static, Failure> {
        let (kept, subscription) = self.context.log_book.read(request)?;
        let kept = stream::iter(calls::kept_messages(kept));

        // Without a subscription, this part ends at once. With one, it never does.
        let written = stream::unfold(subscription, |subscription| async move {
            let mut subscription = subscription?;
            let message = subscription.next().await;
            Some((message, Some(subscription)))
        });
        Ok(kept.chain(written))
    }
}

/// Creates the state that all evaluators and readers of a node share.
fn new_call_context(
    settings: &EvaluatorSettings,
    rights: RightsSettings,
    quarantine: Arc<Quarantine>,
) -> CallContext {
    let limits = settings.limits;
    let schema_engine = databases::SqliteSchemas::new(settings.sql, quarantine.clone());
    let catalog = Arc::new(CatalogHandle::new(Arc::new(schema_engine)));
    let procedures = Arc::new(KnownProcedures::default());
    let governor = Arc::new(Governor::new(settings.procedures, procedures.clone()));
    let rights = Arc::new(Rights::new(rights, catalog.clone()));

    let rights_for_log = rights.clone();
    let log_book = LogBook::new(
        settings.node_id,
        settings.procedures,
        Box::new(move || rights_for_log.key_ring_version()),
    );

    let shadows = Shadows::new(ShadowContext {
        node_id: settings.node_id,
        limits,
        lua_extensions: settings.lua_extensions,
        sql_limits: settings.sql,
        catalog: catalog.clone(),
        rights: rights.clone(),
        quarantine: quarantine.clone(),
    });

    CallContext {
        limits,
        lua_extensions: settings.lua_extensions,
        catalog,
        procedures,
        versions: Arc::default(),
        governor,
        log_book,
        canaries: Arc::default(),
        shadows,
        rights,
        shares: Arc::new(Shares::new(limits.fair_shares, limits.mailbox_commands)),
        stored: Arc::default(),
        quarantine,
    }
}
