//! Serves `cirrus debug`. Each request concerns one node, and is passed on to it if that is another
//! one. Nothing here needs a leader.

pub mod redaction;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cirrus_catalog as catalog;
use cirrus_platform::threads;
use cirrus_proto::v1::{
    ClusterEvent, GetDiagnosticsRequest, GetDiagnosticsResponse, GetLogFilterRequest,
    GetLogFilterResponse, LogFilter, SetLogFilterRequest, SetLogFilterResponse,
};
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Recipient;
use cirrus_routing::RequestPath;
use tokio::time::Instant;

use crate::status::survey::{Surveyor, local_catalog};
use crate::status::warnings::{findings, notes};

/// Stands for the node that gets a request. With this id, a request is never passed on again.
const RECEIVER: u64 = 0;

/// The log, the metrics and the configuration of the process in which a node runs.
pub trait Telemetry: Send + Sync {
    /// Returns the log's filter.
    fn log_filter(&self) -> Result<LogFilter, Failure>;
    /// Replaces the directives that apply on top of the configured filter.
    fn override_log_filter(
        &self,
        overrides: &str,
        duration: Option<Duration>,
    ) -> Result<LogFilter, Failure>;
    /// Returns a response that has only the redacted configuration, metrics and log.
    fn diagnostics(&self) -> Result<GetDiagnosticsResponse, Failure>;
}

/// Changes the filters of the nodes' logs, and collects their diagnostics.
pub struct Debugging {
    path: RequestPath,
    surveyor: Arc<Surveyor>,
    /// Empty in a simulation.
    telemetry: OnceLock<Arc<dyn Telemetry>>,
}

impl Debugging {
    /// Creates the service. It answers for this node after [`Debugging::attach`].
    pub fn new(path: &RequestPath, surveyor: &Arc<Surveyor>) -> Self {
        Debugging {
            path: path.clone(),
            surveyor: surveyor.clone(),
            telemetry: OnceLock::new(),
        }
    }

    /// Connects the service to its process. Only the first call counts.
    pub fn attach(&self, telemetry: Arc<dyn Telemetry>) {
        self.telemetry.get_or_init(|| telemetry);
    }

    /// Returns the filter of a node's log.
    pub async fn get_log_filter(
        &self,
        request: GetLogFilterRequest,
        deadline: Instant,
    ) -> Result<GetLogFilterResponse, Failure> {
        if let Some(other) = self.other_node(request.node_id)? {
            let request = GetLogFilterRequest { node_id: RECEIVER };
            return self
                .path
                .peers
                .get_log_filter(&other, request, deadline)
                .await;
        }

        let filter = self.telemetry()?.log_filter()?;
        Ok(GetLogFilterResponse {
            filter: Some(filter),
        })
    }

    /// Overrides the filter of a node's log.
    pub async fn set_log_filter(
        &self,
        mut request: SetLogFilterRequest,
        deadline: Instant,
    ) -> Result<SetLogFilterResponse, Failure> {
        if let Some(other) = self.other_node(request.node_id)? {
            request.node_id = RECEIVER;
            return self
                .path
                .peers
                .set_log_filter(&other, request, deadline)
                .await;
        }

        let duration = match request.duration_ms {
            0 => None,
            duration_ms => Some(Duration::from_millis(duration_ms)),
        };
        let filter = self
            .telemetry()?
            .override_log_filter(&request.overrides, duration)?;
        Ok(SetLogFilterResponse {
            filter: Some(filter),
        })
    }

    /// Returns a node's part of a debug bundle.
    pub async fn get_diagnostics(
        &self,
        request: GetDiagnosticsRequest,
        deadline: Instant,
    ) -> Result<GetDiagnosticsResponse, Failure> {
        if let Some(other) = self.other_node(request.node_id)? {
            let request = GetDiagnosticsRequest { node_id: RECEIVER };
            return self
                .path
                .peers
                .get_diagnostics(&other, request, deadline)
                .await;
        }

        let telemetry = self.telemetry()?;
        let collecting = threads::spawn_blocking(move || telemetry.diagnostics());
        let mut response = collecting.await??;

        // The warnings quote the status, so it is redacted first.
        let mut status = self.surveyor.shared_survey().await.merged();
        redaction::redact_status(&mut status);
        let layout = self.path.cluster.layout();
        status.add_findings(findings(&status, &layout));
        status.notes = notes(&status);
        response.status = Some(status);

        match self.events() {
            Ok(events) => {
                response.events = events;
                response.settings.clone_from(&layout.settings);
            }
            Err(failure) => response.catalog_problem = redaction::without_cause(&failure.message),
        }
        Ok(response)
    }

    fn events(&self) -> Result<Vec<ClusterEvent>, Failure> {
        let shard = local_catalog(&self.path)?;
        let mut events = catalog::events(&shard.view())?;
        for event in &mut events {
            event.text = redaction::without_urls(&event.text);
        }
        Ok(events)
    }

    fn telemetry(&self) -> Result<Arc<dyn Telemetry>, Failure> {
        let telemetry = self.telemetry.get().cloned();
        telemetry.ok_or_else(|| {
            Failure::internal(
                "log levels and diagnostics are unavailable, because this node does not run as its \
                 own `cirrus serve` process",
            )
        })
    }

    /// Returns the node that a request concerns; `None` if that is this one.
    fn other_node(&self, node_id: u64) -> Result<Option<Recipient>, Failure> {
        let local_id = self.path.cluster.node_id();
        if node_id == RECEIVER || node_id == local_id {
            return Ok(None);
        }

        let Some(node) = self.path.cluster.members().remove(&node_id) else {
            let problem =
                format!("the cluster has no node {node_id}; `cirrus status` lists the nodes");
            return Err(Failure::invalid_field("node_id", problem));
        };
        if !self.path.replication.can_call(node_id) {
            let text = format!(
                "node {local_id} does not reach node {node_id}; send the request directly to node \
                 {node_id}, or check `cirrus status`"
            );
            return Err(Failure::new(Reason::NotReady, text));
        }
        Ok(Some(Recipient::from(&node)))
    }
}
