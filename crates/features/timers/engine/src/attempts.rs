//! Records the failures of handlers, and decides when they are tried again.

use cirrus_kv::Transaction;
use cirrus_kv::tables::timer_keys::NOT_DUE;
use cirrus_kv::timers::{Timer, queue_of};
use cirrus_proto::internal::v1::{StoredTimer, TimerOutcome};
use cirrus_proto::v1::{self, TimerState};
use cirrus_proto::{Failure, Reason};

use crate::ATTEMPTS_MAX;

/// The pause after the first failure. It doubles with each further one.
const BACKOFF_MIN_MS: u64 = 1000;
const BACKOFF_MAX_MS: u64 = 60 * 60 * 1000;
/// The longest pause after an attempt that does not count. It grows with the delay, since each
/// attempt writes the record again.
const POSTPONED_MAX_MS: u64 = 60 * 1000;
/// That pause is the delay so far, divided by this.
const POSTPONED_DIVISOR: u64 = 8;
/// Maximum size of the failure that a record keeps, in bytes: of its message and its details.
const FAILURE_BYTES_MAX: usize = 4096;
/// The end of a message that was longer.
const ELLIPSIS: char = '…';

/// Records a failure of the handler, and schedules the next attempt, or gives up after too many. A
/// transient failure does not count as an attempt. Nor does a full queue, which only needs time to
/// deliver.
pub fn fail(timer: Timer, transaction: &mut Transaction<'_>, failure: Failure) -> TimerOutcome {
    let counts_as_attempt = failure.is_permanent() && failure.reason != Reason::TimersFull;
    let now_ms = transaction.now_ms();

    timer.update(transaction, |stored| {
        if stored.failure.is_none() {
            stored.failing_since_ms = now_ms;
        }
        stored.failure = Some(shortened(failure.into()));
        stored.state = TimerState::Retrying.into();

        if counts_as_attempt {
            count_attempt(stored, now_ms)
        } else {
            postpone(stored, now_ms)
        }
    })
}

/// Counts a failed attempt, and sets the time of the next one, unless it was the last.
fn count_attempt(stored: &mut StoredTimer, now_ms: u64) -> TimerOutcome {
    stored.attempts += 1;
    if stored.attempts >= ATTEMPTS_MAX {
        stored.state = TimerState::Failed.into();
        stored.due_at_ms = NOT_DUE;
        return TimerOutcome::SetAside;
    }

    let doublings = stored.attempts - 1;
    let backoff_ms = (BACKOFF_MIN_MS << doublings).min(BACKOFF_MAX_MS);
    stored.due_at_ms = now_ms + backoff_ms;
    TimerOutcome::Failed
}

/// Sets the time of the next attempt, after one that does not count. The pause grows with the time
/// since the first failure.
fn postpone(stored: &mut StoredTimer, now_ms: u64) -> TimerOutcome {
    let failing_ms = now_ms.saturating_sub(stored.failing_since_ms);
    let pause_ms = (failing_ms / POSTPONED_DIVISOR).clamp(BACKOFF_MIN_MS, POSTPONED_MAX_MS);
    stored.due_at_ms = now_ms + pause_ms;
    TimerOutcome::Postponed
}

/// Forgets a timer's failures, and makes it wait like a new one. A message that is not the first of
/// its queue becomes due only after the earlier ones.
pub(crate) fn retry(timer: Timer, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    let due_at_ms = match queue_of(transaction, &timer.id)? {
        Some(queue) if queue.first_sequence != timer.id.sequence => NOT_DUE,
        Some(_) => transaction.now_ms(),
        None => timer.stored.at_ms.max(transaction.now_ms()),
    };

    timer.update(transaction, |stored| {
        stored.state = TimerState::Waiting.into();
        stored.attempts = 0;
        stored.failure = None;
        stored.failing_since_ms = 0;
        stored.due_at_ms = due_at_ms;
    });
    Ok(())
}

/// Bounds the size of a failure in a record: shortens its message, and keeps the details that fit
/// behind it. The procedure's own reason is always among them, if it is not too long itself.
pub(crate) fn shortened(mut failure: v1::Failure) -> v1::Failure {
    const OWN_REASON: &str = "procedure_reason";
    const REASON_BYTES_MAX: usize = 256;

    let reason_bytes = failure.reason.floor_char_boundary(REASON_BYTES_MAX);
    failure.reason.truncate(reason_bytes);
    if failure.message.len() > FAILURE_BYTES_MAX {
        let kept_max = FAILURE_BYTES_MAX - ELLIPSIS.len_utf8();
        let message_bytes = failure.message.floor_char_boundary(kept_max);
        failure.message.truncate(message_bytes);
        failure.message.push(ELLIPSIS);
    }

    // Sorted, so that the same details are kept whatever the order of the map.
    let mut details = Vec::from_iter(std::mem::take(&mut failure.metadata));
    details.sort();

    let mut bytes_left = FAILURE_BYTES_MAX - failure.message.len();
    for (name, value) in details {
        let bytes = name.len() + value.len();
        let is_own_reason = name == OWN_REASON && value.len() <= REASON_BYTES_MAX;
        if is_own_reason || bytes <= bytes_left {
            bytes_left = bytes_left.saturating_sub(bytes);
            failure.metadata.insert(name, value);
        }
    }
    failure
}
