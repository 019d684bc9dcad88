//! Changes and lists the procedure libraries and schedules in the catalog. Also runs the schedules.

mod libraries;
mod schedule_metrics;
pub(crate) mod schedule_runner;
mod schedules;

use std::sync::Arc;

use cirrus_proto::v1::LintWarning;
use cirrus_routing::RequestPath;

/// Finds probable mistakes in a Lua source.
#[derive(Clone, Copy)]
pub struct Linter {
    /// For a library.
    pub library: fn(&[u8]) -> Vec<LintWarning>,
    /// For a test of a library.
    pub test: fn(&[u8]) -> Vec<LintWarning>,
}

/// Serves the requests about libraries and schedules.
pub struct Definitions {
    path: RequestPath,
    linter: Linter,
}

impl Definitions {
    pub(crate) fn new(path: &RequestPath, linter: Linter) -> Arc<Self> {
        Arc::new(Definitions {
            path: path.clone(),
            linter,
        })
    }
}
