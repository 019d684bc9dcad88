//! Refuses clients' requests that would not be answered in time, before they cost much.
//!
//! A request counts from here until its answer, so it does not matter where its queue stands: in
//! the runtime, on the way to the leader, in the shard's mailbox, or before a pool of threads. A
//! node that forwards requests sees the same delay as the leader, and so refuses them by itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use cirrus_kv::{describe, describe_query};
use cirrus_limiter::{Admitted, Backlog, Departure, Overload, Tenant};
use cirrus_proto::internal::v1::{Command, Query, command, query};
use cirrus_proto::{Failure, Principal, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The kinds of request that wait for each other in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Command,
    Get,
    ReadOnlyCall,
    SqlQuery,
}

impl Work {
    /// Returns `None` for a command that is never refused here: the cluster's own, an operator's, a
    /// later step of work that has begun, and one of Redis or memcached, whose connections wait.
    #[inline]
    fn of_command(command: &Command) -> Option<Work> {
        use command::Kind::{Batch, Call, Delete, Increment, Put, SqlExecute, Transact};

        let is_from_client = matches!(command.principal(), Principal::Client(_));
        let is_new_work = matches!(
            command.kind,
            Some(
                Put(_)
                    | Delete(_)
                    | Increment(_)
                    | Batch(_)
                    | Transact(_)
                    | Call(_)
                    | SqlExecute(_)
            )
        );
        (is_from_client && is_new_work).then_some(Work::Command)
    }

    /// The same for a query. The pages of a scan are steps of work that has begun.
    #[inline]
    fn of_query(query: &Query) -> Option<Work> {
        if matches!(query.principal(), Principal::Cluster) {
            return None;
        }
        match query.kind {
            Some(query::Kind::Get(_)) => Some(Work::Get),
            Some(query::Kind::Call(_)) => Some(Work::ReadOnlyCall),
            Some(query::Kind::SqlQuery(_)) => Some(Work::SqlQuery),
            _ => None,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Work::Command => "command",
            Work::Get => "get",
            Work::ReadOnlyCall => "read_only_call",
            Work::SqlQuery => "sql_query",
        }
    }
}

/// Names a backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Queue {
    shard_id: u32,
    work: Work,
}

/// The requests that this node has under way to each shard, wherever its leader is.
#[derive(Default)]
pub(super) struct LoadShedder {
    /// Each has a lock of its own, so that shards do not wait for each other.
    backlogs: ArcSwap<BTreeMap<Queue, Arc<Mutex<Backlog>>>>,
}

/// A request that counts in its backlog until this is dropped.
pub(super) struct UnderWay {
    backlog: Arc<Mutex<Backlog>>,
    admitted: Admitted,
    departure: Departure,
}

/// A request that should be refused.
pub(super) struct Refusal {
    queue: Queue,
    overload: Overload,
}

impl LoadShedder {
    /// Admits a command or refuses it. Returns `None` for one that is exempt.
    pub(super) fn admit_command(
        &self,
        shard_id: u32,
        command: &Command,
        deadline: Instant,
    ) -> Result<Option<UnderWay>, Refusal> {
        let Some(work) = Work::of_command(command) else {
            return Ok(None);
        };
        let tenant = || {
            let user = describe(command).scope().user();
            Tenant::of_principal_for_user(command.principal(), user)
        };
        self.admit(Queue { shard_id, work }, tenant, deadline)
            .map(Some)
    }

    /// The same for a query.
    pub(super) fn admit_query(
        &self,
        shard_id: u32,
        query: &Query,
        deadline: Instant,
    ) -> Result<Option<UnderWay>, Refusal> {
        let Some(work) = Work::of_query(query) else {
            return Ok(None);
        };
        let tenant = || {
            let user = describe_query(query).scope.user();
            Tenant::of_principal_for_user(query.principal(), user)
        };
        self.admit(Queue { shard_id, work }, tenant, deadline)
            .map(Some)
    }

    #[inline]
    fn admit(
        &self,
        queue: Queue,
        tenant: impl FnOnce() -> Tenant,
        deadline: Instant,
    ) -> Result<UnderWay, Refusal> {
        let now = Instant::now();
        let known = self.backlogs.load().get(&queue).cloned();
        let backlog = known.unwrap_or_else(|| self.add_backlog(queue, now));

        let admission = backlog.lock().admit(tenant, deadline, now);
        match admission {
            Ok(admitted) => Ok(UnderWay {
                backlog,
                admitted,
                departure: Departure::Unserved,
            }),
            Err(overload) => Err(Refusal { queue, overload }),
        }
    }

    /// Returns a queue's backlog, which is new unless another thread was quicker. Drops the idle
    /// ones, which bounds the map, whichever shards requests name. If a request is just about to
    /// enter one of those, that one request is not counted for later ones.
    #[cold]
    fn add_backlog(&self, queue: Queue, now: Instant) -> Arc<Mutex<Backlog>> {
        let created: Arc<Mutex<Backlog>> = Arc::default();
        let before = self.backlogs.rcu(|before| {
            let mut backlogs = BTreeMap::clone(before);
            backlogs.retain(|other, backlog| *other == queue || !backlog.lock().is_idle(now));
            backlogs.entry(queue).or_insert_with(|| created.clone());
            backlogs
        });
        before.get(&queue).cloned().unwrap_or(created)
    }
}

impl UnderWay {
    /// Notes how an attempt has ended. A failure that the request itself has caused, such as a
    /// procedure's error, is an answer like any other.
    #[inline]
    pub(super) fn note_outcome<T>(&mut self, outcome: &Result<T, Failure>) {
        let is_served = match outcome {
            Ok(_) => true,
            Err(failure) => failure.is_permanent(),
        };
        if is_served {
            self.departure = Departure::Served;
        }
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        let now = Instant::now();
        self.backlog
            .lock()
            .leave(self.admitted, self.departure, now);
    }
}

impl Refusal {
    /// Counts the refusal, and returns the error for the client.
    #[cold]
    pub(super) fn into_failure(self) -> Failure {
        let Queue { shard_id, work } = self.queue;
        metrics::counter!("cirrus_requests_shed_total", "kind" => work.label()).increment(1);

        let text = format!(
            "shard {shard_id} is overloaded: the request would take about {} ms, which is too \
             close to its deadline; retry with backoff",
            self.overload.expected.as_millis()
        );
        Failure::new(Reason::MailboxFull, text).retry_after(self.overload.retry_delay())
    }
}
