//! Measures how long a shard's leader evaluates commands, for each half of its slots.

use std::time::Duration;

use cirrus_kv::slots_of_command;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::v1::SlotRange;
use parking_lot::Mutex;

/// The time that a shard has spent on commands.
#[derive(Default)]
pub struct Load(Mutex<Option<(SlotRange, [Duration; 2])>>);

impl Load {
    /// Counts a batch. Its first command stands for all of them, which is right on average.
    pub(crate) fn record(&self, first: &Command, took: Duration) {
        if let Some((upper, times)) = &mut *self.0.lock()
            && let Some(slot) = slots_of_command(first).next()
        {
            times[usize::from(upper.covers(slot))] += took;
        }
    }

    /// Returns the times for the other slots and for the `upper` ones, since the last call with the
    /// same slots.
    pub fn take(&self, upper: SlotRange) -> [Duration; 2] {
        let before = self.0.lock().replace((upper, Default::default()));
        before
            .filter(|(slots, _)| *slots == upper)
            .unwrap_or_default()
            .1
    }
}
