//! Keeps the entries that subscriptions have read and not sent yet, within one bound for the whole
//! node.
//!
//! A subscription leaves them here while its client takes a message. If the client takes too long,
//! others push them out, and the subscription reads them again. Ten thousand clients that do not
//! read therefore cost no more memory than a few.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use cirrus_kv::effect;
use cirrus_proto::internal::v1::{CommandRecord, Effect, LogSegment, LoggedProposal};
use parking_lot::Mutex;

const BYTES_MAX: usize = 64 << 20;

/// Consecutive entries of one shard, without some that the reader does not want.
pub(super) struct Entries {
    pub(super) entries: VecDeque<Arc<LoggedProposal>>,
    /// Where they end. It has no entries of its own.
    pub(super) end: LogSegment,
}

impl From<LogSegment> for Entries {
    fn from(mut end: LogSegment) -> Entries {
        Entries {
            entries: std::mem::take(&mut end.entries)
                .into_iter()
                .map(Arc::new)
                .collect(),
            end,
        }
    }
}

/// Estimates the memory that an entry takes.
pub(super) fn memory_bytes(entry: &LoggedProposal) -> usize {
    let of_effect = |one: &Effect| {
        size_of::<Effect>()
            + one.key.len()
            + effect::value_after(one).map_or(0, |value| value.len())
    };
    let parts = entry.proposal.iter().map(|proposal| {
        proposal.effects.iter().map(of_effect).sum::<usize>()
            + proposal.commands.len() * size_of::<CommandRecord>()
    });
    size_of::<LoggedProposal>() + parts.sum::<usize>()
}

#[derive(Default)]
pub(super) struct Unsent(Mutex<UnsentEntries>);

#[derive(Default)]
struct UnsentEntries {
    /// The oldest come first. Each has its size.
    by_number: BTreeMap<u64, (Entries, usize)>,
    bytes: usize,
    last_number: u64,
}

/// The claim to entries that were left with [`Unsent`]. Dropping it frees them.
pub(super) struct Ticket {
    unsent: Arc<Unsent>,
    number: u64,
}

impl Unsent {
    /// `bytes` is the entries' size, or more.
    pub(super) fn keep(self: &Arc<Self>, entries: Entries, bytes: usize) -> Ticket {
        let kept = &mut *self.0.lock();
        while kept.bytes + bytes > BYTES_MAX
            && let Some((_, (_, oldest_bytes))) = kept.by_number.pop_first()
        {
            kept.bytes -= oldest_bytes;
        }
        kept.last_number += 1;
        kept.bytes += bytes;
        kept.by_number.insert(kept.last_number, (entries, bytes));
        Ticket {
            unsent: self.clone(),
            number: kept.last_number,
        }
    }
}

impl Ticket {
    /// Returns the entries and their size, unless they were pushed out.
    pub(super) fn redeem(&self) -> Option<(Entries, usize)> {
        let kept = &mut *self.unsent.0.lock();
        kept.by_number
            .remove(&self.number)
            .inspect(|(_, bytes)| kept.bytes -= bytes)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.redeem();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_that_have_waited_longest_make_room() {
        let unsent = Arc::new(Unsent::default());
        let tickets = [(); 3].map(|()| unsent.keep(LogSegment::default().into(), BYTES_MAX / 2));
        assert!(tickets[0].redeem().is_none() && tickets[1].redeem().is_some());
        drop(tickets);
        assert_eq!(unsent.0.lock().bytes, 0);
    }
}
