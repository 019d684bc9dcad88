//! Creates all gRPC services of a node, with the limits that they share.

use std::sync::Arc;
use std::time::Duration;

use cirrus_node::ClusterNode;
use tonic_health::server::HealthReporter;

use crate::admission::Admission;
use crate::backups::BackupsService;
use crate::changes::Watchers;
use crate::cluster::ClusterService;
use crate::config::ServerConfig;
use crate::deadline::DeadlinePolicy;
use crate::edge::Edge;
use crate::grpc::{self, Services};
use crate::history::HistoryService;
use crate::http;
use crate::incoming::Incoming;
use crate::key_value::KeyValueService;
use crate::logs::Logs;
use crate::pipeline::Pipelines;
use crate::procedures::ProceduresService;
use crate::scan::Scans;
use crate::security::{AccessService, AuditLog, Gate, SecurityService};
use crate::serve::ServeError;
use crate::sql::SqlService;
use crate::stop::Stop;
use crate::verify::Verifications;

/// The services of a node.
pub(crate) struct Front {
    pub(crate) edge: Arc<Edge>,
    pub(crate) audit: Arc<AuditLog>,
    /// The services for gRPC clients and other nodes.
    pub(crate) grpc: Services,
    /// The services that can also be used over HTTP.
    pub(crate) http: http::Services,
    /// Everything that must end before the node can stop.
    pub(crate) under_way: Vec<Admission>,
}

impl Front {
    /// Creates the services. `incoming` limits the total size of the requests that are being received.
    pub(crate) fn new(
        node: &Arc<ClusterNode>,
        config: &ServerConfig,
        incoming: Arc<Incoming>,
        stop: &Stop,
        health: HealthReporter,
    ) -> Result<Front, ServeError> {
        let limits = &config.limits;
        let edge = Arc::new(Edge {
            node: Arc::clone(node),
            gate: Arc::new(Gate::new(Arc::clone(node), &config.jwt)),
            deadlines: DeadlinePolicy {
                default: Duration::from_millis(limits.deadline_default_ms),
                longest: Duration::from_millis(limits.deadline_max_ms),
            },
            requests: Admission::new("requests", limits.requests_in_flight),
        });
        let scans = Scans::new(Arc::clone(&edge), limits.scan_streams);
        let pipelines = Pipelines::new(Arc::clone(&edge), limits, stop.streams.subscribe());
        let sql = SqlService::new(Arc::clone(&edge), &config.sql);
        let mut under_way = vec![edge.requests.clone(), scans.admission().clone(), pipelines.admission().clone()];
        under_way.extend(sql.admissions());
        let backups = BackupsService::new(Arc::clone(&edge), stop.streams.subscribe());
        under_way.push(backups.admission().clone());
        let changes = Arc::new(Watchers::new(Arc::clone(&edge), limits.watchers, stop.streams.subscribe()));
        let key_value =
            Arc::new(KeyValueService::new(Arc::clone(&edge), scans, Arc::new(pipelines), Arc::clone(&changes)));
        let logs = Logs::new(Arc::clone(&edge), config.procedures.log_followers, stop.streams.subscribe());
        let procedures = Arc::new(ProceduresService::new(Arc::clone(&edge), logs));
        let verifications = Verifications::new(Arc::clone(&edge), stop.streams.subscribe());
        let http = http::Services {
            node: Arc::clone(node),
            gate: Arc::clone(&edge.gate),
            key_value: Arc::clone(&key_value),
            procedures: Arc::clone(&procedures),
        };
        let cluster = ClusterService::new(Arc::clone(&edge), verifications);
        let history = HistoryService::new(Arc::clone(&edge), stop.streams.subscribe());
        let audit = Arc::new(AuditLog::new(Arc::clone(node), config, stop.streams.subscribe()));
        let (access, security) =
            (AccessService::new(Arc::clone(&edge), Arc::clone(&audit)), SecurityService::new(Arc::clone(&edge)));
        let public = grpc::Public { key_value, procedures, sql, cluster, changes, history, backups, access, security };
        let grpc = grpc::services(&edge, incoming, public, health)?;
        Ok(Front { edge, audit, grpc, http, under_way })
    }
}
