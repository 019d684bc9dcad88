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

struct Measurement {
    upper_slots: SlotRange,
    busy: BusyTime,
}

/// The time that was spent on each side of a division of the slots.
#[derive(Clone, Copy, Debug, Default)]
pub struct BusyTime {
    /// For commands whose first key is in the lower half.
    pub lower: Duration,
    /// For commands whose first key is in the upper half.
    pub upper: Duration,
    /// The part of both that was spent on commands which have also used the other half.
    pub across: Duration,
}

impl Load {
    /// Counts a batch. Its first command stands for all of them, which is right on average.
    /// `across` is the part of its time for commands that have used both halves.
    pub(crate) fn record(&self, first: &Command, took: Duration, across: Duration) {
        let mut guard = self.measurement.lock();
        let Some(measurement) = &mut *guard else {
            return;
        };
        let Some(slots) = slots_of_command(first).next() else {
            return;
        };

        if measurement.upper_slots.covers(slots) {
            measurement.busy.upper += took;
        } else {
            measurement.busy.lower += took;
        }
        measurement.busy.across += across;
    }

    /// Returns the times for the `upper` slots and for the others, since the last call, and begins
    /// a new measurement. All are zero unless the last call named the same slots.
    pub fn take(&self, upper: SlotRange) -> BusyTime {
        let fresh = Measurement {
            upper_slots: upper,
            busy: BusyTime::default(),
        };
        let ended = self.measurement.lock().replace(fresh);

        match ended {
            Some(ended) if ended.upper_slots == upper => ended.busy,
            _ => BusyTime::default(),
        }
    }
}
