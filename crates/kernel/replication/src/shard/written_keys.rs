//! Finds in the log which keys were written between two states, so that writes pay nothing for it.

use std::ops::{ControlFlow, Range};

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{LogId, Table};
use cirrus_storage::Coverage;
use prost::Message as _;

use super::Shard;
use super::history::proposal_in;

/// The size of the entries that are in memory at once, unless one is larger.
const READ_BYTES: usize = 1 << 20;

impl Shard {
    /// Visits the keys of `TABLE_DATA` that the entries after `since`, up to `applied`, may have
    /// written. Gives up if the log lacks one of them, after about `bytes_max`, or when `visit`
    /// breaks. Blocks the calling thread.
    ///
    /// # Errors
    /// INTERNAL if the log is unreadable.
    pub fn visit_written_keys(
        &self,
        since: Option<LogId>,
        applied: Option<LogId>,
        bytes_max: usize,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<Coverage, Failure> {
        let Some(mut unread) = entries_between(since, applied) else {
            return Ok(Coverage::GaveUp);
        };

        let mut read_bytes = 0;
        while !unread.is_empty() {
            let entries = self.log.read(unread.clone(), READ_BYTES)?;
            let is_purged = entries
                .first()
                .is_none_or(|first| first.index != unread.start);
            if is_purged || read_bytes > bytes_max {
                return Ok(Coverage::GaveUp);
            }

            for entry in &entries {
                let proposal = proposal_in(entry)?.unwrap_or_default();
                read_bytes += proposal.encoded_len();
                for effect in &proposal.effects {
                    if effect.table() == Table::Data && visit(&effect.key).is_break() {
                        return Ok(Coverage::GaveUp);
                    }
                }
            }
            unread.start += entries.len() as u64;
        }
        Ok(Coverage::Complete)
    }
}

/// Returns the indexes after `since`, up to `applied`. Returns `None` unless both are of one term,
/// since a recovery may have replaced the log in between.
pub(super) fn entries_between(since: Option<LogId>, applied: Option<LogId>) -> Option<Range<u64>> {
    let since = since?;
    let applied = applied?;
    let is_continuation = since.term == applied.term && since.index <= applied.index;
    is_continuation.then(|| since.index + 1..applied.index + 1)
}
