//! The jobs that `ListJobs` returns.

use std::fmt::Display;

use crate::v1::{Job, JobKind, JobState};

impl Job {
    /// Creates a job's description, without any progress.
    pub fn new(name: impl Into<String>, kind: JobKind, state: JobState) -> Job {
        Job {
            name: name.into(),
            kind: kind.into(),
            state: state.into(),
            ..Job::default()
        }
    }

    /// Whether the job is done or cancelled. A failed job still waits for an operator.
    pub fn has_ended(&self) -> bool {
        matches!(self.state(), JobState::Done | JobState::Cancelled)
    }
}

impl JobKind {
    /// Returns what the names of such jobs begin with. For the moves, that is the whole name.
    pub fn prefix(self) -> &'static str {
        match self {
            JobKind::Restore => "restore-",
            JobKind::ArchiveBackup => "backup-",
            JobKind::SingleBackup => "single-backup-",
            JobKind::Moves => "moves",
            JobKind::UserRestore => "restore-user-",
            JobKind::Backfill => "backfill-",
            JobKind::Rollout => "rollout-",
            JobKind::Timers => "timers-",
            JobKind::Unspecified => "",
        }
    }

    /// Returns the name by which `cirrus jobs` knows a job of this kind.
    pub fn name_of(self, id: impl Display) -> String {
        format!("{}{id}", self.prefix())
    }

    /// Returns the number in a job's name; `None` for the name of any other job.
    pub(crate) fn number_in(self, name: &str, radix: u32) -> Option<u64> {
        let digits = name.strip_prefix(self.prefix())?;
        u64::from_str_radix(digits, radix)
            .ok()
            .filter(|id| *id != 0)
    }
}
