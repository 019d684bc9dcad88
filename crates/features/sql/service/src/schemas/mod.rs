//! Stores, corrects and lists the schemas in the catalog, and applies them to databases.

pub(crate) mod catch_up;
mod corrections;
pub(crate) mod requests;

use cirrus_routing::RequestPath;

/// Serves the requests about schemas.
pub struct Schemas {
    pub(crate) path: RequestPath,
}
