//! Counts how long each user has occupied the executor, so that a burst of one user's commands
//! delays others by a slice, not by its sum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

/// How long a user's commands are evaluated before those of the others get their turn.
pub(crate) const TIME_SLICE: Duration = Duration::from_millis(20);
/// Quicker commands are not worth counting: a whole mailbox of them takes only a few slices.
const COUNTED_FROM: Duration = Duration::from_micros(30);
/// Once this many users have begun a slice, all of them begin anew.
const USERS_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct TimeSlices {
    used: BTreeMap<Bytes, Duration>,
    exhausted: BTreeSet<Bytes>,
    /// The users in `exhausted` who are not queued for their next slice yet.
    newly_exhausted: Vec<Bytes>,
}

impl TimeSlices {
    #[inline]
    pub(super) fn counts(took: Duration) -> bool {
        took >= COUNTED_FROM
    }

    /// Adds to the time that a user has used of its slice, and notes if that exhausts the slice.
    pub(super) fn charge(&mut self, user: &[u8], took: Duration) {
        // Commands without a user are the cluster's own, such as the release of locks.
        if user.is_empty() || self.is_exhausted(user) {
            return;
        }
        if self.used.len() >= USERS_MAX {
            self.used.clear();
        }

        // Taking the entry out reuses its key, so a user's name is copied only once for each slice.
        let (user, used_before) = match self.used.remove_entry(user) {
            Some(entry) => entry,
            None => (Bytes::copy_from_slice(user), Duration::ZERO),
        };
        let used = used_before + took;
        if used < TIME_SLICE {
            self.used.insert(user, used);
        } else {
            self.exhausted.insert(user.clone());
            self.newly_exhausted.push(user);
        }
    }

    pub(super) fn is_exhausted(&self, user: &[u8]) -> bool {
        self.exhausted.contains(user)
    }

    pub(super) fn is_any_exhausted(&self) -> bool {
        !self.exhausted.is_empty()
    }

    pub(super) fn take_newly_exhausted(&mut self) -> Option<Bytes> {
        self.newly_exhausted.pop()
    }

    pub(super) fn renew(&mut self, user: &[u8]) {
        self.exhausted.remove(user);
    }
}
