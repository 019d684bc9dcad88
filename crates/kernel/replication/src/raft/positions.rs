//! Remembers places in a replica's log from which a reader can begin, and passes on the entries
//! that are applied.
//!
//! A reader must skip the same proposals as the state machine, so it needs the fence at its first
//! entry. The state machine knows it for all that it has applied since it was opened.

use std::collections::VecDeque;

use cirrus_proto::internal::v1::{LogCursor, LoggedProposal};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// Two earlier positions are at most this many entries or bytes apart, so that even the short log
/// of a quiet shard has several.
const STEP: u64 = 256;
const STEP_BYTES: usize = 128 << 10;
/// If a log is longer than these cover, a reader searches its beginning for a position.
const EARLIER_MAX: usize = 1024;
/// If this many batches wait for the subscriber, it misses the next ones, and reads them from the
/// log.
const BATCHES_MAX: usize = 16;

/// The entries that one write has applied.
pub(crate) struct AppliedBatch {
    /// The batch has all proposals that took effect after this entry.
    pub(crate) after_index: u64,
    pub(crate) proposals: Vec<LoggedProposal>,
    pub(crate) end: LogCursor,
}

#[derive(Default)]
pub(crate) struct Positions {
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    applied: LogCursor,
    earlier: VecDeque<LogCursor>,
    /// The size of the proposals after the last of these.
    later_bytes: usize,
    subscriber: Option<mpsc::Sender<AppliedBatch>>,
}

impl Positions {
    /// Records the position of a state that was opened or installed.
    pub(crate) fn reset(&self, applied: LogCursor) {
        *self.known.lock() = Known {
            applied,
            earlier: VecDeque::from([applied]),
            ..Known::default()
        };
    }

    /// Passes on all batches after the returned index, until the receiver is closed. Replaces an
    /// earlier subscriber.
    pub(crate) fn subscribe(&self) -> (u64, mpsc::Receiver<AppliedBatch>) {
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        let mut known = self.known.lock();
        known.subscriber = Some(sender);
        (known.applied.index, batches)
    }

    pub(crate) fn has_subscriber(&self) -> bool {
        self.known.lock().subscriber.is_some()
    }

    /// Records the position after a write, and passes its proposals to the subscriber. `proposals`
    /// are those since the last call; `None` if they were not collected, since there was no
    /// subscriber. `bytes` is their size in either case.
    pub(crate) fn advance(
        &self,
        applied: LogCursor,
        bytes: usize,
        proposals: Option<Vec<LoggedProposal>>,
    ) {
        let mut known = self.known.lock();
        let previous = std::mem::replace(&mut known.applied, applied);

        if let Some(subscriber) = &known.subscriber {
            // Without the proposals, the batch covers no entries, and the subscriber reads them
            // from the log.
            let after_index = match proposals {
                Some(_) => previous.index,
                None => applied.index,
            };
            let batch = AppliedBatch {
                after_index,
                proposals: proposals.unwrap_or_default(),
                end: applied,
            };
            // This fails if the subscriber is too slow, or has left.
            if subscriber.try_send(batch).is_err() {
                known.subscriber = None;
            }
        }

        known.later_bytes += bytes;
        if known.has_advanced_a_step() {
            known.remember();
        }
    }

    /// Returns the position after the last applied entry.
    pub(crate) fn applied(&self) -> LogCursor {
        self.known.lock().applied
    }

    /// Whether the remembered positions begin at or before this index.
    pub(crate) fn reach_back_to(&self, index: u64) -> bool {
        let known = self.known.lock();
        let oldest = known.earlier.front();
        oldest.is_some_and(|oldest| oldest.index <= index)
    }

    /// Returns the first remembered position at or after `index`, from which a reader can begin to
    /// read the log. If there is none, remembers and returns the current position.
    pub(crate) fn first_from(&self, index: u64) -> LogCursor {
        let mut known = self.known.lock();
        let found = known
            .earlier
            .iter()
            .find(|position| position.index >= index)
            .copied();
        match found {
            Some(position) => position,
            // Only the present position is late enough. It is remembered, since otherwise the log's
            // beginning would move on with each entry.
            None => known.remember(),
        }
    }
}

impl Known {
    /// Whether the present position is far enough from the last remembered one to be remembered.
    #[inline]
    fn has_advanced_a_step(&self) -> bool {
        let Some(last) = self.earlier.back() else {
            return true;
        };
        self.later_bytes >= STEP_BYTES || last.index + STEP <= self.applied.index
    }

    /// Adds the present position to the earlier ones, and returns it.
    fn remember(&mut self) -> LogCursor {
        if self.earlier.len() == EARLIER_MAX {
            self.earlier.pop_front();
        }
        self.earlier.push_back(self.applied);
        self.later_bytes = 0;
        self.applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(entries: u64, entry_bytes: usize) -> Positions {
        let positions = Positions::default();
        (1..=entries).for_each(|index| {
            positions.advance(
                LogCursor {
                    index,
                    ..LogCursor::default()
                },
                entry_bytes,
                None,
            )
        });
        positions
    }

    #[test]
    fn a_short_log_of_large_entries_can_be_read_nearly_from_its_beginning() {
        assert!((170..175).contains(&after(200, 30_000).first_from(170).index));
    }

    #[test]
    fn the_beginning_of_a_log_does_not_move_with_its_end() {
        let positions = after(200, 10);
        assert_eq!(positions.first_from(190).index, 200);
        positions.advance(
            LogCursor {
                index: 201,
                ..LogCursor::default()
            },
            10,
            None,
        );
        assert_eq!(positions.first_from(190).index, 200);
    }
}
