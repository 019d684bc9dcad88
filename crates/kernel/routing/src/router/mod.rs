//! Routes each request to its shard's leader, on this node or another one.
//!
//! | file | does |
//! | --- | --- |
//! | this one | runs commands and queries, here or by forwarding them |
//! | `leaders` | finds a shard's leader, and waits for one during an election |
//! | `kills` | finds out whether a killed request may have gone to another leader |
//! | `load_shedding` | refuses the requests that would not be answered in time |
//! | `lock_free` | answers reads that need several shards without locks, if it can |
//! | `fetch_budget` | bounds the memory of those reads |
//! | `shard_map` | finds the shard of a key or a command, and follows splits |
//! | `catalog` | asks and changes the catalog, and makes all shards require a change |
//!
//! All rare or slow branches return boxed futures. Every request's future is as large as its
//! largest branch, and an `async fn` is compiled again in each crate that awaits it.

mod catalog;
mod fetch_budget;
mod kills;
mod leaders;
mod load_shedding;
mod lock_free;
mod shard_map;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use cirrus_evaluator::{Claim, Evaluators, ReadOutcome, ReadRun, Running};
use cirrus_kv::{Dispatch, describe, sessions, slots_of_command, slots_of_query};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::{
    Caller, Command, ExecuteRequest, ExecuteResponse, Query, QueryResult, ReadCall, RemoteRead,
    Reply, command, execute_request, query, query_result, reply,
};
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{
    CALLER_METADATA, CATALOG_SHARD, FORWARDED_METADATA, Failure, Principal, Reason, ShardMap,
    unexpected_reply,
};
use cirrus_replication::{
    DiskHealth, Executed, Node, PipelineId, Recipient, Replication, Shard, Submitted,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;

use self::leaders::LeaderHints;
use self::load_shedding::{LoadShedder, Refusal, UnderWay};
use self::lock_free::LockFreeReads;
use crate::peers::PeerClient;
use crate::view::ClusterView;

/// How long to wait for the answer to a forwarded request after the node that received it has lost
/// the leadership. A working node answers within this time. Without this limit, a hung node would
/// hold up the request until its deadline.
const DEPOSED_GRACE: Duration = Duration::from_millis(500);
/// How much longer a client's command without a request id waits for a deposed leader that still
/// works. Only that node knows the outcome, and the client cannot safely send the command again.
const DEPOSED_EXTENSION: Duration = Duration::from_secs(3);
/// How often a forwarded request checks whether the node that received it still leads.
const DEPOSED_POLL: Duration = Duration::from_millis(100);

/// The value of `may_forward` for a request that any node may serve.
pub const MAY_FORWARD: bool = true;

/// A result, and the address of the node that returned it if that was another node.
#[derive(Clone, Debug, PartialEq)]
pub struct Routed<T> {
    /// The result.
    pub value: T,
    /// The address of the shard's leader, if the request was forwarded there. Clients can send
    /// their next request directly to this address.
    pub leader_address: Option<String>,
}

impl<T> Routed<T> {
    /// Wraps an answer that any node can give, for example one that comes from the catalog or
    /// covers all shards.
    pub fn anywhere(value: T) -> Routed<T> {
        Routed {
            value,
            leader_address: None,
        }
    }

    /// Converts the result, and keeps the address.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Routed<U> {
        Routed {
            value: convert(self.value),
            leader_address: self.leader_address,
        }
    }

    /// Takes the message out of a shard's reply, and keeps the address.
    ///
    /// # Errors
    /// INTERNAL if the message has another type.
    #[inline]
    pub fn typed<M: TryFrom<Option<T>, Error = Failure>>(self) -> Result<Routed<M>, Failure> {
        Ok(Routed {
            value: M::try_from(Some(self.value))?,
            leader_address: self.leader_address,
        })
    }
}

/// The node that serves a request to a shard.
pub enum Route {
    /// This node's replica serves it.
    Here(Arc<Shard>),
    /// The shard's leader serves it.
    Leader(Recipient),
}

/// A command in its shard's mailbox.
pub struct Queued {
    submitted: Submitted,
    running: Running,
}

impl Queued {
    /// Waits for the reply.
    ///
    /// # Errors
    /// Like [`Submitted::outcome`].
    pub async fn outcome(self) -> Result<Executed, Failure> {
        self.submitted.outcome_holding(self.running).await
    }
}

/// Takes requests to the shards that have their keys, and to those shards' leaders.
pub struct Router {
    cluster: Arc<ClusterView>,
    replication: Arc<Replication>,
    evaluators: Arc<Evaluators>,
    peers: Arc<PeerClient>,
    /// Made when it is first needed after the node has joined a cluster.
    map: OnceLock<ArcSwap<ShardMap>>,
    /// Held while splits are added to the map.
    growing_map: Mutex<()>,
    hints: LeaderHints,
    shedder: LoadShedder,
    lock_free: LockFreeReads,
    /// Whether to refuse requests to shards without a leader.
    is_stopping: AtomicBool,
}

impl Router {
    /// Creates a router for the shards of `cluster`.
    pub fn new(
        cluster: &Arc<ClusterView>,
        replication: &Arc<Replication>,
        evaluators: &Arc<Evaluators>,
        peers: &Arc<PeerClient>,
    ) -> Arc<Self> {
        Arc::new(Router {
            cluster: cluster.clone(),
            replication: replication.clone(),
            evaluators: evaluators.clone(),
            peers: peers.clone(),
            map: OnceLock::new(),
            growing_map: Mutex::default(),
            hints: LeaderHints::default(),
            shedder: LoadShedder::default(),
            lock_free: LockFreeReads::new(),
            is_stopping: AtomicBool::new(false),
        })
    }

    /// Checks that a command may run, and queues it on this node immediately, so that a pipeline's
    /// commands keep their order. Does not wait for its caller's share.
    ///
    /// # Errors
    /// NOT_LEADER or NO_LEADER unless this node leads the shard; PROCEDURE_SUSPENDED,
    /// LIBRARY_BUDGET_EXCEEDED, and those of [`Shard::submit`].
    pub fn submit(
        &self,
        shard_id: u32,
        command: Arc<Command>,
        deadline: Instant,
        pipeline: PipelineId,
    ) -> Result<Queued, Failure> {
        let shard = match self.replication.shard(shard_id) {
            Some(shard) if shard.leads() => shard,
            _ => return Err(self.elsewhere(shard_id)),
        };

        self.cluster.check_not_restoring(Some(&command))?;
        self.evaluators.admit(&shard, &command)?;

        let shares = self.evaluators.shares();
        let claim = Claim::of_command(&command);
        let running = shares.enter_now(claim, &self.evaluators.rights().policy())?;

        let submitted = shard.submit(command, deadline, Some(pipeline))?;
        Ok(Queued { submitted, running })
    }

    /// Runs a command on its shard's leader. If `may_forward` is set, the leader may be another
    /// node, and during an election the command waits for the new leader until the deadline.
    /// Returns the reply, and the log index at which the command was applied.
    ///
    /// # Errors
    /// The command's own errors; NOT_LEADER, NO_LEADER, MAILBOX_FULL, PROCEDURE_SUSPENDED,
    /// LIBRARY_BUSY, LIBRARY_BUDGET_EXCEEDED, DEADLINE_EXCEEDED if nothing happened;
    /// OUTCOME_UNKNOWN if the command may have had an effect.
    pub fn command(
        &self,
        shard_id: u32,
        command: Command,
        deadline: Instant,
        may_forward: bool,
    ) -> BoxFuture<'_, Result<Routed<Executed>, Failure>> {
        Box::pin(self.command_inline(shard_id, Arc::new(command), deadline, may_forward))
    }

    /// Like [`Self::command`], with the same errors, but saves an allocation. Use it only on the
    /// path of clients' requests.
    pub async fn command_inline(
        &self,
        mut shard_id: u32,
        command: Arc<Command>,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<Routed<Executed>, Failure> {
        let mut under_way = self.admit_unless_overloaded(shard_id, &command, deadline)?;

        loop {
            let route = self
                .route(shard_id, deadline, may_forward, Shard::leads)
                .await?;
            let attempt = match route {
                Route::Here(shard) => {
                    self.admit_and_execute(&shard, command.clone(), deadline)
                        .await
                }
                Route::Leader(leader) => {
                    self.forward_command(leader, shard_id, &command, deadline)
                        .await
                }
            };
            if let Some(under_way) = &mut under_way {
                under_way.note_outcome(&attempt);
            }

            // `follow_split` and `pause_before_retry` fail if a retry is unsafe or pointless.
            match attempt {
                Ok(executed) => return Ok(executed),
                Err(failure) if failure.shard_count_after_split().is_some() && may_forward => {
                    let first_slots = slots_of_command(&command).next();
                    shard_id = self
                        .follow_split(shard_id, first_slots, failure, deadline)
                        .await?;
                }
                Err(failure) => {
                    self.pause_before_retry(shard_id, failure, deadline, may_forward)
                        .await?;
                }
            }
        }
    }

    /// Refuses a client's command if the shard would not answer it in time.
    fn admit_unless_overloaded(
        &self,
        shard_id: u32,
        command: &Command,
        deadline: Instant,
    ) -> Result<Option<UnderWay>, Failure> {
        let refusal = match self.shedder.admit_command(shard_id, command, deadline) {
            Ok(under_way) => return Ok(under_way),
            Err(refusal) => refusal,
        };

        // A repeated request has taken effect, and only needs its stored reply.
        let replica = self.replication.shard(shard_id);
        if replica.is_some_and(|shard| shard.has_reply_in_memory(command)) {
            return Ok(None);
        }
        Err(refusal.into_failure())
    }

    /// On the leader: checks that the command may run, waits for its caller's share, and passes it
    /// to the shard.
    async fn admit_and_execute(
        &self,
        shard: &Arc<Shard>,
        command: Arc<Command>,
        deadline: Instant,
    ) -> Result<Routed<Executed>, Failure> {
        self.cluster.check_not_restoring(Some(&command))?;
        self.evaluators.admit(shard, &command)?;
        self.evaluators.entry_applied(&command, deadline).await?;

        let shares = self.evaluators.shares();
        let policy = self.evaluators.rights().policy();
        let dispatch = describe(&command).properties().dispatch;
        let running = match dispatch {
            Dispatch::Executor | Dispatch::ReadFirst => {
                let claim = Claim::of_command(&command);
                Some(shares.enter(claim, &policy, deadline).await?)
            }
            Dispatch::Continuation => None,
            Dispatch::Service => {
                let reply = self.evaluators.serve(shard, &command, deadline).await?;
                return Ok(without_log_entry(reply));
            }
        };

        let mut seed = None;
        let mut needs_of_read = None;
        if dispatch == Dispatch::ReadFirst {
            let drawn = Seed::draw();
            seed = Some(drawn);
            let limits = self.cluster.limits();
            let read = self
                .evaluators
                .try_as_read(shard, &command, drawn, limits, deadline);
            match read.await? {
                ReadRun::Done(reply) => return Ok(without_log_entry(reply)),
                ReadRun::Incomplete(needs) => needs_of_read = Some(Box::new(needs)),
                ReadRun::Blocked(_) | ReadRun::NeedsExecutor => {}
            }
        }

        // A read across shards only needs the executor if its data keeps changing.
        if let Some(needs) = needs_of_read.or_else(|| self.needs_of_read(shard, &command)) {
            let read = self.read_without_locks(shard, &command, seed, *needs, deadline);
            if let Some(reply) = read.await? {
                return Ok(without_log_entry(reply));
            }
        }

        shard
            .execute_holding(command, seed, deadline, running)
            .await
            .map(Routed::anywhere)
    }

    /// Runs a command on another node, which is believed to lead the shard.
    fn forward_command<'a>(
        &'a self,
        leader: Recipient,
        shard_id: u32,
        command: &'a Command,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Routed<Executed>, Failure>> {
        Box::pin(async move {
            let request = ExecuteRequest {
                shard_id,
                kind: Some(execute_request::Kind::Command(command.clone())),
            };
            let response = self
                .forward(&leader, request, Some(command), deadline)
                .await?;

            let executed = Executed {
                reply: response.kind.try_into()?,
                applied_index: response.applied_index,
            };
            Ok(Routed {
                value: executed,
                leader_address: Some(leader.address.to_string()),
            })
        })
    }

    /// Runs a query on a replica that may serve reads with the requested consistency: on this node
    /// or, if `may_forward` is set, on another one.
    ///
    /// # Errors
    /// The query's own errors; NOT_LEADER, NO_LEADER, MAILBOX_FULL, DEADLINE_EXCEEDED.
    pub fn query<'a>(
        &'a self,
        shard_id: u32,
        query: &'a Query,
        deadline: Instant,
        may_forward: bool,
    ) -> BoxFuture<'a, Result<Routed<QueryResult>, Failure>> {
        Box::pin(self.query_inline(shard_id, query, deadline, may_forward))
    }

    /// Runs a linearizable query of the cluster itself, wherever the shard's leader is.
    pub async fn ask_shard(
        &self,
        shard_id: u32,
        kind: query::Kind,
        deadline: Instant,
    ) -> Result<Option<query_result::Kind>, Failure> {
        let query = Query::own(kind, ReadConsistency::Linearizable);
        let routed = self.query(shard_id, &query, deadline, MAY_FORWARD).await?;
        Ok(routed.value.kind)
    }

    /// Like [`Self::query`], with the same errors, but saves an allocation. Use it only on the path
    /// of clients' requests.
    pub async fn query_inline(
        &self,
        mut shard_id: u32,
        query: &Query,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<Routed<QueryResult>, Failure> {
        self.cluster.check_not_restoring(None)?;
        let mut under_way = self
            .shedder
            .admit_query(shard_id, query, deadline)
            .map_err(Refusal::into_failure)?;

        let consistency = query.consistency();
        let is_here = |shard: &Shard| may_read(shard, consistency);
        let (seed, missed) = loop {
            let route = self.route(shard_id, deadline, may_forward, is_here).await?;
            let attempt = match route {
                Route::Here(shard) => match self.evaluators.answer(&shard, query, deadline).await {
                    Ok(ReadOutcome::Done(value)) => Ok(Routed::anywhere(value)),
                    Ok(ReadOutcome::Deferred { seed, missed }) => break (seed, missed),
                    Err(failure) => Err(shard.retryable_if_damaged(failure)),
                },
                Route::Leader(leader) => {
                    self.forward_query(leader, shard_id, query, deadline).await
                }
            };
            if let Some(under_way) = &mut under_way {
                under_way.note_outcome(&attempt);
            }

            // `follow_split` and `pause_before_retry` fail if a retry is pointless.
            match attempt {
                Ok(result) => return Ok(result),
                Err(failure) if failure.shard_count_after_split().is_some() && may_forward => {
                    let slots = slots_of_query(query);
                    shard_id = self
                        .follow_split(shard_id, slots, failure, deadline)
                        .await?;
                }
                Err(failure) => {
                    self.pause_before_retry(shard_id, failure, deadline, may_forward)
                        .await?;
                }
            }
        };

        // The replica has deferred the query, since it cannot answer it alone.
        let command = Self::read_call_of(query, seed, missed)?;
        let outcome = self
            .read_on_leader(shard_id, command, deadline, may_forward)
            .await;
        if let Some(under_way) = &mut under_way {
            under_way.note_outcome(&outcome);
        }
        outcome
    }

    /// Runs a read-only call as a command on the leader of its home shard. That is necessary if the
    /// call has met a lock, or needs data from other shards.
    fn read_on_leader(
        &self,
        shard_id: u32,
        command: Command,
        deadline: Instant,
        may_forward: bool,
    ) -> BoxFuture<'_, Result<Routed<QueryResult>, Failure>> {
        Box::pin(async move {
            let routed = self
                .command(shard_id, command, deadline, may_forward)
                .await
                .map_err(read_failure)?;

            let kind = match routed.value.reply.kind {
                Some(reply::Kind::Call(response)) => query_result::Kind::Call(response),
                Some(reply::Kind::CallWithReads(answer)) => {
                    query_result::Kind::CallWithReads(answer)
                }
                other => return Err(unexpected_reply(other)),
            };
            Ok(Routed {
                value: QueryResult { kind: Some(kind) },
                leader_address: routed.leader_address,
            })
        })
    }

    /// Turns a deferred query into the command that runs it again.
    fn read_call_of(
        query: &Query,
        seed: Seed,
        missed: Vec<RemoteRead>,
    ) -> Result<Command, Failure> {
        let Some(query::Kind::Call(request)) = &query.kind else {
            return Err(Failure::bug(
                "a read that is not a procedure call was deferred",
            ));
        };

        let read_call = ReadCall {
            request: Some(request.clone()),
            reports_reads: query.reports_reads,
            seed: seed.to_bytes().to_vec().into(),
            missed,
        };
        let kind = command::Kind::ReadCall(Box::new(read_call));
        Ok(Command::new(query.principal(), kind))
    }

    /// Runs a query on another node, which is believed to lead the shard.
    fn forward_query<'a>(
        &'a self,
        leader: Recipient,
        shard_id: u32,
        query: &'a Query,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Routed<QueryResult>, Failure>> {
        Box::pin(async move {
            let request = ExecuteRequest {
                shard_id,
                kind: Some(execute_request::Kind::Query(query.clone())),
            };
            let response = self
                .forward(&leader, request, None, deadline)
                .await
                .map_err(read_failure)?;

            Ok(Routed {
                value: response.kind.try_into()?,
                leader_address: Some(leader.address.to_string()),
            })
        })
    }

    /// Wraps a caller's public request for another node of this cluster, marked so that it is not
    /// forwarded again.
    pub fn forwarded<T>(&self, caller: &Caller, message: T) -> tonic::Request<T> {
        let mut request = crate::peers::request(message);
        let encoded_caller = prost::Message::encode_to_vec(caller);

        let metadata = request.metadata_mut();
        metadata.insert(FORWARDED_METADATA, MetadataValue::from_static("1"));
        metadata.insert_bin(CALLER_METADATA, MetadataValue::from_bytes(&encoded_caller));
        request
    }

    /// Sends a request to the shard's leader. Gives up if that node has been deposed and does not
    /// answer. `command` is the request's command, or `None` for a query.
    async fn forward(
        &self,
        leader: &Recipient,
        request: ExecuteRequest,
        command: Option<&Command>,
        deadline: Instant,
    ) -> Result<ExecuteResponse, Failure> {
        let shard_id = request.shard_id;
        tokio::select! {
            answered = self.peers.execute(leader, request, deadline) => answered,
            () = self.deposed(shard_id, leader.node_id, command) => Err(Failure::new(
                Reason::OutcomeUnknown,
                format!(
                    "{leader} no longer leads shard {shard_id} and does not answer, so the outcome \
                     is unknown; a retry is safe only for a read, or with the same request id"
                ),
            )),
        }
    }

    /// Returns after this node has learned of a leader other than `node_id`, and that node has had
    /// its time to answer.
    async fn deposed(&self, shard_id: u32, node_id: u64, command: Option<&Command>) {
        let first_term = self.leader_of(shard_id).term;
        let is_other = |node: Node| node.node_id != node_id;
        loop {
            tokio::time::sleep(DEPOSED_POLL).await;
            let view = self.leader_of(shard_id);
            if view.term > first_term && view.leader.is_some_and(is_other) {
                break;
            }
        }
        tokio::time::sleep(DEPOSED_GRACE).await;

        // After a planned hand-over, the answer may only be late: the old leader may be slow, or
        // the command may be waiting for a lock in another shard.
        if command.is_some_and(is_unrepeatable) {
            let gives_up_at = Instant::now() + DEPOSED_EXTENSION;
            while Instant::now() < gives_up_at && self.is_working(node_id) {
                tokio::time::sleep(DEPOSED_POLL).await;
            }
        }
    }

    /// Whether another node answers calls, and has a disk that neither hangs nor has failed.
    fn is_working(&self, node_id: u64) -> bool {
        let disks = self.replication.disks();
        let is_disk_unavailable = disks.get(&node_id).is_some_and(DiskHealth::is_unavailable);
        self.replication.is_answering(node_id) && !is_disk_unavailable
    }
}

/// Whether a command is a client's, and could take effect twice if it were sent again.
fn is_unrepeatable(command: &Command) -> bool {
    matches!(command.principal(), Principal::Client(_)) && sessions::request_id(command).is_none()
}

/// Wraps a reply that does not come from the shard's executor, and so has no log index.
fn without_log_entry(kind: reply::Kind) -> Routed<Executed> {
    Routed::anywhere(Executed {
        reply: Reply { kind: Some(kind) },
        applied_index: 0,
    })
}

/// Turns a read's unknown outcome, for example after a broken connection, into NO_LEADER. A read
/// changes nothing, so it can simply be retried.
fn read_failure(mut failure: Failure) -> Failure {
    if failure.reason == Reason::OutcomeUnknown {
        failure.reason = Reason::NoLeader;
    }
    failure
}

/// Whether this node's replica of the shard may serve a read with that consistency. A data shard's
/// learner may still be empty, and a damaged replica leaves all reads to an intact leader.
pub fn may_read(shard: &Shard, consistency: ReadConsistency) -> bool {
    if shard.leads() {
        return true;
    }
    if consistency != ReadConsistency::Stale || shard.awaits_rebuild() {
        return false;
    }
    shard.id() == CATALOG_SHARD || shard.is_established()
}
