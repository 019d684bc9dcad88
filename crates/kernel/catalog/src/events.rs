//! Stores the latest events, which tell operators how the layout and the backups have changed.
//!
//! | key | value |
//! | --- | --- |
//! | `event/` + the event's number modulo [`EVENTS_MAX`], big-endian | `ClusterEvent` |
//! | `last-event` | the last event's number, as a protobuf `UInt64Value` |

use cirrus_kv::{Transaction, View};
use cirrus_proto::Failure;
use cirrus_proto::v1::ClusterEvent;

use super::reads::{Committed, Reads, decode, read_messages, write_message};

const LAST_EVENT_KEY: &[u8] = b"last-event";
const EVENT_PREFIX: &[u8] = b"event/";
const EVENTS_MAX: u64 = 1000;
const EVENT_CHARACTERS_MAX: usize = 500;

/// Returns the kept events, from the oldest to the latest.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn events(view: &dyn View) -> Result<Vec<ClusterEvent>, Failure> {
    let mut events: Vec<ClusterEvent> = read_messages(&Committed(view), EVENT_PREFIX, "event")?;

    // The keys form a ring, so their order is not that of the events.
    events.sort_by_key(|event| event.number);
    Ok(events)
}

/// Adds events. Each one replaces the oldest, once [`EVENTS_MAX`] are stored.
pub(super) fn record(texts: &[String], transaction: &mut Transaction<'_>) -> Result<(), Failure> {
    if texts.is_empty() {
        return Ok(());
    }

    let last_number = Reads::get(transaction, LAST_EVENT_KEY)?.unwrap_or_default();
    let mut number: u64 = decode("last event", last_number)?;
    for text in texts {
        number += 1;
        let text = text.chars().take(EVENT_CHARACTERS_MAX).collect();
        let event = ClusterEvent {
            number,
            at_ms: transaction.head().clock_ms,
            text,
        };
        let key = [EVENT_PREFIX, &(number % EVENTS_MAX).to_be_bytes()].concat();
        write_message(key, &event, transaction)?;
    }

    write_message(LAST_EVENT_KEY, &number, transaction)
}
