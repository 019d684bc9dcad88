//! Changes and lists what users define in the catalog: procedure libraries, schemas and schedules.
//! Also runs the schedules.

pub(crate) mod canary_rollback;
mod libraries;
mod schedule_metrics;
pub(crate) mod schedule_runner;
mod schedules;
pub(crate) mod schema_catch_up;
mod schema_corrections;
pub(crate) mod schemas;

use std::sync::Arc;

use cirrus_evaluator::Evaluators;
use cirrus_quarantine::Quarantine;
use cirrus_routing::{ClusterView, Databases, Router};

/// Serves the requests about libraries, schemas and schedules.
pub struct Definitions {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    evaluators: Arc<Evaluators>,
    databases: Arc<Databases>,
}

impl Definitions {
    /// Creates the service. Its changes go to the catalog through `router`.
    pub fn new(
        cluster: &Arc<ClusterView>,
        router: &Arc<Router>,
        evaluators: &Arc<Evaluators>,
        databases: &Arc<Databases>,
    ) -> Arc<Self> {
        Arc::new(Definitions {
            cluster: cluster.clone(),
            router: router.clone(),
            evaluators: evaluators.clone(),
            databases: databases.clone(),
        })
    }

    pub(crate) fn quarantine(&self) -> Arc<Quarantine> {
        self.evaluators.quarantine().clone()
    }
}
