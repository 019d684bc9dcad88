//! The jobs that restore users.

use bytes::Bytes;

use crate::internal::v1::StoredUserRestore;
use crate::v1::{JobKind, RestoreState, UserRestoreJob, UserToRestore};
use crate::{Failure, Reason, counted, refused};

impl UserToRestore {
    /// Returns the name of the user who gets the data.
    pub fn target(&self) -> &Bytes {
        if self.as_user.is_empty() {
            &self.user
        } else {
            &self.as_user
        }
    }

    /// Whether the user's data goes to another user.
    pub fn is_copy(&self) -> bool {
        *self.target() != self.user
    }
}

impl UserRestoreJob {
    /// Returns the name by which `cirrus jobs` knows the restore of users with an id.
    pub fn name_of(restore_id: u64) -> String {
        JobKind::UserRestore.name_of(format_args!("{restore_id:016x}"))
    }

    /// The reverse of [`Self::name_of`]. Returns `None` for the name of any other job.
    pub fn restore_id_of(name: &str) -> Option<u64> {
        JobKind::UserRestore.number_in(name, 16)
    }

    /// Returns the name by which `cirrus jobs` knows this job.
    pub fn name(&self) -> String {
        Self::name_of(self.restore_id)
    }

    /// Says how far a job is.
    pub fn progress_text(&self) -> String {
        let users = counted(self.user_count, "user");
        format!("{} of {users} restored", self.finished_count)
    }

    /// Returns the failure for an id that the catalog does not have.
    pub fn unknown(restore_id: u64) -> Failure {
        let name = Self::name_of(restore_id);
        let problem = format!("{name} is not among the latest restores: see `cirrus jobs`");
        Failure::invalid_field("restore_id", problem)
    }

    /// Returns why the job has ended early; `None` if it is running or done.
    pub fn failure(&self) -> Option<Failure> {
        match self.state() {
            RestoreState::Failed => {
                let reason = Reason::parse(&self.failure_reason).unwrap_or(Reason::Internal);
                Some(Failure::new(reason, self.problem.clone()))
            }
            RestoreState::Cancelled => {
                let text = format!(
                    "{} was cancelled; start a new restore if you still need the data",
                    self.name()
                );
                Some(refused(text))
            }
            _ => None,
        }
    }
}

impl StoredUserRestore {
    /// Returns the id of the restore.
    pub fn restore_id(&self) -> u64 {
        self.job.as_ref().map_or(0, |job| job.restore_id)
    }

    /// Returns the state of the job.
    pub fn state(&self) -> RestoreState {
        let job = self.job.as_ref();
        job.map_or(RestoreState::Unspecified, UserRestoreJob::state)
    }

    /// Whether the job has not ended.
    pub fn is_running(&self) -> bool {
        self.state() == RestoreState::Running
    }

    /// Whether this attempt is the one that may change users.
    pub fn is_held_by(&self, attempt: u32) -> bool {
        self.is_running() && self.attempt == attempt && !self.has_given_up
    }

    /// Returns the job, to change it.
    pub fn job_mut(&mut self) -> &mut UserRestoreJob {
        self.job.get_or_insert_default()
    }
}
