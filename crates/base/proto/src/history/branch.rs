//! What the layout says about restores and recoveries, each of which begins a new branch of the
//! cluster's history.

use crate::internal::v1::{StoredBranch, StoredLayout, StoredRestore};
use crate::size;
use crate::v1::{JobKind, Origin, RestoreState, RestoreStatus};

impl RestoreStatus {
    /// Says how far a restore is.
    pub fn progress_text(read_bytes: u64, total_bytes: u64) -> String {
        let loaded = size(read_bytes);
        let total = size(total_bytes);
        format!("{loaded} of {total} loaded, not counting the log")
    }

    /// Returns the name by which `cirrus jobs` knows the restore with an id.
    pub fn job_name_of(job_id: u64) -> String {
        JobKind::Restore.name_of(format_args!("{job_id:016x}"))
    }

    /// The reverse of [`Self::job_name_of`]. Returns `None` for the name of any other job.
    pub fn job_id_of(name: &str) -> Option<u64> {
        JobKind::Restore.number_in(name, 16)
    }
}

impl StoredRestore {
    /// Whether the cluster works on the restore, or on removing its data.
    pub fn is_active(&self) -> bool {
        matches!(
            self.state(),
            RestoreState::Running | RestoreState::Cancelling
        )
    }

    /// Returns the name by which `cirrus jobs` knows the restore.
    pub fn job_name(&self) -> String {
        RestoreStatus::job_name_of(self.job_id)
    }

    /// Returns the URL of the archive.
    pub fn url(&self) -> &str {
        self.request.as_ref().map_or("", |request| &request.url)
    }

    /// Returns the entry of an old shard's log up to which its users' data is loaded.
    pub fn loaded_index(&self, shard_id: u32) -> u64 {
        self.loaded_indexes.get(&shard_id).copied().unwrap_or(0)
    }

    /// Whether another restore can continue from this one's progress.
    pub fn loads_the_same_as(&self, other: &StoredRestore) -> bool {
        let backup_number = |job: &Self| job.origin.as_ref().map(|origin| origin.backup_number);
        self.request == other.request
            && self.archive_id == other.archive_id
            && backup_number(self) == backup_number(other)
            && self.moment == other.moment
            && self.stops_at_backup == other.stops_at_backup
    }

    /// Describes the restore for clients.
    pub fn status(&self) -> RestoreStatus {
        RestoreStatus {
            job_id: self.job_id,
            url: self.url().to_owned(),
            state: self.state,
            begun_at_ms: self.begun_at_ms,
            read_bytes: self.read_bytes,
            total_bytes: self.total_bytes,
            problem: self.problem.clone(),
        }
    }
}

impl StoredLayout {
    /// Returns the token of the running restore; 0 if there is none.
    pub fn restore_token(&self) -> u64 {
        self.branch
            .as_ref()
            .map_or(0, |branch| branch.restore_token)
    }

    /// Returns the latest restore, even if it has ended.
    pub fn restore(&self) -> Option<&StoredRestore> {
        self.branch.as_ref()?.restore.as_ref()
    }

    /// Returns the restore that keeps the cluster closed.
    pub fn unfinished_restore(&self) -> Option<&StoredRestore> {
        self.restore().filter(|_| self.restore_token() != 0)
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
