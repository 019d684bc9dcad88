//! Tells a read across shards whether what it has fetched from this shard has changed.
//!
//! The log is the only record of that, so writes pay nothing for it.

use std::ops::Range;
use std::sync::Arc;

use cirrus_kv::transactions::WatchedData;
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Validate, Validated};
use cirrus_storage::EncodedEntry;

use crate::shard::Shard;
use crate::shard::history::proposal_in;
use crate::shard::written_keys::entries_between;

/// Entries up to this size in all are looked at on the caller's thread, if they are in memory.
const BRIEF_BYTES_MAX: usize = 256 << 10;
/// If more than this was logged since the data was fetched, it counts as changed.
const SEARCHED_BYTES_MAX: usize = 16 << 20;

impl Shard {
    /// Answers a Validate from the entries that are applied now. The caller must have passed a read
    /// barrier, and waited for the locks on the data.
    ///
    /// # Errors
    /// INTERNAL if the log is unreadable.
    pub async fn validate(&self, query: &Validate) -> Result<Validated, Failure> {
        // This includes every effect that a Fetch can have seen.
        let applied = self.state.applied_log_id();
        let Some(head) = self.head_in_memory() else {
            return Ok(Validated::default());
        };
        let Some(indexes) = entries_between(query.since, applied) else {
            return Ok(Validated::default());
        };

        let is_unchanged = indexes.is_empty() || self.leave_alone(indexes, query).await?;
        Ok(Validated {
            is_unchanged,
            applied,
            clock_ms: head.clock_ms,
        })
    }

    /// Whether the entries with these indexes are known to leave a Validate's data alone.
    async fn leave_alone(&self, indexes: Range<u64>, query: &Validate) -> Result<bool, Failure> {
        let watched = WatchedData::of(query);
        if let Some(entries) = self.log.read_cached(indexes.clone(), BRIEF_BYTES_MAX)
            && are_all(&entries, &indexes)
        {
            return none_changes(&entries, &watched);
        }

        let log = self.log.clone();
        let search = move || {
            let entries = log.read(indexes.clone(), SEARCHED_BYTES_MAX)?;
            Ok(are_all(&entries, &indexes) && none_changes(&entries, &watched)?)
        };
        threads::spawn_blocking(search).await?
    }
}

/// Whether a read of the log has returned all entries that it asked for.
fn are_all(entries: &[Arc<EncodedEntry>], indexes: &Range<u64>) -> bool {
    entries.iter().map(|entry| entry.index).eq(indexes.clone())
}

/// Whether none of these entries has an effect on the watched data. A proposal that the replicas
/// have skipped counts like any other.
fn none_changes(entries: &[Arc<EncodedEntry>], watched: &WatchedData) -> Result<bool, Failure> {
    for entry in entries {
        let effects = proposal_in(entry)?.unwrap_or_default().effects;
        if effects.iter().any(|effect| watched.is_changed_by(effect)) {
            return Ok(false);
        }
    }
    Ok(true)
}
