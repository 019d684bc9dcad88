//! The jobs that call a procedure for each user.

use crate::v1::{Backfill, BackfillState, JobKind};
use crate::{Failure, counted};

impl Backfill {
    /// Says how far a backfill is.
    pub fn progress_text(&self) -> String {
        let changed = counted(self.changed, "user");
        let verb = if self.dry_run {
            "would change"
        } else {
            "changed"
        };
        format!(
            "{changed} {verb}, {} unchanged, {} failed",
            self.unchanged, self.failed
        )
    }

    /// Says what keeps a backfill from going on; empty if nothing does.
    pub fn problem_text(&self) -> String {
        if self.state() == BackfillState::Stopped {
            let name = Backfill::name_of(self.id);
            let cause = match self.failed {
                0 => "a recovery or a restore has stopped the backfill",
                _ => "users have failed",
            };
            return format!("{cause}: see `cirrus jobs follow {name}`");
        }
        if self.waiting_reason.is_empty() {
            return String::new();
        }
        format!("waiting after {}", self.waiting_reason)
    }

    /// Returns the name by which `cirrus jobs` knows the backfill with an id.
    pub fn name_of(backfill_id: u64) -> String {
        JobKind::Backfill.name_of(backfill_id)
    }

    /// The reverse of [`Self::name_of`]. Returns `None` for the name of any other job.
    pub fn id_of(name: &str) -> Option<u64> {
        JobKind::Backfill.number_in(name, 10)
    }

    /// Returns the failure for an id that the catalog does not have.
    pub fn unknown(backfill_id: u64) -> Failure {
        let name = Self::name_of(backfill_id);
        let problem = format!("{name} is not among the latest backfills: see `cirrus jobs`");
        Failure::invalid_field("backfill_id", problem)
    }

    /// Whether the backfill is done or cancelled, and so never runs again.
    pub fn has_ended(&self) -> bool {
        matches!(self.state(), BackfillState::Done | BackfillState::Cancelled)
    }
}
