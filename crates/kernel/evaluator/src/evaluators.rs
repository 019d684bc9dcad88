//! The evaluators of a node's shards, and their shared state.

use std::hash::{DefaultHasher, Hash as _};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use cirrus_catalog::{ANY_INDEX, CATALOG_SHARD, CatalogHandle};
use cirrus_diagnosis::{KilledAttempt, Monitor};
use cirrus_kv::Transaction;
use cirrus_kv::sessions::{self, Admission};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Caller, Command, EndCanary, FollowLocalLogsResponse, reply};
use cirrus_proto::name::ProcedureName;
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    CallCount, CallRequest, FollowLogsRequest, FunctionCount, ListCallErrorsResponse, RunningCall,
    SuspendedProcedure,
};
use cirrus_proto::{Failure, ShardMap};
use cirrus_quarantine::Quarantine;
use cirrus_replication::{Evaluator, Replication, Shard};
use futures::stream::{self, Stream, StreamExt as _};
use tokio::time::Instant;

use crate::calls::{self, CallControls, CallId, RuntimeId};
use crate::context::NodeContext;
use crate::erasures::Erasures;
use crate::evaluator::ShardEvaluator;
use crate::features::{Attachments, not_attached};
use crate::pool::ReadPool;
use crate::procedure_settings::ProcedureSettings;
use crate::quotas::{Shares, StoredBytes};
use crate::reads::{Reader, ScanPageCounters};
use crate::rights::Rights;
use crate::{governor, hot_names};

/// All evaluators of a node. Its methods that read replicas are in `reads`.
pub struct Evaluators {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) attachments: Arc<Attachments>,
    pub(crate) controls: CallControls,
    /// Scans that are not brief, and other reads that may need much processor time.
    pub(crate) pool: ReadPool<()>,
    /// Runs read-only calls.
    pub(crate) readers: ReadPool<Reader>,
    /// Number of readers created so far.
    pub(crate) reader_count: AtomicU32,
    pub(crate) scan_pages: ScanPageCounters,
}

impl Evaluators {
    /// Creates the evaluators. The attachments must have been made with the same context.
    pub fn new(context: NodeContext, attachments: Attachments) -> Evaluators {
        Evaluators {
            context: Arc::new(context),
            attachments: Arc::new(attachments),
            controls: CallControls::default(),
            pool: ReadPool::new("read"),
            readers: ReadPool::new("call"),
            reader_count: AtomicU32::new(0),
            scan_pages: ScanPageCounters::new(),
        }
    }

    /// Creates the evaluator for a shard's executor.
    pub fn for_shard(&self, shard_id: u32) -> Box<dyn Evaluator> {
        let evaluator = ShardEvaluator::new(shard_id, &self.context, &self.attachments);
        self.controls
            .register(RuntimeId::Shard(shard_id), evaluator.calls.control());
        Box::new(evaluator)
    }

    /// Connects the evaluators to this node's replica of the catalog. Called once the node belongs
    /// to a cluster.
    pub fn follow_catalog(&self, replication: &Arc<Replication>, shard_count: u32) {
        self.context.catalog.set(replication, shard_count);
    }

    /// Periodically drops idle entries of the governor and the shares, and what is cached of erased
    /// users, until the node stops.
    pub async fn evict_periodically(self: Arc<Self>) {
        tokio::join!(
            governor::evict_periodically(&self.context.governor),
            self.context.shares.evict_periodically(),
            self.forget_erased_users()
        );
    }

    /// After each erasure, drops the readers' caches, which may hold unencrypted data.
    /// Never returns.
    async fn forget_erased_users(&self) {
        let mut erasures = self.erasures();
        loop {
            erasures.changed().await;
            self.readers.discard_all();
        }
    }

    /// Returns a watcher with which a cache learns that users were erased.
    pub fn erasures(&self) -> Erasures {
        self.context.erasures()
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
            hot_names::count_command(self.monitor(), &self.attachments, command);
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
        let mut transaction = Transaction::new(&view, head, &self.context.settings.limits);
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

    /// On the leader: lets a feature run a command beside the executor.
    ///
    /// # Errors
    /// The command's own; INTERNAL if no feature serves it.
    pub async fn serve(
        &self,
        shard: &Arc<Shard>,
        command: &Arc<Command>,
        deadline: Instant,
    ) -> Result<reply::Kind, Failure> {
        for feature in &self.attachments.features {
            if let Some(answer) = feature.serve(shard, command, deadline) {
                return answer.await;
            }
        }
        Err(not_attached())
    }

    /// Whether the procedure is declared read-only, according to this node's catalog.
    ///
    /// # Errors
    /// NOT_READY or INTERNAL if the catalog cannot be read.
    pub fn is_read_only(&self, request: &CallRequest) -> Result<bool, Failure> {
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

    /// Returns the caller as a guest, if it is an end user who calls a shared function with another
    /// user's key. This goes by this node's catalog, so the node that runs the call checks again.
    /// Only guests pay themselves: a service that calls for many users keeps charging those users.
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

    /// Hashes the version of the library that a call would run, and the roles that it is granted.
    /// What is unreadable counts as missing.
    pub fn hash_library(&self, request: &CallRequest, hasher: &mut DefaultHasher) {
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
        &self.context.settings.procedures
    }

    /// Returns the calls that are running now.
    pub fn running(&self, map: &ShardMap) -> Vec<RunningCall> {
        self.controls.running(self.context.settings.node_id, map)
    }

    /// Kills a call. Returns `None` if it has already ended.
    pub fn kill(&self, id: &CallId, map: &ShardMap) -> Option<KilledAttempt> {
        self.controls.kill(id, map)
    }

    /// Returns the procedures that are suspended now.
    pub fn suspended(&self) -> Vec<SuspendedProcedure> {
        self.context
            .governor
            .suspended(self.context.settings.node_id, Instant::now())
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
