//! The limits on a library's calls, from the catalog.

use cirrus_proto::Principal;
use cirrus_proto::v1::{LibraryActivation, LibraryLimits};

/// The function that a call runs, and the limits of its library.
#[derive(Clone, Copy, Debug)]
pub struct Called<'a> {
    /// The library's name.
    pub library: &'a str,
    /// The version of the library that runs.
    pub version: u64,
    /// The function's name within the library.
    pub function: &'a str,
    /// Who makes the call.
    pub principal: Principal<'a>,
    /// The user of the call's key.
    pub user: &'a [u8],
    /// The limits and times by which the governor judges the call.
    pub terms: Terms,
}

/// The limits of a library's calls, and when they were set. The default, which limits nothing,
/// counts as older than any other limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Terms {
    /// When a version of the library was last activated, even if it was already active.
    pub activated_at_ms: u64,
    /// When the limits last changed.
    pub limited_at_ms: u64,
    /// Maximum number of concurrent calls; 0: no limit.
    pub concurrency: u32,
    /// Maximum CPU time, in percent of one core; 0: no limit.
    pub cpu_percent: u32,
}

impl Terms {
    pub(crate) fn of(activation: &LibraryActivation, limits: Option<&LibraryLimits>) -> Self {
        let mut terms = Terms {
            activated_at_ms: activation.activated_at_ms,
            ..Terms::default()
        };
        if let Some(limits) = limits {
            terms.limited_at_ms = limits.set_at_ms;
            terms.concurrency = limits.concurrency;
            terms.cpu_percent = limits.cpu_percent;
        }
        terms
    }

    /// Whether the library has a limit on its concurrency or its processor time.
    pub fn is_limited(&self) -> bool {
        self.concurrency > 0 || self.cpu_percent > 0
    }
}
