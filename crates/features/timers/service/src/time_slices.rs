//! Lets users take turns. In each pass through the due index, a user's handlers get one slice of
//! time, and the rest of them wait for the next pass. So one user's thousands of slow timers delay
//! another's by a slice, and not by their sum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

const SLICE_MIN: Duration = Duration::from_millis(20);
/// How many commands a user may start before one has shown how long they take.
const FIRST_COMMANDS: usize = 8;

#[derive(Default)]
struct User {
    /// The commands that it has started in this pass.
    started: usize,
    /// How long its recent handlers have taken.
    estimate: Option<Duration>,
    /// Until when its quota or its share is used up.
    paused_until: Option<Instant>,
}

impl User {
    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| until > now)
    }

    /// Returns how many of the user's commands fit into a slice. It is at least one, so that even
    /// a slow handler runs.
    fn commands_per(&self, slice: Duration) -> usize {
        let Some(estimate) = self.estimate else {
            return FIRST_COMMANDS;
        };
        let estimate_us = estimate.as_micros().max(1);
        (slice.as_micros() / estimate_us).max(1) as usize
    }
}

/// What the users of one shard have had of the current pass.
#[derive(Default)]
pub(crate) struct TimeSlices {
    slice: Duration,
    users: BTreeMap<Bytes, User>,
    /// The users who get nothing more in this pass. Their timers thus keep their order.
    skipped: Arc<BTreeSet<Bytes>>,
}

/// Returns a moving average in which the newest value counts an eighth.
pub(crate) fn averaged(estimate: Option<Duration>, took: Duration) -> Duration {
    estimate.map_or(took, |estimate| (estimate * 7 + took) / 8)
}

impl TimeSlices {
    /// Begins a pass through the due index, in which each user gets a new time slice. `reading` is
    /// the time that the last pass spent on reading the index. A slice is at least that long, since
    /// most of the time would otherwise go into reading.
    pub(crate) fn begin_pass(&mut self, reading: Duration, now: Instant) {
        self.slice = reading.max(SLICE_MIN);

        // Remember only the users who are still waiting for their turn.
        self.users
            .retain(|name, user| self.skipped.contains(name) || user.is_paused(now));

        let mut paused = BTreeSet::new();
        for (name, user) in &mut self.users {
            user.started = 0;
            if user.is_paused(now) {
                paused.insert(name.clone());
            }
        }
        self.skipped = Arc::new(paused);
    }

    /// Returns the users whose entries the rest of the pass leaves out.
    pub(crate) fn skipped(&self) -> Arc<BTreeSet<Bytes>> {
        self.skipped.clone()
    }

    /// Takes up to `wanted` commands out of a user's slice, and returns their number. A user who
    /// gets fewer is skipped for the rest of the pass.
    pub(crate) fn take(&mut self, name: &Bytes, wanted: usize) -> usize {
        if self.skipped.contains(name) {
            return 0;
        }

        let user = self.users.entry(name.clone()).or_default();
        let available = user.commands_per(self.slice).saturating_sub(user.started);
        let count = wanted.min(available);
        user.started += count;

        if count < wanted {
            self.skip(name);
        }
        count
    }

    /// Notes how long one of a user's handlers has taken.
    pub(crate) fn note_time(&mut self, name: &Bytes, took: Duration) {
        let user = self.users.entry(name.clone()).or_default();
        user.estimate = Some(averaged(user.estimate, took));
    }

    /// Leaves a user out until a time.
    pub(crate) fn pause(&mut self, name: &Bytes, until: Instant) {
        self.users.entry(name.clone()).or_default().paused_until = Some(until);
        self.skip(name);
    }

    /// Ends a user's pause, from the next pass on.
    pub(crate) fn resume(&mut self, name: &Bytes) {
        if let Some(user) = self.users.get_mut(name) {
            user.paused_until = None;
        }
    }

    /// Leaves a user out for the rest of the pass.
    pub(crate) fn skip(&mut self, name: &Bytes) {
        Arc::make_mut(&mut self.skipped).insert(name.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_gets_one_slice_in_each_pass_and_none_during_a_pause() {
        let mut slices = TimeSlices::default();
        let now = Instant::now();
        let [ada, eve] = ["ada", "eve"].map(Bytes::from);
        slices.begin_pass(Duration::ZERO, now);
        assert_eq!(
            [
                slices.take(&eve, 100),
                slices.take(&eve, 1),
                slices.take(&ada, 1)
            ],
            [FIRST_COMMANDS, 0, 1]
        );
        slices.note_time(&eve, Duration::from_millis(50));
        slices.begin_pass(Duration::ZERO, now);
        assert_eq!(slices.take(&eve, 100), 1);
        slices.begin_pass(Duration::from_millis(200), now);
        assert_eq!(slices.take(&eve, 100), 4);

        slices.pause(&ada, now + Duration::from_secs(1));
        slices.begin_pass(Duration::ZERO, now);
        assert_eq!(slices.take(&ada, 1), 0);
        slices.begin_pass(Duration::ZERO, now + Duration::from_secs(1));
        assert_eq!(slices.take(&ada, 1), 1);
    }
}
