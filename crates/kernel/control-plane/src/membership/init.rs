//! Creates a cluster at an operator's request. Nothing in the nodes' configuration asks for that,
//! so they never create a second one, even if all of them lose their disks.

use std::sync::Arc;

use cirrus_proto::internal::v1::{Founding, GreetRequest};
use cirrus_proto::v1::{InitClusterRequest, InitClusterResponse};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Node;

use super::discovery::{Discovery, NO_EXPECTATION};
use super::registrar::COMMAND_TIMEOUT;
use super::{Membership, may_found};
use crate::placement::check_address;
use crate::wording::conflict;

/// All founders must answer at the same time, so they cannot be many.
const FOUNDERS_MAX: usize = 100;

impl Membership {
    /// Creates a cluster from this node and the founders, unless a node that it knows belongs to
    /// one.
    ///
    /// # Errors
    /// INVALID_FIELD; NOT_READY while a founder does not answer; NODE_CONFLICT if the nodes'
    /// settings or certificates do not fit.
    pub async fn init_cluster(
        self: &Arc<Self>,
        request: InitClusterRequest,
    ) -> Result<InitClusterResponse, Failure> {
        if let Some(cluster) = self.path.cluster.info() {
            return Ok(existing_cluster(&cluster.cluster_id));
        }
        check_founders(&request.founders)
            .map_err(|problem| Failure::invalid_field("founders", problem))?;
        let founders = if request.founders.is_empty() {
            &self.config.join
        } else {
            &request.founders
        };

        // The other nodes in `--join` need not answer, but one that does may show that the cluster
        // exists.
        let mut addresses = founders.clone();
        for address in &self.config.join {
            if !founders.contains(address) {
                addresses.push(address.clone());
            }
        }
        let mut found = Discovery::ask(&self.path.peers, &addresses, NO_EXPECTATION).await;
        if let Some(cluster_id) = found.cluster_id(self.config.encrypts)? {
            return Ok(existing_cluster(cluster_id));
        }
        found.retain(founders);
        let nodes = self.willing_founders(&found)?;

        // The founder with the lowest id gets the plan first, and passes it on. It accepts only
        // one, even if several requests run at once.
        let first = nodes[0].clone();
        let feature_level = found.feature_level(self.config.founding_level);
        let founding = self.founding(nodes, feature_level)?;
        let cluster_id = founding.cluster_id.clone();
        if let Err(failure) = self.offer_founding(&first, founding).await {
            // If another request came first, the retry finds its cluster.
            return Err(Failure::new(Reason::NotReady, failure.message));
        }

        Ok(InitClusterResponse {
            cluster_id,
            created: true,
        })
    }

    /// Returns the founders with this node, in the order of their ids. Fails unless all have
    /// answered, and accept a cluster of that size.
    fn willing_founders(&self, found: &Discovery) -> Result<Vec<Node>, Failure> {
        let local = self.path.replication.node();
        let silent = found.silent();
        if !silent.is_empty() {
            let text = format!(
                "node {} gets no answer from {}{}; check that all nodes in --join are running and \
                 reachable",
                local.node_id,
                silent.join(", "),
                found.tls_hint()
            );
            return Err(Failure::new(Reason::NotReady, text));
        }

        let nodes = found.nodes(local)?;
        let count = nodes.len();
        let expectations = found.answers().map(|(_, answer)| answer.expected_nodes);
        for expected in expectations.chain([self.config.expected_nodes]) {
            if !may_found(expected, count) {
                let text = format!(
                    "one of these {count} nodes has --expect {expected}; restart that node \
                     without --expect"
                );
                return Err(conflict(text));
            }
        }
        Ok(nodes)
    }

    /// Asks a founder, which may be this node, to adopt the plan.
    async fn offer_founding(
        self: &Arc<Self>,
        founder: &Node,
        founding: Founding,
    ) -> Result<(), Failure> {
        if founder.node_id == self.path.replication.node().node_id {
            return self.adopt(founding).await;
        }
        let request = GreetRequest {
            founding: Some(founding),
            ..GreetRequest::default()
        };
        self.path
            .peers
            .greet(&founder.address, request, COMMAND_TIMEOUT)
            .await?;
        Ok(())
    }
}

fn existing_cluster(cluster_id: &str) -> InitClusterResponse {
    InitClusterResponse {
        cluster_id: cluster_id.to_owned(),
        created: false,
    }
}

fn check_founders(founders: &[String]) -> Result<(), String> {
    if founders.len() > FOUNDERS_MAX {
        return Err(format!(
            "has {} addresses, the limit is {FOUNDERS_MAX}; further nodes may join later",
            founders.len()
        ));
    }
    founders
        .iter()
        .try_for_each(|address| check_address(address))
}
