//! Routes each request to its shard's leader, on this node or another one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_engine::{slots_of_command, slots_of_query};
use cirrus_evaluator::catalog::CATALOG_SHARD;
use cirrus_evaluator::{Claim, Running};
use cirrus_proto::internal::v1::{
    Caller, Command, ExecuteRequest, ExecuteResponse, Query, QueryResult, Reply, command, execute_request,
    execute_response,
};
use cirrus_proto::v1::ReadConsistency;
use cirrus_proto::{CALLER_METADATA, FORWARDED_METADATA, Failure, Reason, feature_level};
use cirrus_replication::{Executed, LeaderView, Node, Recipient, Shard, Submitted};
use tokio::time::Instant;
use tonic::metadata::MetadataValue;

use crate::node::ClusterNode;

/// How often a waiting request checks for a leader.
const LEADER_POLL: Duration = Duration::from_millis(25);
/// How long to wait for the answer to a forwarded request after the node that received it has lost the leadership. A working node answers
/// within this time. Without this limit, a hung node would hold up the request until its deadline.
const DEPOSED_GRACE: Duration = Duration::from_millis(500);
/// How often a forwarded request checks whether the node that received it still leads.
const DEPOSED_POLL: Duration = Duration::from_millis(100);

/// A result, and the address of the node that returned it if that was another node.
#[derive(Clone, Debug, PartialEq)]
pub struct Routed<T> {
    /// The result.
    pub value: T,
    /// The address of the shard's leader, if the request was forwarded there. Clients can send their next request directly to this address.
    pub leader_address: Option<String>,
}

impl<T> Routed<T> {
    /// Wraps an answer that any node can give, for example one that comes from the catalog or covers all shards.
    pub fn anywhere(value: T) -> Routed<T> {
        Routed { value, leader_address: None }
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
    _running: Running,
}

impl Queued {
    /// Waits for the reply.
    ///
    /// # Errors
    /// Like [`Submitted::outcome`].
    pub async fn outcome(self) -> Result<Executed, Failure> {
        self.submitted.outcome().await
    }
}

/// Leaders reported by other nodes. They count while this node has no replica of the shard, or its replica has not learned of a later term,
/// for example because its disk does not respond.
#[derive(Default)]
pub(crate) struct LeaderHints(parking_lot::Mutex<HashMap<u32, (u64, Recipient)>>);

impl LeaderHints {
    fn of(&self, shard_id: u32, term: u64) -> Option<Recipient> {
        self.0.lock().get(&shard_id).filter(|(learned_in, _)| *learned_in == term).map(|(_, leader)| leader.clone())
    }

    /// Stores a shard's leader, and the term that this node knows. `None` removes the stored leader, which was wrong.
    fn learn(&self, shard_id: u32, term: u64, leader: Option<Recipient>) {
        match leader {
            Some(leader) => self.0.lock().insert(shard_id, (term, leader)),
            None => self.0.lock().remove(&shard_id),
        };
    }
}

impl ClusterNode {
    /// Returns the local replica of a shard if it is the leader.
    fn local_leader(&self, shard_id: u32) -> Option<Arc<Shard>> {
        self.replication.shard(shard_id).filter(|shard| shard.leads())
    }

    /// If this node leads the shard, queues a command there immediately, so that one caller's commands keep their order. Otherwise returns
    /// `None`, and the caller must use [`ClusterNode::command`] instead.
    ///
    /// # Errors
    /// Like [`Shard::submit`]; PROCEDURE_SUSPENDED, LIBRARY_BUDGET_EXCEEDED.
    pub fn submit(&self, shard_id: u32, command: Command, deadline: Instant) -> Option<Result<Queued, Failure>> {
        let shard = self.local_leader(shard_id)?;
        let admitted = self.check_open(Some(&command)).and_then(|()| self.evaluators.admit(&shard, &command));
        Some(admitted.and_then(|()| {
            let _running =
                self.evaluators.shares().enter_now(Claim::of_command(&command), &self.evaluators.rights().policy())?;
            Ok(Queued { submitted: shard.submit(command, deadline)?, _running })
        }))
    }

    /// Runs a command on its shard's leader. If `may_forward` is set, the leader may be another node, and during an election the command
    /// waits for the new leader until the deadline.
    ///
    /// # Errors
    /// The command's own errors; NOT_LEADER, NO_LEADER, MAILBOX_FULL, PROCEDURE_SUSPENDED, LIBRARY_BUSY, LIBRARY_BUDGET_EXCEEDED,
    /// DEADLINE_EXCEEDED if nothing happened; OUTCOME_UNKNOWN if the command may have had an effect.
    pub async fn command(
        &self,
        shard_id: u32,
        command: Command,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<Routed<Reply>, Failure> {
        let routed = self.command_with_index(shard_id, command, deadline, may_forward).await?;
        Ok(Routed { value: routed.value.reply, leader_address: routed.leader_address })
    }

    /// Like [`ClusterNode::command`], but also returns the log index at which the command was applied.
    ///
    /// # Errors
    /// Like [`ClusterNode::command`].
    pub async fn command_with_index(
        &self,
        mut shard_id: u32,
        command: Command,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<Routed<Executed>, Failure> {
        let command = Arc::new(command);
        loop {
            let attempt = match self.route(shard_id, deadline, may_forward, Shard::leads).await? {
                Route::Here(shard) => self.execute(&shard, command.clone(), deadline).await,
                // Boxed, like all rare or slow branches, since every request's future is as large as its largest branch.
                Route::Leader(leader) => Box::pin(self.execute_at(leader, shard_id, &command, deadline)).await,
            };
            match attempt {
                Ok(executed) => return Ok(executed),
                Err(failure) if failure.shard_count_after_split().is_some() && may_forward => {
                    let first = slots_of_command(&command).next();
                    shard_id = Box::pin(self.follow_split(shard_id, first, failure, deadline)).await?;
                }
                Err(failure) => Box::pin(self.pause_before_retry(shard_id, failure, deadline, may_forward)).await?,
            }
        }
    }

    async fn execute(
        &self,
        shard: &Shard,
        command: Arc<Command>,
        deadline: Instant,
    ) -> Result<Routed<Executed>, Failure> {
        self.check_open(Some(&command))?;
        self.evaluators.admit(shard, &command)?;
        self.evaluators.entry_applied(&command, deadline).await?;
        let (shares, policy) = (self.evaluators.shares(), self.evaluators.rights().policy());
        let _running = match &command.kind {
            // An import that has begun must end before its deadline. Its sender pays afterwards.
            Some(command::Kind::SqlImport(part)) if part.first_page > 1 => None,
            _ => Some(shares.enter(Claim::of_command(&command), &policy, deadline).await?),
        };
        Ok(Routed { value: shard.execute(command, deadline).await?, leader_address: None })
    }

    async fn execute_at(
        &self,
        leader: Recipient,
        shard_id: u32,
        command: &Command,
        deadline: Instant,
    ) -> Result<Routed<Executed>, Failure> {
        let kind = Some(execute_request::Kind::Command(command.clone()));
        let response = self.forward(&leader, ExecuteRequest { shard_id, kind }, deadline).await?;
        let Some(execute_response::Kind::Reply(reply)) = response.kind else {
            return Err(Failure::internal(format!("{leader} answered without a reply")));
        };
        let executed = Executed { reply, applied_index: response.applied_index };
        Ok(Routed { value: executed, leader_address: Some(leader.address.to_string()) })
    }

    /// Runs a query on a replica that may serve reads with the requested consistency: on this node or, if `may_forward` is set, on another
    /// one.
    ///
    /// # Errors
    /// The query's own errors; NOT_LEADER, NO_LEADER, MAILBOX_FULL, DEADLINE_EXCEEDED.
    pub async fn query(
        &self,
        mut shard_id: u32,
        query: &Query,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<Routed<QueryResult>, Failure> {
        self.check_open(None)?;
        let consistency = query.consistency();
        let is_here = |shard: &Shard| may_read(shard, consistency);
        loop {
            let attempt = match self.route(shard_id, deadline, may_forward, is_here).await? {
                Route::Here(shard) => {
                    let answer = self.evaluators.answer(&shard, query, deadline).await;
                    answer.map(|value| Routed { value, leader_address: None })
                }
                Route::Leader(leader) => Box::pin(self.query_at(leader, shard_id, query, deadline)).await,
            };
            match attempt {
                Ok(result) => return Ok(result),
                Err(failure) if failure.shard_count_after_split().is_some() && may_forward => {
                    shard_id = Box::pin(self.follow_split(shard_id, slots_of_query(query), failure, deadline)).await?;
                }
                Err(failure) => Box::pin(self.pause_before_retry(shard_id, failure, deadline, may_forward)).await?,
            }
        }
    }

    async fn query_at(
        &self,
        leader: Recipient,
        shard_id: u32,
        query: &Query,
        deadline: Instant,
    ) -> Result<Routed<QueryResult>, Failure> {
        let kind = Some(execute_request::Kind::Query(query.clone()));
        let answer = self.forward(&leader, ExecuteRequest { shard_id, kind }, deadline).await;
        let response = answer.map_err(|failure| match failure.reason {
            // A read changes nothing, so after a broken connection it can simply be retried.
            Reason::OutcomeUnknown => Failure { reason: Reason::NoLeader, ..failure },
            _ => failure,
        })?;
        let Some(execute_response::Kind::Result(value)) = response.kind else {
            return Err(Failure::internal(format!("{leader} answered without a result")));
        };
        Ok(Routed { value, leader_address: Some(leader.address.to_string()) })
    }

    /// Finds the node that serves a request to a shard: this node if `is_here` accepts its replica, or else, if `may_forward` is set, the
    /// shard's leader. While an election may be running, waits for a leader until the deadline.
    ///
    /// # Errors
    /// NOT_LEADER, NO_LEADER, SHUTTING_DOWN.
    pub(crate) async fn route(
        &self,
        shard_id: u32,
        deadline: Instant,
        may_forward: bool,
        is_here: impl Fn(&Shard) -> bool,
    ) -> Result<Route, Failure> {
        loop {
            if let Some(shard) = self.replication.shard(shard_id).filter(|shard| is_here(shard)) {
                return Ok(Route::Here(shard));
            }
            if !may_forward {
                return Err(self.elsewhere(shard_id));
            }
            if let Some(leader) = self.remote_leader(shard_id) {
                return Ok(Route::Leader(leader));
            }
            Box::pin(self.pause_before_retry(shard_id, self.elsewhere(shard_id), deadline, may_forward)).await?;
        }
    }

    /// Calls `ask` with a shard's leader, which may be this node. Waits for one during an election, and asks again if it was the wrong one.
    pub(crate) async fn with_leader<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        shard_id: u32,
        deadline: Instant,
        ask: impl Fn(Recipient) -> F,
    ) -> Result<T, Failure> {
        loop {
            let leader = match self.route(shard_id, deadline, true, Shard::leads).await? {
                Route::Here(_) => self.replication.node().into(),
                Route::Leader(leader) => leader,
            };
            match ask(leader).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => self.pause_before_retry(shard_id, failure, deadline, true).await?,
            }
        }
    }

    /// Wraps a caller's public request for another node of this cluster, marked so that it is not forwarded again.
    pub fn forwarded<T>(&self, caller: &Caller, message: T) -> tonic::Request<T> {
        let mut request = crate::forward::request(message);
        request.metadata_mut().insert(FORWARDED_METADATA, MetadataValue::from_static("1"));
        request
            .metadata_mut()
            .insert_bin(CALLER_METADATA, MetadataValue::from_bytes(&prost::Message::encode_to_vec(caller)));
        request
    }

    /// Sends a request to the shard's leader. Gives up if that node has been deposed and does not answer.
    async fn forward(
        &self,
        leader: &Recipient,
        request: ExecuteRequest,
        deadline: Instant,
    ) -> Result<ExecuteResponse, Failure> {
        let shard_id = request.shard_id;
        tokio::select! {
            answered = self.forwarder.execute(leader, request, deadline) => answered,
            () = self.deposed(shard_id, leader.node_id) => Err(Failure::new(
                Reason::OutcomeUnknown,
                format!("{leader} no longer leads shard {shard_id} and does not answer"),
            )),
        }
    }

    /// Returns after this node has learned of a leader other than this one, and [`DEPOSED_GRACE`] has passed.
    async fn deposed(&self, shard_id: u32, node_id: u64) {
        let term = self.leader_of(shard_id).term;
        let is_other = |node: Node| node.node_id != node_id;
        loop {
            tokio::time::sleep(DEPOSED_POLL).await;
            let view = self.leader_of(shard_id);
            if view.term > term && view.leader.is_some_and(is_other) {
                return tokio::time::sleep(DEPOSED_GRACE).await;
            }
        }
    }

    /// Pauses before a retry if the failed attempt had no effect and the shard may soon have a leader. Otherwise returns the failure.
    pub(crate) async fn pause_before_retry(
        &self,
        shard_id: u32,
        failure: Failure,
        deadline: Instant,
        may_forward: bool,
    ) -> Result<(), Failure> {
        self.learn_split(&failure);
        // Both reasons mean that the request had no effect, so a retry is safe.
        let leaderless = matches!(failure.reason, Reason::NotLeader | Reason::NoLeader);
        if leaderless {
            let leader = Recipient::leader_in(&failure).filter(|leader| leader.node_id != self.config.node_id);
            self.hints.learn(shard_id, self.leader_of(shard_id).term, leader);
        }
        if !leaderless || !may_forward || Instant::now() + LEADER_POLL >= deadline {
            return Err(failure);
        }
        self.check_wait_for_leader(shard_id, failure)?;
        tokio::select! {
            () = tokio::time::sleep(LEADER_POLL) => {}
            Some(()) = self.leader_changed(shard_id) => {}
        }
        Ok(())
    }

    /// Waits until this node's replica learns something about its leader. Returns `None` if no replica runs.
    async fn leader_changed(&self, shard_id: u32) -> Option<()> {
        let mut leader = self.replication.shard(shard_id)?.leader();
        leader.mark_unchanged();
        leader.changed().await.ok()
    }

    /// Returns the error for a shard that this node does not lead: NOT_LEADER with the leader's address, or NO_LEADER.
    pub fn elsewhere(&self, shard_id: u32) -> Failure {
        self.leader_of(shard_id).redirect(shard_id, |node| self.replication.latest_address(node))
    }

    /// Returns a shard's leader. A voter on this node knows it best, unless another node has reported a later term, or the voter
    /// does not hear from the leader because their link is broken.
    pub(crate) fn leader_of(&self, shard_id: u32) -> LeaderView {
        let shard = self.replication.shard(shard_id);
        let own = shard.as_ref().map(|shard| shard.leader().borrow().clone()).unwrap_or_default();
        let votes = own.is_here || shard.is_some_and(|shard| shard.is_established());
        let is_unheard =
            |term, node: &Node| own.leader.is_none() && term == own.term && self.replication.is_answering(node.node_id);
        match self.replication.reported_leader(shard_id) {
            Some((term, node)) if term > own.term || !votes || is_unheard(term, &node) => {
                LeaderView { term, leader: Some(node), ..LeaderView::default() }
            }
            _ if votes => own,
            _ => LeaderView { is_overdue: own.leader.is_none() && self.replication.is_long_unclaimed(shard_id), ..own },
        }
    }

    /// Returns the shard's leader, if that is another node.
    fn remote_leader(&self, shard_id: u32) -> Option<Recipient> {
        let view = self.leader_of(shard_id);
        if let Some(leader) = self.hints.of(shard_id, view.term) {
            return Some(leader);
        }
        match view.leader {
            Some(node) => (!view.is_here).then(|| self.recipient(&node)),
            None if self.replication.feature_level() >= feature_level::LAYOUT
                || self.replication.shard(shard_id).is_some() =>
            {
                None
            }
            // Nodes of version 0.1 do not report what they lead. Any of them either serves the request or names the leader.
            None => self.any_other_node(),
        }
    }

    fn any_other_node(&self) -> Option<Recipient> {
        let mut others = self.members();
        others.remove(&self.config.node_id);
        let nth = rand::random_range(0..others.len().max(1));
        others.values().nth(nth).map(Recipient::from)
    }
}

/// Whether this node's replica of the shard may serve a read with that consistency. A data shard's learner may still be empty.
pub(crate) fn may_read(shard: &Shard, consistency: ReadConsistency) -> bool {
    shard.leads() || consistency == ReadConsistency::Stale && (shard.id() == CATALOG_SHARD || shard.is_established())
}
