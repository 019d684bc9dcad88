//! Stores, corrects and lists the schemas in the catalog, and applies them to databases.

pub(crate) mod catch_up;
mod corrections;
pub(crate) mod requests;

use std::sync::Arc;

use cirrus_quarantine::Quarantine;
use cirrus_routing::RequestPath;

use crate::databases::Databases;

/// Serves the requests about schemas.
pub struct Schemas {
    path: RequestPath,
    databases: Arc<Databases>,
}

impl Schemas {
    pub(crate) fn new(path: &RequestPath, databases: &Arc<Databases>) -> Arc<Self> {
        Arc::new(Schemas {
            path: path.clone(),
            databases: databases.clone(),
        })
    }

    pub(crate) fn quarantine(&self) -> Arc<Quarantine> {
        self.path.evaluators.quarantine().clone()
    }
}
