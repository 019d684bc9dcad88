//! The jobs that call a procedure for each user.

use crate::Failure;
use crate::v1::{Backfill, BackfillState};

impl Backfill {
    /// Returns the name by which `cirrus jobs` knows the backfill with an id.
    pub fn name_of(backfill_id: u64) -> String {
        format!("backfill-{backfill_id}")
    }

    /// The reverse of [`Self::name_of`]. Returns `None` for the name of any other job.
    pub fn id_of(name: &str) -> Option<u64> {
        let digits = name.strip_prefix("backfill-")?;
        digits.parse().ok().filter(|id| *id != 0)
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
