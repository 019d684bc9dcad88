//! Asks the surviving nodes to take the steps of a recovery, and takes them on this one.

use std::collections::BTreeMap;
use std::sync::Arc;

use cirrus_proto::internal::v1::recovery_request::Kind;
use cirrus_proto::internal::v1::{
    Blank, LostNodes, Membership, RecoveryAnswer, RecoveryRequest, execute_request,
};
use cirrus_proto::{CATALOG_SHARD, Failure, refused};
use cirrus_replication::Recipient;
use cirrus_routing::{Answers, REQUEST_TIMEOUT, RequestPath, ask_all};
use tokio::time::Instant;

use super::{ANSWER_TIMEOUT, PAUSE};
use crate::placement::layout_editor::LayoutEditor;

/// Both ends of the requests between nodes during a recovery.
pub struct RecoveryPeers {
    path: RequestPath,
    editor: Arc<LayoutEditor>,
}

impl RecoveryPeers {
    /// Creates the client and the service for these requests.
    pub fn new(path: &RequestPath, editor: &Arc<LayoutEditor>) -> Arc<Self> {
        Arc::new(RecoveryPeers {
            path: path.clone(),
            editor: editor.clone(),
        })
    }

    /// Takes a step of a recovery for the node that runs it.
    ///
    /// # Errors
    /// NOT_LEADER or NO_LEADER if the catalog's leader must take it; CHANGE_REFUSED; those of a
    /// catalog command.
    pub async fn answer_recovery(
        &self,
        shard_id: u32,
        request: RecoveryRequest,
        deadline: Instant,
    ) -> Result<RecoveryAnswer, Failure> {
        self.path.cluster.check_knows_cluster()?;
        let Some(kind) = request.kind else {
            return Err(Failure::unknown_kind());
        };

        match kind {
            Kind::DescribeNode(_) => return Ok(self.describe_node()),
            Kind::ForceMembers(members) => self.force_members(shard_id, members).await?,
            Kind::AdoptSplit(split) => {
                self.editor
                    .redraft(deadline, |draft| draft.adopt_split(split))
                    .await?
            }
            Kind::GiveUp(lost) => self.give_up(&lost, deadline).await?,
        }
        Ok(RecoveryAnswer::default())
    }

    /// Returns this node's replicas, and what its layout says about recoveries and restores.
    fn describe_node(&self) -> RecoveryAnswer {
        let layout = self.path.cluster.layout();
        let shards = self.path.replication.shards();
        RecoveryAnswer {
            recoveries: layout.recoveries(),
            restore_token: layout.restore_token(),
            survivors: shards.values().map(|shard| shard.survivor()).collect(),
        }
    }

    /// Asks a node, which may be this one.
    pub(super) async fn ask_survivor(
        &self,
        node: &Recipient,
        shard_id: u32,
        kind: Kind,
        deadline: Instant,
    ) -> Result<RecoveryAnswer, Failure> {
        let request = RecoveryRequest { kind: Some(kind) };
        if node.node_id == self.path.cluster.node_id() {
            return Box::pin(self.answer_recovery(shard_id, request, deadline)).await;
        }

        let remote_request = execute_request::Kind::Recovery(request);
        let response = self
            .path
            .peers
            .ask(node, shard_id, remote_request, deadline)
            .await?;
        response.try_into()
    }

    /// Asks the catalog's leader, and waits for one during an election.
    pub(super) async fn ask_catalog_leader(&self, kind: Kind) -> Result<RecoveryAnswer, Failure> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let ask = |leader: Recipient| {
            let kind = kind.clone();
            async move {
                self.ask_survivor(&leader, CATALOG_SHARD, kind, deadline)
                    .await
            }
        };
        self.path
            .router
            .with_leader(CATALOG_SHARD, deadline, ask)
            .await
    }

    pub(super) fn recipients(&self) -> BTreeMap<u64, Recipient> {
        self.path
            .cluster
            .members()
            .iter()
            .map(|(node_id, node)| (*node_id, node.into()))
            .collect()
    }

    /// Asks several nodes at once for their replicas and layouts.
    pub(super) async fn describe_nodes(
        &self,
        nodes: BTreeMap<u64, Recipient>,
        deadline: Instant,
    ) -> Answers<RecoveryAnswer> {
        let ask = |node: Recipient| async move {
            let question = Kind::DescribeNode(Blank {});
            self.ask_survivor(&node, CATALOG_SHARD, question, deadline)
                .await
        };
        ask_all(nodes, ask).await
    }

    /// Waits until every node that answers knows a change of the layout, but not beyond the
    /// deadline.
    pub(super) async fn await_nodes(
        &self,
        deadline: Instant,
        knows: impl Fn(&RecoveryAnswer) -> bool,
    ) {
        while Instant::now() < deadline {
            let round_deadline = deadline.min(Instant::now() + ANSWER_TIMEOUT);
            let answers = self.describe_nodes(self.recipients(), round_deadline).await;
            if answers.responses.values().all(&knows) {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Makes a replica go on with these members. Runs in a task of its own, since a group that has
    /// been stopped must be started again even if the caller leaves.
    async fn force_members(&self, shard_id: u32, members: Membership) -> Result<(), Failure> {
        let replication = self.path.replication.clone();
        tokio::spawn(async move { replication.force_members(shard_id, members).await }).await?
    }

    /// On the catalog's leader: removes the lost nodes. That takes two changes, since only a node
    /// without replicas can be removed.
    async fn give_up(&self, lost: &LostNodes, deadline: Instant) -> Result<(), Failure> {
        if lost.node_ids.contains(&self.path.cluster.node_id()) {
            return Err(refused(format!(
                "node {} is running, so the node cannot be declared lost; check `cirrus status`, \
                 and remove the node from --lost",
                self.path.cluster.node_id()
            )));
        }
        self.editor
            .redraft(deadline, |draft| draft.give_up(lost))
            .await?;
        self.editor
            .redraft(deadline, |draft| draft.remove_given_up(&lost.node_ids))
            .await
    }
}
