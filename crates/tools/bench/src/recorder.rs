//! Records latencies and errors.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Errors of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorTally {
    /// Number of errors.
    pub count: u64,
    /// The first error's message.
    pub example: String,
}

/// A failed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OperationError {
    /// The kind of error, in capitals: for example a reason, a status code, or a name that the
    /// bench itself defines. Errors are counted by kind.
    pub(crate) kind: Cow<'static, str>,
    /// The human-readable message.
    pub(crate) message: String,
    /// The pause that the target asks for.
    pub(crate) retry_after: Option<Duration>,
    /// Whether Cirrus's client has reported that the operation may have taken effect.
    pub(crate) outcome_unknown: bool,
}

impl OperationError {
    pub(crate) fn new(kind: impl Into<Cow<'static, str>>, message: impl ToString) -> Self {
        OperationError {
            kind: kind.into(),
            message: message.to_string(),
            retry_after: None,
            outcome_unknown: false,
        }
    }
}

/// The measured period. An operation counts if it ends inside it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) start: Instant,
    pub(crate) end: Instant,
}

impl Window {
    pub(crate) fn after(warmup: Duration, length: Duration) -> Window {
        let start = Instant::now() + warmup;
        Window {
            start,
            end: start + length,
        }
    }
}

/// One client's measurements. They are merged once all clients have finished.
#[derive(Clone, Debug)]
pub(crate) struct Recorder {
    /// Latencies of the operations that ended inside the window, in nanoseconds.
    latencies: Histogram<u32>,
    /// Number of successful operations, including those of the warm-up.
    succeeded: u64,
    errors: BTreeMap<Cow<'static, str>, ErrorTally>,
    error_count: u64,
}

/// Maximum latency that can be recorded, in nanoseconds. Longer latencies are recorded as this
/// value.
const LATENCY_NS_MAX: u64 = 600_000_000_000;
/// With two digits, the error is below 1 %, and each client needs 15 KiB. The histograms of
/// hundreds of clients therefore stay in the processor's cache.
const SIGNIFICANT_DIGITS: u8 = 2;

impl Recorder {
    pub(crate) fn new() -> Recorder {
        let latencies = Histogram::new_with_bounds(1, LATENCY_NS_MAX, SIGNIFICANT_DIGITS)
            .expect("the constant bounds are valid: low >= 1, high >= 2 * low, digits <= 5");
        Recorder {
            latencies,
            succeeded: 0,
            errors: BTreeMap::new(),
            error_count: 0,
        }
    }

    /// Records an operation that ran from `began` to `ended`.
    pub(crate) fn note(
        &mut self,
        window: &Window,
        began: Instant,
        ended: Instant,
        outcome: Result<(), &OperationError>,
    ) {
        match outcome {
            Ok(()) => {
                self.succeeded += 1;
                if window.start <= ended && ended < window.end {
                    self.note_latency(ended - began);
                }
            }
            Err(error) => self.note_error(error),
        }
    }

    pub(crate) fn note_latency(&mut self, latency: Duration) {
        let latency_ns = u64::try_from(latency.as_nanos()).unwrap_or(LATENCY_NS_MAX);
        self.latencies.saturating_record(latency_ns);
    }

    pub(crate) fn note_error(&mut self, error: &OperationError) {
        self.error_count += 1;
        self.tally(error.kind.clone(), &error.message).count += 1;
    }

    /// Returns the tally for a kind of error. A new one gets `example` as its example.
    fn tally(&mut self, kind: Cow<'static, str>, example: &str) -> &mut ErrorTally {
        self.errors.entry(kind).or_insert_with(|| ErrorTally {
            count: 0,
            example: example.to_owned(),
        })
    }

    pub(crate) fn merge(&mut self, other: &Recorder) {
        self.latencies
            .add(&other.latencies)
            .expect("all recorders have the same bounds");
        self.succeeded += other.succeeded;
        self.error_count += other.error_count;
        for (kind, tally) in &other.errors {
            self.tally(kind.clone(), &tally.example).count += tally.count;
        }
    }

    pub(crate) fn latencies(&self) -> &Histogram<u32> {
        &self.latencies
    }

    pub(crate) fn succeeded(&self) -> u64 {
        self.succeeded
    }

    pub(crate) fn error_count(&self) -> u64 {
        self.error_count
    }

    pub(crate) fn errors(&self) -> BTreeMap<String, ErrorTally> {
        self.errors
            .iter()
            .map(|(kind, tally)| (kind.clone().into_owned(), tally.clone()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window() -> Window {
        Window::after(Duration::from_secs(1), Duration::from_secs(1))
    }

    fn note(recorder: &mut Recorder, window: &Window, ended_ms: u64, latency_ms: u64) {
        let ended = window.start + Duration::from_millis(ended_ms);
        recorder.note(
            window,
            ended - Duration::from_millis(latency_ms),
            ended,
            Ok(()),
        );
    }

    #[test]
    fn only_what_ends_inside_the_window_counts() {
        let window = window();
        let mut recorder = Recorder::new();
        recorder.note(
            &window,
            window.start - Duration::from_millis(20),
            window.start - Duration::from_millis(1),
            Ok(()),
        );
        note(&mut recorder, &window, 0, 5);
        note(&mut recorder, &window, 999, 5);
        note(&mut recorder, &window, 1000, 5);
        assert_eq!((recorder.latencies().len(), recorder.succeeded()), (2, 4));
    }

    #[test]
    fn merged_notes_hold_everyones_latencies_within_one_percent() {
        let window = window();
        let mut all = Recorder::new();
        for client in 0..10 {
            let mut recorder = Recorder::new();
            for step in 1..=100 {
                note(&mut recorder, &window, 500, client * 100 + step);
            }
            all.merge(&recorder);
        }
        let latencies = all.latencies();
        assert_eq!(latencies.len(), 1000);
        for (quantile, expected_ms) in [(0.5, 500.0), (0.9, 900.0), (0.99, 990.0), (1.0, 1000.0)] {
            let actual_ms = latencies.value_at_quantile(quantile) as f64 / 1e6;
            assert!(
                (actual_ms / expected_ms - 1.0).abs() < 0.01,
                "{quantile}: {actual_ms} ms"
            );
        }
    }

    #[test]
    fn errors_count_by_kind_and_in_the_warm_up_too() {
        let window = window();
        let mut first = Recorder::new();
        let mut second = Recorder::new();
        let refused = OperationError::new("MAILBOX_FULL", "full");
        first.note(
            &window,
            window.start - Duration::from_millis(2),
            window.start - Duration::from_millis(1),
            Err(&refused),
        );
        second.note(&window, window.start, window.start, Err(&refused));
        second.note(
            &window,
            window.start,
            window.start,
            Err(&OperationError::new("BROKEN", "reset")),
        );
        first.merge(&second);
        let expected = [
            (
                "BROKEN".to_owned(),
                ErrorTally {
                    count: 1,
                    example: "reset".to_owned(),
                },
            ),
            (
                "MAILBOX_FULL".to_owned(),
                ErrorTally {
                    count: 2,
                    example: "full".to_owned(),
                },
            ),
        ];
        assert_eq!(first.errors(), BTreeMap::from(expected));
        assert_eq!((first.error_count(), first.latencies().len()), (3, 0));
    }

    #[test]
    fn a_latency_beyond_the_bounds_is_kept_as_the_longest() {
        let window = window();
        let mut recorder = Recorder::new();
        let began = window.start;
        let window = Window {
            start: began,
            end: began + Duration::from_secs(4000),
        };
        recorder.note(&window, began, began + Duration::from_secs(3000), Ok(()));
        assert_eq!(recorder.latencies().len(), 1);
        assert!(recorder.latencies().max() >= LATENCY_NS_MAX);
    }
}
