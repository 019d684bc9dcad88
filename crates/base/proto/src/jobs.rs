//! The jobs that `ListJobs` returns.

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
