//! Collects what a shadow has found on all nodes.

use cirrus_proto::internal::v1::execute_request;
use cirrus_proto::v1::{GetShadowResponse, Shadow};
use cirrus_shadows::{ShadowTally, judge};
use futures::future::ok;
use tokio::time::Instant;

use crate::Releases;

impl Releases {
    /// Adds up what the nodes that answer before the deadline have found for a shadow, and judges
    /// that.
    pub(crate) async fn shadow_report(
        &self,
        shadow: Shadow,
        deadline: Instant,
    ) -> GetShadowResponse {
        // A verdict is only final if the nodes were asked after their last comparisons.
        let asked_at_ms = self.path.cluster.now_ms();
        let question = execute_request::Kind::ShadowFindings(shadow.id);
        let local = self.shadows.findings(shadow.id);
        let answers = self.path.ask_members(&question, ok(local), deadline).await;

        let mut report = GetShadowResponse::default();
        for node_id in answers.failures.keys() {
            report.gaps.push(format!("node {node_id} does not answer"));
        }

        let mut tally = ShadowTally::default();
        for findings in answers.responses.into_values() {
            report.gaps.extend(findings.gaps);
            for function in findings.functions {
                tally.add(function);
            }
        }

        let functions = tally.functions();
        let verdict = judge(&shadow, &functions, &report.gaps, asked_at_ms);
        GetShadowResponse {
            shadow: Some(shadow),
            functions,
            verdict,
            ..report
        }
    }
}
