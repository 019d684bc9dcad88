//! Creates a cluster at an operator's request (docs/decisions/0071). Nothing in the nodes'
//! configuration asks for that, so they never create a second one, even if all of them lose their
//! disks.

use std::sync::Arc;

use cirrus_proto::internal::v1::GreetRequest;
use cirrus_proto::v1::{InitClusterRequest, InitClusterResponse};
use cirrus_proto::{Failure, Reason};

use super::discovery::Discovery;
use super::registrar::COMMAND_TIMEOUT;
use super::{Membership, may_found};
use crate::placement::check_address;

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
        let exists = |cluster_id: &str| {
            Ok(InitClusterResponse {
                cluster_id: cluster_id.to_owned(),
                created: false,
            })
        };
        if let Some(cluster) = self.cluster.info() {
            return exists(&cluster.cluster_id);
        }
        check_founders(&request.founders)
            .map_err(|problem| Failure::invalid_field("founders", problem))?;
        let config = &self.config;
        let own = self.replication.node();
        let founders = if request.founders.is_empty() {
            &config.join
        } else {
            &request.founders
        };
        let greeting = |founding| GreetRequest {
            from: Some(self.replication.greeting()),
            expected_nodes: 0,
            founding,
        };

        // The other nodes in `--join` need not answer, but one that does may show that the cluster
        // exists.
        let others = config
            .join
            .iter()
            .filter(|address| !founders.contains(address));
        let addresses: Vec<String> = founders.iter().chain(others).cloned().collect();
        let mut found = Discovery::ask(&self.peers, &addresses, greeting(None)).await;
        if let Some(cluster_id) = found.cluster_id(config.encrypts)? {
            return exists(cluster_id);
        }
        found.retain(founders);
        if !found.silent().is_empty() {
            let text = format!(
                "node {} gets no answer from {}",
                own.node_id,
                found.silent().join(", ")
            );
            return Err(Failure::new(Reason::NotReady, text + &found.tls_hint()));
        }
        let nodes = found.nodes(own)?;
        let mut expected = found
            .answers()
            .map(|(_, answer)| answer.expected_nodes)
            .chain([config.expected_nodes]);
        if let Some(expected) = expected.find(|expected| !may_found(*expected, nodes.len())) {
            let text = format!(
                "one of these {} nodes has --expect {expected}: restart it without",
                nodes.len()
            );
            return Err(Failure::new(Reason::NodeConflict, text));
        }

        // The founder with the lowest id gets the plan first, and passes it on. It accepts only
        // one, even if several requests run at once.
        let first = nodes[0].clone();
        let founding = self.founding(nodes, false, found.feature_level(self.founding_level()))?;
        let cluster_id = founding.cluster_id.clone();
        let adopted = match first.node_id == own.node_id {
            true => self.adopt(founding).await,
            false => self
                .peers
                .greet(&first.address, greeting(Some(founding)), COMMAND_TIMEOUT)
                .await
                .map(drop),
        };
        // If another request came first, the retry finds its cluster.
        adopted.map_err(|failure| Failure::new(Reason::NotReady, failure.message))?;
        Ok(InitClusterResponse {
            cluster_id,
            created: true,
        })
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
