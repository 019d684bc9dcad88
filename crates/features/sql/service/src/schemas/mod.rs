//! Stores, corrects and lists the schemas in the catalog, and applies them to databases.

pub(crate) mod catch_up;
mod corrections;
pub(crate) mod requests;

use std::sync::Arc;

use cirrus_evaluator::Evaluators;
use cirrus_quarantine::Quarantine;
use cirrus_routing::{ClusterView, RequestPath, Router};

use crate::databases::Databases;

/// Serves the requests about schemas.
pub struct Schemas {
    cluster: Arc<ClusterView>,
    router: Arc<Router>,
    evaluators: Arc<Evaluators>,
    databases: Arc<Databases>,
}

impl Schemas {
    pub(crate) fn new(path: &RequestPath, databases: &Arc<Databases>) -> Arc<Self> {
        Arc::new(Schemas {
            cluster: path.cluster.clone(),
            router: path.router.clone(),
            evaluators: path.evaluators.clone(),
            databases: databases.clone(),
        })
    }

    pub(crate) fn quarantine(&self) -> Arc<Quarantine> {
        self.evaluators.quarantine().clone()
    }
}
