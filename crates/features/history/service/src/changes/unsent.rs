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
    fn from(mut segment: LogSegment) -> Entries {
        let entries = std::mem::take(&mut segment.entries);
        Entries {
            entries: entries.into_iter().map(Arc::new).collect(),
            end: segment,
        }
    }
}

/// Estimates the memory that an entry takes.
pub(super) fn memory_bytes(entry: &LoggedProposal) -> usize {
    let mut bytes = size_of::<LoggedProposal>();
    let Some(proposal) = &entry.proposal else {
        return bytes;
    };
    for effect in &proposal.effects {
        let value_bytes = effect::value_after(effect).map_or(0, |value| value.len());
        bytes += size_of::<Effect>() + effect.key.len() + value_bytes;
    }
    bytes + proposal.commands.len() * size_of::<CommandRecord>()
}

/// Entries that wait to be sent.
pub(super) struct SizedEntries {
    pub(super) entries: Entries,
    /// Their size, or more.
    pub(super) bytes: usize,
}

#[derive(Default)]
pub(super) struct Unsent(Mutex<UnsentEntries>);

#[derive(Default)]
struct UnsentEntries {
    /// The oldest come first.
    by_number: BTreeMap<u64, SizedEntries>,
    bytes: usize,
    last_number: u64,
}

/// The claim to entries that were left with [`Unsent`]. Dropping it frees them.
pub(super) struct Ticket {
    unsent: Arc<Unsent>,
    number: u64,
}

impl Unsent {
    /// Stores entries until their ticket is redeemed, and pushes the oldest ones out to make room.
    /// `bytes` is the entries' size, or more.
    pub(super) fn keep(self: &Arc<Self>, entries: Entries, bytes: usize) -> Ticket {
        let state = &mut *self.0.lock();
        while state.bytes + bytes > BYTES_MAX
            && let Some((_, oldest)) = state.by_number.pop_first()
        {
            state.bytes -= oldest.bytes;
        }

        state.last_number += 1;
        let number = state.last_number;
        state.bytes += bytes;
        state
            .by_number
            .insert(number, SizedEntries { entries, bytes });
        Ticket {
            unsent: self.clone(),
            number,
        }
    }
}

impl Ticket {
    /// Takes the entries back, unless they were pushed out.
    pub(super) fn redeem(&self) -> Option<SizedEntries> {
        let state = &mut *self.unsent.0.lock();
        let redeemed = state.by_number.remove(&self.number)?;
        state.bytes -= redeemed.bytes;
        Some(redeemed)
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
