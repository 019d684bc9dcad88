//! Reads whose answers may depend on when they run, because values expire.

use cirrus_proto::Failure;

use super::outcome::ReadOutcome;

/// The time that a read uses to decide whether a value has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadTime {
    /// The current time.
    Now,
    /// The shard's stored clock.
    Stored,
}

/// An answer that may depend on the time of the read.
pub(super) struct Timed {
    pub(super) answer: Result<ReadOutcome, Failure>,
    /// Whether the answer relies on an expiry that the shard's stored clock has not reached yet.
    pub(super) relies_on_clock: bool,
}
