//! Where features attach to the core, which only knows keys and procedures.
//!
//! A request that the core does not know is offered to each feature in turn.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_catalog::Found;
use cirrus_diagnosis::Monitor;
use cirrus_kv::{Savepoint, Transaction, View};
use cirrus_lua::{SqlOutcome, SqlRequest};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Command, Lock, Query, Reply, RestoreUser, SweepOutcome, SweepPages, query, query_result, reply,
};
use cirrus_proto::v1::{CallRequest, DatabaseEffect};
use cirrus_quarantine::Leak;
use cirrus_replication::{Attempt, Outcome, Shard};
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::calls::Callee;
use crate::evaluator::ShardEvaluator;
use crate::reads::{CommandRead, ReadRun};

/// All that is attached to a node's evaluators. With the default, they serve keys and procedures.
#[derive(Default)]
pub struct Attachments {
    /// Further kinds of commands and queries.
    pub features: Vec<Arc<dyn Feature>>,
    /// The same, for features that keep nothing in memory.
    pub stateless_features: StatelessFeatures,
    /// What learns of each call.
    pub call_observer: Option<Arc<dyn CallObserver>>,
}

/// The work of a feature that has taken a request.
pub type Answer<'a, T> = BoxFuture<'a, Result<T, Failure>>;

/// The part of a feature that a whole node shares. Its methods return `None` for the requests of
/// others.
pub trait Feature: Send + Sync {
    /// Creates the feature's part in a shard's executor.
    fn for_shard(&self, shard_id: u32) -> Box<dyn ShardFeature>;

    /// Creates databases for a runtime of read-only calls, if this feature has databases.
    fn databases_for_reads(&self) -> Option<Box<dyn DatabaseEngine>> {
        None
    }

    /// Answers a query that was authorized, and has passed its read barrier.
    fn answer<'a>(
        &'a self,
        shard: &'a Shard,
        query: &'a Query,
        deadline: Instant,
    ) -> Option<Answer<'a, query_result::Kind>>;

    /// Runs a command with [`Dispatch::Service`](cirrus_kv::Dispatch::Service) on its shard's
    /// leader, beside the executor. The feature checks the caller's rights.
    fn serve<'a>(
        &'a self,
        shard: &'a Arc<Shard>,
        command: &'a Arc<Command>,
        deadline: Instant,
    ) -> Option<Answer<'a, reply::Kind>>;

    /// Tries a command with [`Dispatch::ReadFirst`](cirrus_kv::Dispatch::ReadFirst) as a read. The
    /// read's view refuses scans. A run that misses keys in memory is repeated after they are
    /// prefetched together, so it should go on to ask for all that it needs.
    fn try_as_read(&self, _read: &CommandRead<'_>) -> Option<ReadRun> {
        None
    }

    /// Counts a client's command for `cirrus top`. Returns false to have it counted as one write to
    /// the keys in its description.
    fn count_for_top(&self, monitor: &Monitor, command: &Command) -> bool;
}

/// The part of a feature that one shard's executor owns. It sees every command of the shard. The
/// methods up to [`Self::observe_writes`] are in the order in which a command passes them.
pub trait ShardFeature: Send {
    /// Whether a command with [`Cost::Procedure`](cirrus_kv::Cost::Procedure) is the feature's own,
    /// and may begin on a shared thread.
    fn is_quick(&self, _command: &Command) -> bool {
        false
    }

    /// Returns the first keys that a command names, if only this feature can find them.
    fn named_keys(&self, _command: &Command, _count_max: usize) -> Option<Vec<Bytes>> {
        None
    }

    /// Prepares for a run of a command, and drops what is left of the last one. An error fails the
    /// command.
    fn begin_run(
        &mut self,
        command: &Command,
        transaction: &Transaction<'_>,
        attempt: Attempt,
    ) -> Result<(), Failure>;

    /// Evaluates a command, or returns `None` if it is not the feature's own. The caller's rights
    /// and the request id have been checked. The feature runs users' code through the quarantine.
    fn evaluate(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Option<Result<reply::Kind, Failure>>;

    /// Whether a command of the feature leaves its request id unused with this reply.
    fn leaves_id_unused(
        &self,
        command: &Command,
        reply: &Reply,
        transaction: &Transaction<'_>,
    ) -> bool;

    /// Defers or refuses a command because of what it has written since `start`.
    fn check_writes(
        &mut self,
        command: &Command,
        transaction: &mut Transaction<'_>,
        start: Savepoint,
    ) -> Result<(), Failure>;

    /// Learns of the writes since `start`, which are about to be proposed.
    fn observe_writes(&mut self, _transaction: &Transaction<'_>, _start: Savepoint) {}

    /// Defers another shard's transaction while the feature works on data that it wants to lock.
    fn check_lock(&mut self, lock: &Lock, transaction: &mut Transaction<'_>)
    -> Result<(), Failure>;

    /// Drops the caches that may hold the data of erased users.
    fn forget_erased(&mut self);

    /// Returns the shard's databases, if this feature has databases.
    fn databases(&mut self) -> AttachedDatabases<'_> {
        None
    }
}

/// A feature that keeps nothing in a shard's executor, and whose commands may call procedures.
/// Unlike a [`ShardFeature`], it costs the core's commands nothing. Its methods return `None` for
/// the requests of others.
pub trait StatelessFeature: Sync {
    /// Evaluates a command of any shard, including the catalog. The caller's rights and the request
    /// id have been checked.
    fn evaluate(
        &self,
        evaluator: &mut ShardEvaluator,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Option<Outcome>;

    /// Answers a query with [`Source::State`](cirrus_kv::Source::State).
    fn answer(
        &self,
        _query: &query::Kind,
        _view: &dyn View,
    ) -> Option<Result<query_result::Kind, Failure>> {
        None
    }

    /// Amends what a restore has written since `start`, if it has replaced a user's timers.
    fn finish_restore(
        &self,
        _evaluator: &ShardEvaluator,
        _transaction: &mut Transaction<'_>,
        _start: Savepoint,
    ) -> Result<(), Failure> {
        Ok(())
    }
}

pub(crate) type StatelessFeatures = &'static [&'static dyn StatelessFeature];

/// What the core's own commands need of users' databases.
pub trait DatabaseEngine: Leak + Send {
    /// Forgets what the last call has used. It precedes a call's first request.
    fn begin_call(&mut self);

    /// Runs one of a call's requests, with the schemas of the catalog in which the call's library
    /// was `found`. See [`cirrus_lua::SqlDatabases::run`].
    fn run_for_call(
        &mut self,
        found: &Found,
        transaction: &mut Transaction<'_>,
        request: SqlRequest<'_>,
    ) -> SqlOutcome;

    /// Describes the changes to databases since `start`, for a dry run.
    fn effects(&self, transaction: &Transaction<'_>, start: Savepoint) -> Vec<DatabaseEffect>;

    /// Stores a command's SCHEMA_UPGRADE_FAILED with the database whose upgrade has failed.
    fn record_upgrade_failure(
        &mut self,
        transaction: &mut Transaction<'_>,
        failure: &Failure,
    ) -> Result<(), Failure>;

    /// Stages or publishes the databases in one step of a user's restore.
    fn restore(
        &mut self,
        command: &RestoreUser,
        transaction: &mut Transaction<'_>,
    ) -> Result<(), Failure>;

    /// Deletes some pages that no database uses, or merges a part of a delta.
    fn sweep(
        &self,
        request: SweepPages,
        transaction: &mut Transaction<'_>,
    ) -> Result<SweepOutcome, Failure>;
}

/// `None` if no feature has databases.
pub type AttachedDatabases<'a> = Option<&'a mut (dyn DatabaseEngine + 'static)>;

/// Learns of the calls on a node, apart from dry runs and the runs that do not count.
pub trait CallObserver: Send + Sync {
    /// Sees a call that has just ended, and whose effects are not applied yet. Must not block.
    fn observe(
        &self,
        shard_id: u32,
        request: &CallRequest,
        callee: &Callee<'_>,
        transaction: &Transaction<'_>,
    );
}

pub(crate) fn databases_of(features: &mut [Box<dyn ShardFeature>]) -> AttachedDatabases<'_> {
    features.iter_mut().find_map(|feature| feature.databases())
}

pub(crate) fn not_attached() -> Failure {
    Failure::internal(
        "this node does not support this request; check that all nodes run the same Cirrus \
         version, and otherwise report this as a bug",
    )
}
