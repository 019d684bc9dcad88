//! Collects users' resource usage from all nodes.

use std::collections::BTreeMap;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::security_request::Kind as Question;
use cirrus_proto::v1::{GetUsageRequest, GetUsageResponse, Usage};
use tokio::time::Instant;

use crate::peers::{ANSWER_MARGIN, SecurityPeers};
use crate::usage_meter::{add, top};

impl SecurityPeers {
    /// Returns the resource usage and the quota of one user or, if the request names none, of the
    /// largest and the busiest users.
    ///
    /// # Errors
    /// NOT_READY before the node has the catalog, and while the cluster is being restored.
    pub async fn get_usage(
        &self,
        request: GetUsageRequest,
        deadline: Instant,
    ) -> Result<GetUsageResponse, Failure> {
        self.path.cluster.check_knows_cluster()?;
        self.path.cluster.check_not_restoring(None)?;
        let answers = self
            .ask_security(Question::Usage(request.clone()), deadline - ANSWER_MARGIN)
            .await;

        let mut sums = BTreeMap::new();
        for usage in answers.responses.values().flat_map(|answer| &answer.usage) {
            add(&mut sums, usage);
        }
        let mut response = GetUsageResponse {
            users: top(sums.into_values().collect()),
            unreachable_node_ids: answers.failures.into_keys().collect(),
        };
        if response.users.is_empty() && !request.user.is_empty() {
            response.users.push(Usage {
                user: request.user,
                ..Usage::default()
            });
        }
        let policy = self.path.evaluators.rights().policy();
        for usage in &mut response.users {
            usage.quota = policy.quota(&usage.user).cloned();
        }
        Ok(response)
    }
}
