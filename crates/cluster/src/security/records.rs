//! Changes the catalog's security records, and asks the nodes about their certificates and key rings.

use std::time::Duration;

use cirrus_access::sha256;
use cirrus_evaluator::catalog::{self, CATALOG_SHARD, Record};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::security_request::Kind as Question;
use cirrus_proto::internal::v1::{
    ExecuteRequest, ReplaceRecord, RequireCatalog, SecurityAnswer, SecurityRequest, StoredEncryption, execute_request,
    execute_response,
};
use cirrus_proto::v1::{GetSecurityStatusRequest, GetSecurityStatusResponse, NodeSecurity};
use cirrus_proto::{Failure, Reason};
use tokio::time::Instant;

use crate::node::ClusterNode;

/// How long to wait for one node. A node that is slower puts a change into force when it can, and its shards wait until then.
const ANSWER_BOUND: Duration = Duration::from_secs(2);
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);
/// The time that is left for the answer after waiting for the nodes.
const ANSWER_MARGIN: Duration = Duration::from_millis(500);

impl ClusterNode {
    /// Returns a record from this node's replica of the catalog; an empty one if there is no replica.
    pub(crate) fn record<R: Record>(&self) -> Result<R, Failure> {
        self.replication.shard(CATALOG_SHARD).map_or(Ok(R::default()), |shard| Ok(catalog::record(&shard.view())?.0))
    }

    pub(super) fn leads_catalog(&self) -> bool {
        self.replication.shard(CATALOG_SHARD).is_some_and(|catalog| catalog.leads())
            && self.members().contains_key(&self.config.node_id)
    }

    /// Puts all changes of rights that have been acknowledged into force on this node. Returns the catalog's index.
    ///
    /// # Errors
    /// NO_LEADER, NOT_READY, DEADLINE_EXCEEDED; CHANGE_REFUSED at the first feature level.
    pub async fn learn_rights(&self, deadline: Instant) -> Result<u64, Failure> {
        self.check_has_history()?;
        let late =
            |_| Failure::new(Reason::NoLeader, "the catalog does not answer, so the caller's rights are not known");
        let index = tokio::time::timeout_at(deadline, self.log_end(CATALOG_SHARD)).await.map_err(late)??.index;
        self.learn_rights_at(index, deadline).await?;
        self.evaluators.rights().note_caught_up();
        Ok(index)
    }

    /// Learns the changes of rights that this node has missed while it was down. Until then, it denies nothing, but asks for a retry.
    pub(super) async fn catch_up_on_rights(&self) {
        let rights = self.evaluators.rights();
        while !rights.has_caught_up() {
            tokio::time::sleep(CATCH_UP_INTERVAL).await;
            if rights.policy().is_enforced()
                && let Err(failure) = self.learn_rights(Instant::now() + CATCH_UP_INTERVAL).await
            {
                tracing::debug!(%failure, "does not know the latest rights yet");
            }
        }
    }

    async fn learn_rights_at(&self, index: u64, deadline: Instant) -> Result<(), Failure> {
        let no_catalog = || Failure::new(Reason::NotReady, "this node does not have the catalog yet");
        self.replication.shard(CATALOG_SHARD).ok_or_else(no_catalog)?.wait_applied(index, deadline).await?;
        self.evaluators.rights().refresh(index, Duration::ZERO)
    }

    /// Lets `change` edit the current record, and stores the result. Begins again if another change came first. Also returns an index of
    /// the catalog that includes the result.
    pub(crate) async fn change_record<R: Record, T>(
        &self,
        deadline: Instant,
        change: impl Fn(&mut R) -> Result<T, Failure>,
    ) -> Result<(T, u64), Failure> {
        loop {
            self.learn_rights(deadline).await?;
            let shard = self.replication.shard(CATALOG_SHARD).ok_or_else(|| self.elsewhere(CATALOG_SHARD))?;
            let (before, stored) = catalog::record::<R>(&shard.view())?;
            let mut after = before.clone();
            let outcome = change(&mut after)?;
            if after == before {
                return Ok((outcome, shard.state().applied().log_id.map_or(0, |applied| applied.index)));
            }
            let (expected_sha256, value) = (sha256(&stored).to_vec().into(), after.encode_to_vec().into());
            let command = Kind::ReplaceRecord(ReplaceRecord { record: R::NAME.into(), expected_sha256, value });
            match self.change_catalog(command, deadline).await {
                Err(failure) if failure.reason == Reason::ConditionFailed => {}
                executed => return Ok((outcome, executed?.applied_index)),
            }
        }
    }

    /// Makes every shard decide by the catalog up to an index, and waits for the nodes that answer.
    pub(crate) async fn put_into_force(&self, index: u64, deadline: Instant) -> Result<(), Failure> {
        self.require_everywhere(RequireCatalog { catalog_index: index, ..Default::default() }, deadline).await
    }

    /// Like [`ClusterNode::put_into_force`], with a fence that says more than its index.
    pub(super) async fn require_everywhere(&self, fence: RequireCatalog, deadline: Instant) -> Result<(), Failure> {
        let index = fence.catalog_index;
        self.fence_shards(RequireCatalog { security: true, ..fence }, deadline).await.map_err(|failure| {
            let text = format!("the catalog has the change, but not every shard requires it yet: {failure}");
            Failure { reason: Reason::OutcomeUnknown, message: text, ..failure }
        })?;
        self.describe_nodes(index, deadline).await;
        Ok(())
    }

    /// Asks all nodes, this one included.
    pub(super) async fn ask_security(
        &self,
        question: Question,
        deadline: Instant,
    ) -> Vec<(u64, Result<SecurityAnswer, Failure>)> {
        let ask = async |node: cirrus_replication::Node| {
            let request = SecurityRequest { kind: Some(question.clone()) };
            if node.node_id == self.config.node_id {
                return self.answer_security(request, deadline).await;
            }
            let request =
                ExecuteRequest { shard_id: CATALOG_SHARD, kind: Some(execute_request::Kind::Security(request)) };
            match self.forwarder.execute(&(&node).into(), request, deadline).await?.kind {
                Some(execute_response::Kind::Security(answer)) => Ok(answer),
                _ => Err(Failure::internal(format!("{} answered with something else", node.address))),
            }
        };
        let members = self.members();
        let answers = futures::future::join_all(members.values().cloned().map(ask).collect::<Vec<_>>()).await;
        members.into_keys().zip(answers).collect()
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
        match request.kind.ok_or_else(|| Failure::invalid_field("kind", "one must be set"))? {
            Question::DescribeAfter(index) => {
                self.learn_rights_at(index, deadline).await?;
                answer.node = Some(self.describe_security());
            }
            Question::FetchKeyRing(_) => answer.key_ring = self.share_key_ring()?,
            Question::Usage(request) => answer.usage = self.local_usage(&request.user).await?,
        }
        Ok(answer)
    }

    fn describe_security(&self) -> NodeSecurity {
        let tls = self.config.security.tls.as_ref();
        let certificate = tls.and_then(|tls| tls.certificate());
        let stored_ring = self.security.stored_ring.lock().clone();
        NodeSecurity {
            node_id: self.config.node_id,
            problem: self.security_problem(),
            certificate_expires_at_ms: certificate.as_ref().map_or(0, |own| own.expires_at_ms),
            authority: certificate.map_or(0, |own| own.authority),
            trusted_authorities: tls.map_or(0, |tls| tls.authorities().0.len() as u32),
            ..stored_ring
        }
    }

    /// Describes all nodes, after they have put the catalog up to an index into force.
    pub(super) async fn describe_nodes(&self, index: u64, deadline: Instant) -> Vec<NodeSecurity> {
        let until = (deadline - ANSWER_MARGIN).min(Instant::now() + ANSWER_BOUND);
        let describe = |(node_id, answer): (u64, Result<SecurityAnswer, Failure>)| match answer {
            Ok(answer) => answer.node.unwrap_or_default(),
            Err(failure) => {
                NodeSecurity { node_id, problem: format!("does not answer: {}", failure.message), ..Default::default() }
            }
        };
        self.ask_security(Question::DescribeAfter(index), until).await.into_iter().map(describe).collect()
    }

    /// Returns the status once every node is done or has a problem, or shortly before the deadline.
    pub(super) async fn status_when(
        &self,
        index: u64,
        deadline: Instant,
        is_done: impl Fn(&NodeSecurity) -> bool,
    ) -> Result<GetSecurityStatusResponse, Failure> {
        let nodes = loop {
            let nodes = self.describe_nodes(index, deadline).await;
            if nodes.iter().all(|node| is_done(node) || !node.problem.is_empty())
                || Instant::now() + 2 * ANSWER_MARGIN >= deadline
            {
                break nodes;
            }
            tokio::time::sleep(POLL).await;
        };
        let encryption: StoredEncryption = self.record()?;
        // The secrets are sealed, and the status must also be shown while the key ring is missing.
        let authority = if self.evaluators.rights().keys().ring().is_ok() { self.authority()? } else { None };
        Ok(GetSecurityStatusResponse {
            authority: authority.as_ref().map_or(0, cirrus_tls::Authority::number),
            rotating: authority.is_some_and(|authority| !authority.stored().previous.is_empty()),
            key_ring_version: encryption.version,
            erased_users: encryption.generations.len() as u64,
            nodes,
            abandoned_keys: self.abandoned_keys(&encryption),
        })
    }

    /// Returns each node's certificate and key ring.
    ///
    /// # Errors
    /// INTERNAL if the catalog is unreadable.
    pub async fn get_security_status(
        &self,
        _: GetSecurityStatusRequest,
        deadline: Instant,
    ) -> Result<GetSecurityStatusResponse, Failure> {
        self.status_when(0, deadline, |_| true).await
    }
}
