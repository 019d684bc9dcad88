//! What the layout says about restores and recoveries, each of which begins a new branch of the
//! cluster's history.

use crate::internal::v1::{StoredBranch, StoredLayout};
use crate::v1::Origin;

impl StoredLayout {
    /// Returns the token of the running restore; 0 if there is none.
    pub fn restore_token(&self) -> u64 {
        self.branch
            .as_ref()
            .map_or(0, |branch| branch.restore_token)
    }

    /// Returns how often the cluster was recovered from a minority.
    pub fn recoveries(&self) -> u64 {
        self.branch.as_ref().map_or(0, |branch| branch.recoveries)
    }

    /// Whether a recovery has begun, and is not complete.
    pub fn is_recovering(&self) -> bool {
        self.branch
            .as_ref()
            .is_some_and(|branch| branch.running_recovery.is_some())
    }

    /// Returns the number that new schema versions and schedule ids must exceed, so that none is
    /// reused that the catalog has lost in a recovery.
    pub fn number_floor(&self) -> u64 {
        self.branch.as_ref().map_or(0, |branch| branch.number_floor)
    }

    /// Returns the backup from which the cluster was restored, if it was.
    pub fn origin(&self) -> Option<&Origin> {
        self.branch.as_ref()?.origin.as_ref()
    }

    /// Returns the part of the layout that concerns restores and recoveries, to change it.
    pub fn branch_mut(&mut self) -> &mut StoredBranch {
        self.branch.get_or_insert_default()
    }
}
