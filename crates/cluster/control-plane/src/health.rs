//! How the parts of a node tell its status and its readiness what they know.

use cirrus_proto::v1::NodeDetails;

/// A part of the node that has something to report. Parts above this crate, such as backups and
/// security, report through it as well.
pub trait HealthSource: Send + Sync {
    /// Fills in this part's fields of the node's details.
    fn describe(&self, details: &mut NodeDetails);

    /// Returns the reason why this part keeps the node from serving clients; `None` if it is ready.
    fn not_ready(&self) -> Option<String> {
        None
    }
}
