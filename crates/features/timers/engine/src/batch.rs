//! Fetches what a batch of messages needs from its sender's shard.
//!
//! To read an entry of another shard is to ask for it. So the first run of a batch asks for the
//! queues, the second one for their messages, and the third one delivers these.

use cirrus_kv::Transaction;
use cirrus_kv::tables::timer_keys::{record_key, usage_key};
use cirrus_kv::timers::queue_of;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{DeliverMessages, StoredMessageQueue, Table};
use cirrus_proto::v1::TimerId;

/// Maximum number of messages in a batch, and so of its receivers.
pub const MESSAGES_MAX: usize = 256;
/// A batch fetches no further message once it has about this many bytes of them.
const FETCHED_BYTES_MAX: u64 = 1 << 20;

/// A queue that a batch names.
#[derive(Clone, Debug)]
pub struct FetchedQueue {
    /// Its sender and its receiver.
    pub id: TimerId,
    /// How many of its first messages were fetched.
    pub fetched_count: u64,
    /// Whether it has further ones.
    pub has_more: bool,
}

/// What a batch may still fetch.
struct Room {
    count: u64,
    bytes: u64,
}

impl Room {
    /// Takes the room for as many of a queue's messages as fit, and returns their number.
    fn take(&mut self, queue: &StoredMessageQueue) -> u64 {
        let average_bytes = (queue.bytes / queue.count.max(1)).max(1);
        let fitting_count = self.bytes.div_ceil(average_bytes);
        let count = queue.count.min(self.count).min(fitting_count);

        self.count -= count;
        self.bytes = self.bytes.saturating_sub(count * average_bytes);
        count
    }
}

/// Checks the fields of a batch. Fails with INVALID_FIELD.
pub fn check(batch: &DeliverMessages) -> Result<(), Failure> {
    if batch.slots.is_none() {
        return Err(Failure::invalid_internal_field("slots", "must be set"));
    }
    if batch.sender.is_empty() {
        return Err(Failure::invalid_internal_field(
            "sender",
            "must not be empty",
        ));
    }

    let count = batch.receivers.len();
    if count > MESSAGES_MAX {
        let problem = format!("has {count} names, above the limit of {MESSAGES_MAX}");
        return Err(Failure::invalid_internal_field("receivers", problem));
    }
    // An id without a receiver would name a timer.
    if batch.receivers.iter().any(|name| name.is_empty()) {
        return Err(Failure::invalid_internal_field(
            "receivers",
            "has an empty name",
        ));
    }
    Ok(())
}

/// Reads all that the deliveries will read of the sender's records, and returns the queues that
/// exist. The result is only complete if this has not discarded the run.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn fetch(
    batch: &DeliverMessages,
    transaction: &Transaction<'_>,
) -> Result<Vec<FetchedQueue>, Failure> {
    let usage = usage_key(&batch.sender);
    transaction.read(Table::Objects, &usage)?;

    // A run that reads the time, and writes to a shard whose clock is far off, is discarded. That
    // must be known before the first handler has run.
    transaction.note_time_read();
    transaction.expect_write(Table::Objects, &usage)?;

    let count_max = match batch.messages_max as usize {
        0 => MESSAGES_MAX,
        requested => requested.min(MESSAGES_MAX),
    };
    let mut room = Room {
        count: count_max as u64,
        bytes: FETCHED_BYTES_MAX,
    };
    let mut queues = Vec::new();
    for receiver in &batch.receivers {
        let id = TimerId {
            user: batch.sender.clone(),
            receiver: receiver.clone(),
            ..TimerId::default()
        };
        let Some(queue) = queue_of(transaction, &id)? else {
            continue;
        };

        let fetched_count = room.take(&queue);
        if fetched_count > 0 {
            read_messages(transaction, &id, &queue, fetched_count)?;
        }
        queues.push(FetchedQueue {
            id,
            fetched_count,
            has_more: fetched_count < queue.count,
        });
    }
    Ok(queues)
}

/// Reads a queue's first `count` messages, and the next one, which their delivery makes due.
fn read_messages(
    transaction: &Transaction<'_>,
    id: &TimerId,
    queue: &StoredMessageQueue,
    count: u64,
) -> Result<(), Failure> {
    let end = queue.next_sequence.min(queue.first_sequence + count + 1);
    for sequence in queue.first_sequence..end {
        let message = TimerId {
            sequence,
            ..id.clone()
        };
        transaction.read(Table::Objects, &record_key(&message))?;
    }
    Ok(())
}
