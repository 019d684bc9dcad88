//! Remembers places in a replica's log from which a reader can begin, and passes on the entries that are applied.
//!
//! A reader must skip the same proposals as the state machine, so it needs the fence at its first entry. Only the state machine knows it.

use std::collections::VecDeque;

use cirrus_proto::internal::v1::{LogCursor, LoggedProposal};
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// The distance between two earlier positions, in entries, and their maximum number.
const STEP: u64 = 256;
const EARLIER_MAX: usize = 512;
/// If this many batches wait for the subscriber, it misses the next ones, and reads them from the log.
const BATCHES_MAX: usize = 16;

/// The entries that one write has applied.
pub(crate) struct AppliedBatch {
    /// The batch has all proposals that took effect after this entry.
    pub(crate) after_index: u64,
    pub(crate) proposals: Vec<LoggedProposal>,
    pub(crate) end: LogCursor,
}

#[derive(Default)]
pub(crate) struct Positions(Mutex<Known>);

#[derive(Default)]
struct Known {
    applied: LogCursor,
    earlier: VecDeque<LogCursor>,
    subscriber: Option<mpsc::Sender<AppliedBatch>>,
}

impl Positions {
    /// Records the position of a state that was opened or installed.
    pub(crate) fn reset(&self, applied: LogCursor) {
        *self.0.lock() = Known { applied, earlier: VecDeque::from([applied]), subscriber: None };
    }

    /// Passes on all batches after the returned index, until the receiver is closed. Replaces an earlier subscriber.
    pub(crate) fn subscribe(&self) -> (u64, mpsc::Receiver<AppliedBatch>) {
        let ((sender, batches), mut known) = (mpsc::channel(BATCHES_MAX), self.0.lock());
        known.subscriber = Some(sender);
        (known.applied.index, batches)
    }

    pub(crate) fn has_subscriber(&self) -> bool {
        self.0.lock().subscriber.is_some()
    }

    /// `proposals` are those since the last call; `None` if they were not collected, since there was no subscriber.
    pub(crate) fn advance(&self, applied: LogCursor, proposals: Option<Vec<LoggedProposal>>) {
        let mut known = self.0.lock();
        let before = std::mem::replace(&mut known.applied, applied);
        known.subscriber.take_if(|subscriber| {
            let after_index = if proposals.is_some() { before.index } else { applied.index };
            subscriber
                .try_send(AppliedBatch { after_index, proposals: proposals.unwrap_or_default(), end: applied })
                .is_err()
        });
        if known.earlier.back().is_none_or(|last| last.index + STEP <= applied.index) {
            if known.earlier.len() == EARLIER_MAX {
                known.earlier.pop_front();
            }
            known.earlier.push_back(applied);
        }
    }

    /// Returns the position after the last applied entry.
    pub(crate) fn applied(&self) -> LogCursor {
        self.0.lock().applied
    }

    /// Returns the first known position at or after an index.
    pub(crate) fn first_from(&self, index: u64) -> LogCursor {
        let known = self.0.lock();
        known.earlier.iter().find(|position| position.index >= index).copied().unwrap_or(known.applied)
    }
}
