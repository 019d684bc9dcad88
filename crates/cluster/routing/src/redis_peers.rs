//! Carries requests between the nodes' services for Redis's clients (docs/decisions/0127).
//!
//! Clients wait for these requests, so a node that has failed to answer one counts as absent, and
//! is left out until a task in the background has reached it again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::internal::v1::redis_peer_request::Kind;
use cirrus_proto::internal::v1::{
    RedisPeerRequest, RedisPeerResponse, execute_request, execute_response,
};
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_replication::{Node, Replication};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::peers::PeerClient;
use crate::view::ClusterView;

const TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: RetryPolicy = RetryPolicy::fixed(Duration::from_millis(100));
/// An absent node later gets the SCRIPT FLUSH of at most this many callers.
const MISSED_FLUSHES_MAX: usize = 1024;

/// A node's service for Redis's clients, as other nodes see it.
pub trait RedisResponder: Send + Sync {
    /// Answers another node's request.
    fn answer(&self, request: RedisPeerRequest) -> BoxFuture<'_, RedisPeerResponse>;
}

/// Sends and receives the requests.
pub struct RedisPeers {
    cluster: Arc<ClusterView>,
    replication: Arc<Replication>,
    peers: Arc<PeerClient>,
    /// Weak, since the service holds the whole node.
    responder: Mutex<Option<Weak<dyn RedisResponder>>>,
    /// The absent nodes by their ids, with the flushes of scripts that they have missed.
    absent: Mutex<BTreeMap<u64, VecDeque<RedisPeerRequest>>>,
    has_absent: Notify,
}

impl RedisPeers {
    /// The node must also run [`Self::follow_absent_nodes`].
    pub fn new(
        cluster: &Arc<ClusterView>,
        replication: &Arc<Replication>,
        peers: &Arc<PeerClient>,
    ) -> Arc<Self> {
        Arc::new(RedisPeers {
            cluster: cluster.clone(),
            replication: replication.clone(),
            peers: peers.clone(),
            responder: Mutex::default(),
            absent: Mutex::default(),
            has_absent: Notify::new(),
        })
    }

    /// Passes other nodes' requests to a service, for as long as that exists.
    pub fn attach(&self, responder: &Arc<dyn RedisResponder>) {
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

    /// Returns how many nodes have a lower id than this one.
    pub fn node_rank(&self) -> u64 {
        let nodes = self.cluster.snapshot().nodes;
        nodes.range(..self.cluster.node_id()).count() as u64
    }

    /// Returns the responses of all other nodes that are reached.
    pub async fn ask_others(&self, request: &RedisPeerRequest) -> Vec<RedisPeerResponse> {
        // Version 0.2 does not know the request.
        if self.replication.feature_level() < feature_level::TRANSACTIONS {
            return Vec::new();
        }

        let nodes = self.cluster.snapshot().nodes;
        let mut calls = Vec::new();
        for (node_id, known) in nodes.iter() {
            if *node_id != self.cluster.node_id() {
                calls.push(self.ask_unless_absent(&known.node, request));
            }
        }
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn ask_unless_absent(
        &self,
        node: &Node,
        request: &RedisPeerRequest,
    ) -> Option<RedisPeerResponse> {
        let is_absent = self.absent.lock().contains_key(&node.node_id);
        if !is_absent {
            match self.ask(node, request.clone()).await {
                Ok(response) => return Some(response),
                // The node has answered, so only this request's caller is concerned.
                Err(rejection) if rejection.reason != Reason::NoLeader => {
                    return Some(RedisPeerResponse {
                        error: format!("ERR {rejection}"),
                        ..RedisPeerResponse::default()
                    });
                }
                Err(failure) => {
                    tracing::debug!(node = node.node_id, %failure, "is absent for Redis's clients");
                }
            }
        }
        self.note_missed(node.node_id, request);
        None
    }

    async fn ask(
        &self,
        node: &Node,
        request: RedisPeerRequest,
    ) -> Result<RedisPeerResponse, Failure> {
        let node_id = node.node_id;
        if !self.replication.can_call(node_id) && !self.replication.is_called_by(node_id) {
            return Err(Failure::new(Reason::NoLeader, "the node has no link"));
        }

        let recipient = self.cluster.recipient(node);
        let kind = execute_request::Kind::Redis(Box::new(request));
        let deadline = Instant::now() + TIMEOUT;
        match self.peers.ask(&recipient, 0, kind, deadline).await? {
            Some(execute_response::Kind::Redis(response)) => Ok(*response),
            _ => Err(Failure::internal("the response is of another kind")),
        }
    }

    fn note_missed(&self, node_id: u64, request: &RedisPeerRequest) {
        let mut absent = self.absent.lock();
        let missed = absent.entry(node_id).or_default();

        // A node asks for the scripts and settings that it lacks, but runs those scripts that it
        // has without asking.
        if matches!(request.kind, Some(Kind::FlushScripts(_))) {
            missed.retain(|earlier| {
                earlier.caller != request.caller || earlier.script_epoch > request.script_epoch
            });
            if missed.len() < MISSED_FLUSHES_MAX {
                missed.push_back(request.clone());
            }
        }
        self.has_absent.notify_one();
    }

    /// Tries to reach the absent nodes, until the future is dropped.
    pub async fn follow_absent_nodes(self: Arc<Self>) {
        let mut retries = RETRY.start();
        loop {
            let nodes = self.cluster.snapshot().nodes;
            self.absent
                .lock()
                .retain(|node_id, _| nodes.contains_key(node_id));
            join_all(nodes.values().map(|known| self.readmit(&known.node))).await;

            let are_all_present = self.absent.lock().is_empty();
            if are_all_present {
                self.has_absent.notified().await;
            } else {
                retries.pause().await;
            }
        }
    }

    /// Ends a node's absence if it answers, and takes all that it has missed.
    async fn readmit(&self, node: &Node) {
        while let Some(request) = self.next_request_for(node.node_id) {
            if self.ask(node, request.clone()).await.is_err() {
                return;
            }

            let mut absent = self.absent.lock();
            let missed = absent.entry(node.node_id).or_default();
            missed.retain(|other| *other != request);
            if missed.is_empty() {
                absent.remove(&node.node_id);
            }
        }
    }

    /// Returns a flush that an absent node has missed, or else an empty request.
    fn next_request_for(&self, node_id: u64) -> Option<RedisPeerRequest> {
        let absent = self.absent.lock();
        Some(absent.get(&node_id)?.front().cloned().unwrap_or_default())
    }
}
