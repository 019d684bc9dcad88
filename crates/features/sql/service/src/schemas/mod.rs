//! Stores, corrects and lists the schemas in the catalog, and applies them to databases.

pub(crate) mod catch_up;
mod corrections;
pub(crate) mod requests;

use std::sync::Arc;

use cirrus_quarantine::Quarantine;
use cirrus_routing::RequestPath;

/// Serves the requests about schemas.
pub struct Schemas {
    pub(crate) path: RequestPath,
}

impl Schemas {
    pub(crate) fn quarantine(&self) -> Arc<Quarantine> {
        self.path.evaluators.quarantine().clone()
    }
}
