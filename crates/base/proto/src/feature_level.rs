//! Feature levels, which hold back new behaviour until all nodes of a cluster support it.
//!
//! A node never works below [`MIN`], so only behaviour of a higher level needs to ask for the
//! [`ClusterLevel`]. `migration` in `cirrus-control-plane` brings older data to that level.

use crate::{Failure, Reason, refused};

/// The lowest level at which this program works. It is that of the previous release, version 0.4,
/// from which a rolling upgrade begins.
pub const MIN: u32 = 4;
/// The highest level that this program supports, which is that of version 0.5. Whatever version
/// 0.4 would misread waits for it.
pub const MAX: u32 = 5;
/// The level of the formats and commands with which version 0.5 protects data by default.
pub const SAFE_DEFAULTS: u32 = 5;
/// The level at which a large change of a database stages only the pages that it has written.
pub const SQL_DELTAS: u32 = 5;
/// The level at which transactions of one home shard may hold a lock together.
pub const SHARED_GRANTS: u32 = 5;
/// Stands for [`ClusterLevel::Unknown`] in messages, files and metrics.
pub const UNKNOWN: u32 = 0;

/// What a node knows about its cluster's feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterLevel {
    /// The node is new, and has not read the level from the catalog yet.
    Unknown,
    /// The cluster has reached at least this level.
    Known(u32),
}

impl ClusterLevel {
    /// Interprets a stored level. A level below [`MIN`] is from the cluster's past: a new node
    /// meets it while it replays the catalog's log.
    pub fn from_number(number: u32) -> ClusterLevel {
        if number < MIN {
            ClusterLevel::Unknown
        } else {
            ClusterLevel::Known(number)
        }
    }

    /// Returns the level, or [`UNKNOWN`].
    pub fn number(self) -> u32 {
        match self {
            ClusterLevel::Unknown => UNKNOWN,
            ClusterLevel::Known(level) => level,
        }
    }

    /// Whether the cluster is known to have reached the level `needed`.
    pub fn has_reached(self, needed: u32) -> bool {
        matches!(self, ClusterLevel::Known(level) if level >= needed)
    }

    /// Checks that a request may use the behaviour of the level `needed`.
    ///
    /// # Errors
    /// NOT_READY while the level is unknown; CHANGE_REFUSED if it is too low.
    pub fn require(self, needed: u32) -> Result<(), Failure> {
        let ClusterLevel::Known(level) = self else {
            let text = "this node has not loaded the cluster's metadata yet; retry later";
            return Err(Failure::new(Reason::NotReady, text));
        };
        if level >= needed {
            return Ok(());
        }

        let text = format!(
            "this request needs feature level {needed}, and the cluster is still at level {level}; \
             finish the rolling upgrade first (see `cirrus upgrade status`)"
        );
        Err(refused(text))
    }
}

/// Returns why this program cannot work with a running cluster at this level, and what to do.
/// Returns `None` for a supported level, and for [`UNKNOWN`].
pub fn incompatibility(level: u32) -> Option<String> {
    let remedy = match level {
        UNKNOWN | MIN..=MAX => return None,
        1..MIN => {
            "if all nodes run version 0.4, run `cirrus upgrade finalize` with that version. \
             Otherwise, stop all nodes, and start this version on their data"
        }
        _ => "install a newer version",
    };
    Some(format!(
        "the cluster is at feature level {level}, but this version needs {MIN} or {MAX}: {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_level_refuses_a_request_permanently() {
        for (stored, expected) in [
            (UNKNOWN, Err(Reason::NotReady)),
            (MIN - 1, Err(Reason::NotReady)),
            (MIN, Err(Reason::ChangeRefused)),
            (MAX, Ok(())),
        ] {
            let outcome = ClusterLevel::from_number(stored).require(MAX);
            assert_eq!(outcome.map_err(|failure| failure.reason), expected);
        }
    }
}
