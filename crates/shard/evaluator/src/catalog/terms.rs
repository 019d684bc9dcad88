//! The limits on a library's calls, from the catalog.

use cirrus_proto::Principal;
use cirrus_proto::v1::{LibraryActivation, LibraryLimits};

/// The function that a call runs, and the limits of its library.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Called<'a> {
    pub(crate) library: &'a str,
    pub(crate) version: u64,
    pub(crate) function: &'a str,
    pub(crate) principal: Principal<'a>,
    /// The user of the call's key.
    pub(crate) user: &'a [u8],
    pub(crate) terms: Terms,
}

/// The limits of a library's calls, and when they were set. The default, which limits nothing, counts as older than any other limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Terms {
    /// When a version of the library was last activated, even if it was already active.
    pub(crate) activated_at_ms: u64,
    /// When the limits last changed.
    pub(crate) limited_at_ms: u64,
    /// Maximum number of concurrent calls; 0: no limit.
    pub(crate) concurrency: u32,
    /// Maximum CPU time, in percent of one core; 0: no limit.
    pub(crate) cpu_percent: u32,
}

impl Terms {
    pub(crate) fn of(activation: &LibraryActivation, limits: Option<&LibraryLimits>) -> Self {
        let (concurrency, cpu_percent) = limits.map_or((0, 0), |limits| (limits.concurrency, limits.cpu_percent));
        let limited_at_ms = limits.map_or(0, |limits| limits.set_at_ms);
        Terms { activated_at_ms: activation.activated_at_ms, limited_at_ms, concurrency, cpu_percent }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.concurrency > 0 || self.cpu_percent > 0
    }
}
