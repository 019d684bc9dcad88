//! Measures how long a shard's leader evaluates commands, for each half of its slots.

use std::time::Duration;

use cirrus_kv::slots_of_command;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::v1::SlotRange;
use parking_lot::Mutex;

/// The time that a shard has spent on commands.
#[derive(Default)]
pub struct Load {
    /// `None` until the first call of [`Load::take`] has said where the slots are divided.
    measurement: Mutex<Option<Measurement>>,
}

/// The time that was spent on each side of a division of the slots.
struct Measurement {
    upper_slots: SlotRange,
    lower_time: Duration,
    upper_time: Duration,
}

impl Load {
    /// Counts a batch. Its first command stands for all of them, which is right on average.
    pub(crate) fn record(&self, first: &Command, took: Duration) {
        let mut guard = self.measurement.lock();
        let Some(measurement) = &mut *guard else {
            return;
        };
        let Some(slots) = slots_of_command(first).next() else {
            return;
        };

        if measurement.upper_slots.covers(slots) {
            measurement.upper_time += took;
        } else {
            measurement.lower_time += took;
        }
    }

    /// Returns the times for the other slots and for the `upper` ones, since the last call, and
    /// begins a new measurement. Both are zero unless the last call named the same slots.
    pub fn take(&self, upper: SlotRange) -> [Duration; 2] {
        let fresh = Measurement {
            upper_slots: upper,
            lower_time: Duration::ZERO,
            upper_time: Duration::ZERO,
        };
        let ended = self.measurement.lock().replace(fresh);

        match ended {
            Some(ended) if ended.upper_slots == upper => [ended.lower_time, ended.upper_time],
            _ => [Duration::ZERO; 2],
        }
    }
}
