//! The time limits of links.

use std::time::Duration;

/// How long it may take to open a link.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer may be silent before it counts as stopped or unreachable.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(4);
