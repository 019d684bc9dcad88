//! Counts the resources that requests use.

use std::ops::AddAssign;
use std::time::Duration;

/// Resources used so far, by one request, or by several requests that belong to a larger one and
/// share its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spent {
    /// CPU time of the statements.
    pub cpu: Duration,
    /// CPU time for upgrading databases to their schemas' versions.
    pub upgrade: Duration,
    /// Number of rows in the results.
    pub rows: usize,
    /// Size of the results, in bytes.
    pub bytes: usize,
}

impl AddAssign for Spent {
    fn add_assign(&mut self, more: Spent) {
        self.cpu += more.cpu;
        self.upgrade += more.upgrade;
        self.rows += more.rows;
        self.bytes += more.bytes;
    }
}
