//! The parts that take a request to its shard.

use std::sync::Arc;

use cirrus_evaluator::Evaluators;
use cirrus_platform::Connector;
use cirrus_proto::internal::v1::{execute_request, execute_response};
use cirrus_proto::limits::{CurrentLimits, SqlLimits};
use cirrus_proto::{CATALOG_SHARD, Failure, Reason};
use cirrus_replication::{Node, Recipient, Replication};
use futures::future::join;
use tokio::time::{Instant, timeout_at};

use crate::fan_out::{Answers, ask_all};
use crate::peers::ANY_SHARD;
use crate::{ClusterView, PeerClient, ReplicaReader, Router, no_catalog};

/// What all other parts of a node build on. A clone refers to the same parts.
#[derive(Clone)]
pub struct RequestPath {
    /// The node's Raft groups.
    pub replication: Arc<Replication>,
    /// The evaluators of the node's shards.
    pub evaluators: Arc<Evaluators>,
    /// What the node knows about its cluster: nodes, limits, the time.
    pub cluster: Arc<ClusterView>,
    /// Calls other nodes.
    pub peers: Arc<PeerClient>,
    /// Takes commands and queries to the shards' leaders.
    pub router: Arc<Router>,
    /// Reads the replicas' logs and states.
    pub reader: Arc<ReplicaReader>,
}

impl RequestPath {
    /// Builds the parts on a node's opened storage. `connector` reaches the other nodes.
    pub fn new(
        replication: Arc<Replication>,
        evaluators: Arc<Evaluators>,
        connector: Connector,
        limits: CurrentLimits,
        sql_limits: SqlLimits,
    ) -> RequestPath {
        let cluster = ClusterView::new(limits, sql_limits, &replication, &evaluators);
        let peers = PeerClient::new(connector, &replication);
        let router = Router::new(&cluster, &replication, &evaluators, &peers);
        let reader = ReplicaReader::new(&cluster, &router, &replication, &peers);
        RequestPath {
            replication,
            evaluators,
            cluster,
            peers,
            router,
            reader,
        }
    }

    /// Waits until this node's replica of the catalog has applied every change that was
    /// acknowledged before this call, and returns that index. Waits for an election, too.
    ///
    /// # Errors
    /// NOT_READY, DEADLINE_EXCEEDED, and the retryable errors of a read, such as NO_LEADER.
    pub async fn catch_up_with_catalog(&self, deadline: Instant) -> Result<u64, Failure> {
        let Ok(end) = timeout_at(deadline, self.reader.log_end(CATALOG_SHARD)).await else {
            let text = "the catalog (the cluster's metadata) has no leader that answers; retry, \
                        and check `cirrus status` if the error persists";
            return Err(Failure::new(Reason::NoLeader, text));
        };
        let index = end?.index;

        let replica = self.replication.shard(CATALOG_SHARD);
        let replica = replica.ok_or_else(no_catalog)?;
        replica.wait_applied(index, deadline).await?;
        Ok(index)
    }

    /// Like [`PeerClient::ask`], for all members at once, with a question about a node as a whole.
    /// `own_answer` runs meanwhile, if this node is one of them.
    pub async fn ask_members<T: TryFrom<Option<execute_response::Kind>, Error = Failure>>(
        &self,
        question: &execute_request::Kind,
        own_answer: impl Future<Output = Result<T, Failure>>,
        deadline: Instant,
    ) -> Answers<T> {
        let mut members = self.cluster.members();
        let own_id = self.replication.node().node_id;
        let own_node = members.remove(&own_id);
        let asking_others = ask_all(members, |node: Node| async move {
            let recipient = Recipient::from(&node);
            let asking = self
                .peers
                .ask(&recipient, ANY_SHARD, question.clone(), deadline);
            T::try_from(asking.await?)
        });
        if own_node.is_none() {
            return asking_others.await;
        }

        let (own_outcome, mut answers) = join(own_answer, asking_others).await;
        answers.insert(own_id, own_outcome);
        answers
    }
}
