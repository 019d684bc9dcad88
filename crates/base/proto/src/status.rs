//! Reads the cluster's status.

use crate::v1::{
    HealthFinding, NodeDetails, NodeState, NodeStatus, StatusRequest, StatusResponse, StatusScope,
};

/// The severity of a finding that means that clients fail, or that backups have stopped.
pub const CRITICAL: &str = "critical";
/// The severity of all other findings.
pub const WARNING: &str = "warning";

impl HealthFinding {
    /// Whether clients fail, or backups have stopped.
    pub fn is_critical(&self) -> bool {
        self.severity == CRITICAL
    }
}

impl From<StatusScope> for StatusRequest {
    fn from(scope: StatusScope) -> Self {
        StatusRequest {
            scope: scope.into(),
        }
    }
}

impl NodeState {
    /// Returns the state's name for people and JSON. An unspecified state counts as active.
    pub fn name(self) -> &'static str {
        match self {
            NodeState::Unspecified | NodeState::Active => "active",
            NodeState::Dead => "dead",
            NodeState::Draining => "draining",
            NodeState::Drained => "drained",
            NodeState::Removing => "removing",
        }
    }

    /// Whether an operator has asked to move all replicas off the node.
    pub fn is_leaving(self) -> bool {
        matches!(
            self,
            NodeState::Draining | NodeState::Drained | NodeState::Removing
        )
    }
}

impl StatusResponse {
    /// Returns a node's entry.
    pub fn node(&self, node_id: u64) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.node_id == node_id)
    }

    /// Adds the findings whose messages are new, puts the critical ones first, and copies all
    /// messages to `warnings`.
    pub fn add_findings(&mut self, findings: impl IntoIterator<Item = HealthFinding>) {
        for finding in findings {
            if !self.warnings.contains(&finding.message) {
                self.warnings.push(finding.message.clone());
                self.findings.push(finding);
            }
        }
        self.findings.sort_by_key(|finding| !finding.is_critical());
        self.list_warnings();
    }

    /// Removes the findings that `keep` refuses, also from the nodes' details.
    pub fn retain_findings(&mut self, keep: impl Fn(&HealthFinding) -> bool) {
        for details in self.nodes.iter_mut().flat_map(|node| &mut node.details) {
            details.findings.retain(&keep);
        }
        self.findings.retain(keep);
        self.list_warnings();
    }

    fn list_warnings(&mut self) {
        let messages = self.findings.iter().map(|finding| finding.message.clone());
        self.warnings = messages.collect();
    }

    /// Returns the details of the answering node. If the status has none, they are taken
    /// from other fields.
    pub fn own_details(&self) -> NodeDetails {
        if let Some(node) = self.node(self.answering_node_id)
            && let Some(details) = &node.details
        {
            return details.clone();
        }

        NodeDetails {
            version: self.version.clone(),
            feature_level_max: self.feature_level,
            not_ready: self.not_ready.clone(),
            ..NodeDetails::default()
        }
    }
}
