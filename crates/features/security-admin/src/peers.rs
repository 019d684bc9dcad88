//! Puts changes into force on all nodes, asks them about their certificates and key rings, and
//! answers such questions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cirrus_encryption::KeyRing;
use cirrus_gateway::Records;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::security_request::Kind as Question;
use cirrus_proto::internal::v1::{
    RequireCatalog, SecurityAnswer, SecurityRequest, StoredEncryption, WrappedKeyRing,
    execute_request,
};
use cirrus_proto::v1::{GetSecurityStatusResponse, NodeSecurity};
use cirrus_routing::{Answers, REQUEST_TIMEOUT, RequestPath};
use tokio::time::Instant;

use crate::abandoned_keys::KeyRegistry;
use crate::state::SecurityState;
use crate::usage_meter::UsageMeter;

/// How long to wait for one node. A node that is slower puts a change into force when it can, and
/// its shards wait until then.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(50);
/// The time that is left for the answer after waiting for the nodes.
pub(crate) const ANSWER_MARGIN: Duration = Duration::from_millis(500);

/// Both ends of the requests about security between nodes.
pub struct SecurityPeers {
    pub(crate) path: RequestPath,
    records: Arc<Records>,
    state: Arc<SecurityState>,
    meter: Arc<UsageMeter>,
    registry: Arc<KeyRegistry>,
}

impl SecurityPeers {
    pub(crate) fn new(
        path: &RequestPath,
        records: &Arc<Records>,
        state: &Arc<SecurityState>,
        meter: &Arc<UsageMeter>,
        registry: &Arc<KeyRegistry>,
    ) -> Arc<Self> {
        Arc::new(SecurityPeers {
            path: path.clone(),
            records: records.clone(),
            state: state.clone(),
            meter: meter.clone(),
            registry: registry.clone(),
        })
    }

    /// Makes every shard enforce the rights that the catalog has at the requirement's index or
    /// later, and waits until the nodes that answer enforce them, too. The requirement may also
    /// carry erasures.
    pub(crate) async fn require_everywhere(
        &self,
        requirement: RequireCatalog,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let index = requirement.catalog_index;
        self.path
            .router
            .propagate_requirement(
                RequireCatalog {
                    security: true,
                    ..requirement
                },
                deadline,
            )
            .await
            .map_err(|failure| {
                failure.unfinished(
                    "the change is stored, but not every shard has confirmed that the change is in \
                     effect; check `cirrus status`",
                )
            })?;

        // Asking makes each node put the change into force. The answers do not matter.
        self.describe_nodes(index, deadline).await;
        Ok(())
    }

    /// Asks all nodes, this one included.
    pub(crate) async fn ask_security(
        &self,
        question: Question,
        deadline: Instant,
    ) -> Answers<SecurityAnswer> {
        let request = SecurityRequest {
            kind: Some(question),
        };
        let own_answer = self.answer_security(request.clone(), deadline);
        let question = execute_request::Kind::Security(request);
        self.path.ask_members(&question, own_answer, deadline).await
    }

    /// Answers another node's question.
    ///
    /// # Errors
    /// NOT_READY, DEADLINE_EXCEEDED.
    pub async fn answer_security(
        &self,
        request: SecurityRequest,
        deadline: Instant,
    ) -> Result<SecurityAnswer, Failure> {
        let mut answer = SecurityAnswer::default();
        match request.kind.ok_or_else(Failure::unknown_kind)? {
            Question::DescribeAfter(index) => {
                self.records.learn_rights_at(index, deadline).await?;
                answer.node = Some(self.state.describe_security());
            }
            Question::FetchKeyRing(_) => answer.key_ring = self.state.share_key_ring()?,
            Question::OpenKeyRing(wrapped) => {
                answer.key_ring = Some(self.state.open_key_ring(&wrapped).await?);
            }
            Question::Usage(request) => {
                answer.usage = self.meter.local_usage(&request.user).await?
            }
        }
        Ok(answer)
    }

    /// Decrypts a key ring from an archive. If this node cannot, asks the others: an operator may
    /// have put the old cluster's key into only one node's key directory.
    ///
    /// # Errors
    /// The reason why this node cannot.
    pub async fn open_key_ring(&self, wrapped: &WrappedKeyRing) -> Result<KeyRing, Failure> {
        let own_failure = match self.state.open_key_ring(wrapped).await {
            Ok(ring) => return KeyRing::from_stored(&ring),
            Err(failure) => failure,
        };

        let question = Question::OpenKeyRing(wrapped.clone());
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let answers = self.ask_security(question, deadline).await;
        let mut responses = answers.responses.into_values();
        match responses.find_map(|answer| answer.key_ring) {
            Some(ring) => KeyRing::from_stored(&ring),
            None => Err(own_failure),
        }
    }

    /// Describes all nodes, after they have put the catalog up to an index into force.
    pub(crate) async fn describe_nodes(&self, index: u64, deadline: Instant) -> Vec<NodeSecurity> {
        let until = (deadline - ANSWER_MARGIN).min(Instant::now() + ANSWER_TIMEOUT);
        let answers = self
            .ask_security(Question::DescribeAfter(index), until)
            .await;

        let mut nodes = BTreeMap::new();
        for (node_id, answer) in answers.responses {
            nodes.insert(node_id, answer.node.unwrap_or_default());
        }
        for (node_id, failure) in answers.failures {
            let silent = NodeSecurity {
                node_id,
                problem: format!("does not answer: {}", failure.message),
                ..Default::default()
            };
            nodes.insert(node_id, silent);
        }
        nodes.into_values().collect()
    }

    /// Returns the status once every node is done or has a problem, or shortly before the deadline.
    pub(crate) async fn status_when(
        &self,
        index: u64,
        deadline: Instant,
        is_done: impl Fn(&NodeSecurity) -> bool,
    ) -> Result<GetSecurityStatusResponse, Failure> {
        let nodes = loop {
            let nodes = self.describe_nodes(index, deadline).await;
            let all_have_ended = nodes
                .iter()
                .all(|node| is_done(node) || !node.problem.is_empty());
            // `describe_nodes` stops waiting one margin before the deadline. The second margin is
            // the time for another round.
            if all_have_ended || Instant::now() + 2 * ANSWER_MARGIN >= deadline {
                break nodes;
            }
            tokio::time::sleep(POLL).await;
        };

        let encryption: StoredEncryption = self.records.record()?;
        // The secrets are sealed, and the status must also be shown while the key ring is missing.
        let authority = if self.records.has_key_ring() {
            self.records.authority()?
        } else {
            None
        };
        Ok(GetSecurityStatusResponse {
            authority: authority.as_ref().map_or(0, cirrus_tls::Authority::number),
            rotating: authority.is_some_and(|authority| !authority.stored().previous.is_empty()),
            key_ring_version: encryption.version,
            erased_users: encryption.generations.len() as u64,
            nodes,
            abandoned_keys: self.registry.abandoned_keys(&encryption),
        })
    }
}
