//! Counts how the arrivals of an open loop have ended.

use std::time::{Duration, Instant};

use cirrus_proto::Reason;

use crate::recorder::{OperationError, Recorder, Window};

/// The arrivals that were planned inside the window, by their ends. Each counts exactly once.
pub(super) struct Tally {
    window: Window,
    /// Succeeded within the deadline.
    pub(super) useful: u64,
    /// Failed without an effect, for another reason than the deadline.
    pub(super) refused: u64,
    /// Succeeded after the deadline, or ran out of time without an effect.
    pub(super) late: u64,
    /// Failed, and may have taken effect.
    pub(super) unknown: u64,
    /// Never sent, since the generator could not keep up.
    pub(super) skipped: u64,
    /// The latencies of the useful answers, and the errors by kind.
    pub(super) recorder: Recorder,
}

impl Tally {
    pub(super) fn new(window: Window) -> Tally {
        Tally {
            window,
            useful: 0,
            refused: 0,
            late: 0,
            unknown: 0,
            skipped: 0,
            recorder: Recorder::new(),
        }
    }

    /// Returns the number of requests that were sent.
    pub(super) fn offered(&self) -> u64 {
        self.useful + self.refused + self.late + self.unknown
    }

    pub(super) fn note_skipped(&mut self, planned: Instant) {
        if planned >= self.window.start {
            self.skipped += 1;
        }
    }

    /// Records the end of the request whose arrival was planned for this time.
    pub(super) fn note(
        &mut self,
        planned: Instant,
        deadline: Duration,
        ended: Instant,
        outcome: &Result<(), OperationError>,
    ) {
        if planned < self.window.start {
            return;
        }

        let latency = ended - planned;
        match outcome {
            Ok(()) if latency <= deadline => {
                self.useful += 1;
                self.recorder.note_latency(latency);
            }
            Ok(()) => self.late += 1,
            Err(error) => self.note_error(error),
        }
    }

    fn note_error(&mut self, error: &OperationError) {
        self.recorder.note_error(error);
        if error.outcome_unknown {
            self.unknown += 1;
        } else if error.kind == Reason::DeadlineExceeded.as_str() {
            self.late += 1;
        } else {
            self.refused += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(1);

    #[test]
    fn each_arrival_after_the_warm_up_counts_once_by_its_end() {
        let window = Window::after(DEADLINE, DEADLINE);
        let mut tally = Tally::new(window);
        let lost = OperationError {
            outcome_unknown: true,
            ..OperationError::new("MAILBOX_FULL", "after a lost attempt")
        };
        let ends = [
            (DEADLINE, Ok(())),
            (2 * DEADLINE, Ok(())),
            (DEADLINE, Err(OperationError::new("DEADLINE_EXCEEDED", ""))),
            (DEADLINE, Err(OperationError::new("MAILBOX_FULL", ""))),
            (DEADLINE, Err(lost)),
        ];
        for planned in [window.start - DEADLINE / 2, window.start] {
            tally.note_skipped(planned);
            for (latency, outcome) in &ends {
                tally.note(planned, DEADLINE, planned + *latency, outcome);
            }
        }

        let counts = [
            tally.useful,
            tally.late,
            tally.refused,
            tally.unknown,
            tally.skipped,
        ];
        assert_eq!(counts, [1, 2, 1, 1, 1]);
        assert_eq!(tally.offered(), 5);
        assert_eq!(tally.recorder.latencies().len(), 1);
    }
}
