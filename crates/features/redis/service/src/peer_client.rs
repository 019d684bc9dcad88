//! Carries requests between the nodes' services for Redis's clients.
//!
//! Clients wait for these requests, so a node that has failed to answer one counts as absent, and
//! most requests leave it out until a task in the background has reached it again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::{
    RedisPeerRequest, RedisPeerResponse, RedisReplyRequest, execute_request,
};
use cirrus_proto::v1::RedisResult;
use cirrus_proto::{Failure, Reason};
use cirrus_redis_evaluator::ReplyReader;
use cirrus_replication::{Node, Recipient};
use cirrus_routing::{ANY_SHARD, RequestPath, ask_all};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100));

/// What a request does about the nodes that are unlikely to answer.
#[derive(Clone, Copy, PartialEq)]
pub enum AbsentNodes {
    /// Leaves them out, so that they cause no delay.
    Skip,
    /// Waits for them, too, since they may just have returned.
    Ask,
}

/// What the other nodes have answered to a request.
#[derive(Default)]
pub struct RedisAnswers {
    /// Those of the nodes that were reached, including refusals.
    pub responses: Vec<RedisPeerResponse>,
    /// Why responses are missing, in words for the client. Empty if all nodes have answered.
    pub gaps: Vec<String>,
}

impl RedisAnswers {
    fn none(reason: &str) -> RedisAnswers {
        RedisAnswers {
            responses: Vec::new(),
            gaps: vec![reason.to_owned()],
        }
    }
}

/// A node's service for Redis's clients, as other nodes see it.
pub(crate) trait RedisResponder: Send + Sync {
    /// Answers another node's request.
    fn answer(&self, request: RedisPeerRequest) -> BoxFuture<'_, RedisPeerResponse>;
}

/// Sends and receives the requests.
pub struct RedisPeers {
    path: RequestPath,
    reply_reader: Arc<ReplyReader>,
    /// Weak, since the service holds the whole node.
    responder: Mutex<Option<Weak<dyn RedisResponder>>>,
    /// The ids of the absent nodes.
    absent: Mutex<BTreeSet<u64>>,
    has_absent: Notify,
}

impl RedisPeers {
    /// The node must also run [`Self::follow_absent_nodes`].
    pub fn new(path: &RequestPath, reply_reader: &Arc<ReplyReader>) -> Arc<Self> {
        Arc::new(RedisPeers {
            path: path.clone(),
            reply_reader: reply_reader.clone(),
            responder: Mutex::default(),
            absent: Mutex::default(),
            has_absent: Notify::new(),
        })
    }

    /// Passes other nodes' requests to a service, for as long as that exists.
    pub(crate) fn attach(&self, responder: &Arc<dyn RedisResponder>) {
        *self.responder.lock() = Some(Arc::downgrade(responder));
    }

    /// Answers another node. Without a port for Redis, there is nothing to report.
    pub async fn answer(&self, request: RedisPeerRequest) -> RedisPeerResponse {
        let responder = self.responder.lock().as_ref().and_then(Weak::upgrade);
        match responder {
            Some(responder) => responder.answer(request).await,
            None => RedisPeerResponse::default(),
        }
    }

    /// Fetches a part of a large reply, or closes it, on the node that holds the reply. No other
    /// node can answer, so the holder never counts as absent.
    ///
    /// # Errors
    /// The holder's own; NO_LEADER or NOT_READY if it is not reached, so that the request is
    /// repeated.
    pub async fn ask_reply_holder(
        &self,
        request: RedisReplyRequest,
        deadline: Instant,
    ) -> Result<RedisResult, Failure> {
        let node_id = request.holder_node_id;
        if node_id == self.path.cluster.node_id() {
            return self.reply_reader.serve(request, deadline).await;
        }

        // This node's copy of the catalog may lag.
        let Some(holder) = self
            .path
            .cluster
            .members()
            .get(&node_id)
            .map(Recipient::from)
        else {
            let message = format!(
                "the command has run, but the rest of its large reply cannot be fetched from node \
                 {node_id}, which this node does not know; do not blindly repeat a write"
            );
            return Err(Failure::new(Reason::NotReady, message));
        };
        let kind = execute_request::Kind::RedisReply(Box::new(request));
        let answer = self
            .path
            .peers
            .ask(&holder, ANY_SHARD, kind, deadline)
            .await?;
        answer.try_into()
    }

    /// Returns how many nodes have a lower id than this one.
    pub fn node_rank(&self) -> u64 {
        let nodes = self.path.cluster.snapshot().nodes;
        nodes.range(..self.path.cluster.node_id()).count() as u64
    }

    /// Sends a request to all other nodes at once.
    pub async fn ask_others(
        &self,
        request: &RedisPeerRequest,
        absent: AbsentNodes,
    ) -> RedisAnswers {
        let mut others = match absent {
            AbsentNodes::Skip => self.cached_members(),
            AbsentNodes::Ask => self.path.cluster.members(),
        };
        let own_node = others.remove(&self.path.cluster.node_id());
        if own_node.is_none() {
            return RedisAnswers::none("this node has not joined its cluster yet");
        }

        let answers = ask_all(others, |node| self.ask(node, request, absent)).await;
        let silent = answers.failures.into_keys();
        RedisAnswers {
            responses: answers.responses.into_values().collect(),
            gaps: silent
                .map(|node_id| format!("node {node_id} does not answer"))
                .collect(),
        }
    }

    /// Spares each PUBLISH a read of the catalog, but may lack a node that has just joined.
    fn cached_members(&self) -> BTreeMap<u64, Node> {
        let nodes = self.path.cluster.snapshot().nodes;
        nodes
            .iter()
            .map(|(node_id, known)| (*node_id, known.node.clone()))
            .collect()
    }

    /// Fails if the node gives no answer, and notes whether it is absent.
    async fn ask(
        &self,
        node: Node,
        request: &RedisPeerRequest,
        absent: AbsentNodes,
    ) -> Result<RedisPeerResponse, Failure> {
        let node_id = node.node_id;
        let is_absent = self.absent.lock().contains(&node_id);
        if absent == AbsentNodes::Skip && (is_absent || !self.has_link(node_id)) {
            return Err(Failure::new(
                Reason::NoLeader,
                "the node is unreachable; check `cirrus status`",
            ));
        }

        let response = match self.send(&node, request.clone()).await {
            Ok(response) => response,
            // The node has answered, so only this request's caller is concerned.
            Err(rejection) if rejection.reason != Reason::NoLeader => RedisPeerResponse {
                error: format!("ERR {rejection}"),
                ..RedisPeerResponse::default()
            },
            Err(failure) => {
                self.absent.lock().insert(node_id);
                self.has_absent.notify_one();
                return Err(failure);
            }
        };
        self.absent.lock().remove(&node_id);
        Ok(response)
    }

    fn has_link(&self, node_id: u64) -> bool {
        self.path.replication.can_call(node_id) || self.path.replication.is_called_by(node_id)
    }

    async fn send(
        &self,
        node: &Node,
        request: RedisPeerRequest,
    ) -> Result<RedisPeerResponse, Failure> {
        let recipient = self.path.cluster.recipient(node);
        let kind = execute_request::Kind::Redis(Box::new(request));
        let deadline = Instant::now() + TIMEOUT;
        let asking = self.path.peers.ask(&recipient, ANY_SHARD, kind, deadline);
        asking.await?.try_into()
    }

    /// Tries to reach the absent nodes, until the future is dropped.
    pub async fn follow_absent_nodes(self: Arc<Self>) {
        let probe = RedisPeerRequest::default();
        let mut retries = RETRY.start();
        loop {
            let mut nodes = self.cached_members();
            self.absent
                .lock()
                .retain(|node_id| nodes.contains_key(node_id));
            let absent = self.absent.lock().clone();
            if absent.is_empty() {
                self.has_absent.notified().await;
                continue;
            }

            nodes.retain(|node_id, _| absent.contains(node_id) && self.has_link(*node_id));
            ask_all(nodes, |node| self.ask(node, &probe, AbsentNodes::Ask)).await;
            retries.pause().await;
        }
    }
}
