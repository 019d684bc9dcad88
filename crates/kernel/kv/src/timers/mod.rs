//! How timers and messages are stored. They are calls that a procedure stores for later, and are
//! the data of that call's user.
//!
//! The feature `timers` sets and runs them. This module has only what deletions, quotas and
//! restores need, too. [`crate::tables::timer_keys`] has the keys.
//!
//! | file | holds |
//! | --- | --- |
//! | `record` | one timer or message, with its entries in the indexes |
//! | `room` | the limits, and why full queues do not wait for each other |
//! | [`import_marks`] | how an imported one is stored only once |
//! | [`restore`] | those of a user's past |
//!
//! Invariants:
//! - The due index has one entry for each record with a due time. Of a queue of messages, only the
//!   first one can have a due time.
//! - The index of failures has one entry for each record that is not in the state `Waiting`.
//! - No entry of the shard's slots is due before [`crate::ShardHead::next_timer_ms`], except for
//!   those that the holds with the fingerprint [`crate::ShardHead::timer_holds`] cover.
//! - Storing and running read only single keys, so they also work for a user of another shard.

pub mod import_marks;
mod record;
pub mod restore;
mod room;

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredMessageQueue, Table};
use cirrus_proto::v1::{self, TimerId};

pub use self::record::{QUALIFIED, Timer, decode, given_name, is_set_aside, pause, queue_of};
use self::record::{read, write};
pub use self::room::{Claimant, Fullness, RESERVE_FACTOR};
use crate::tables::timer_keys::{NOT_DUE, id_of_record, source_key};
use crate::{Savepoint, Transaction};

/// Maximum number of timers and undelivered messages of one user.
pub const USER_COUNT_MAX: u64 = 100_000;
/// Maximum total size of their names, keys, procedures and values, in bytes.
pub const USER_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of undelivered messages from one user to another, and their size. A receiver
/// whose handler fails, perhaps on purpose, thus takes only a part of what the sender may have.
pub const QUEUE_COUNT_MAX: u64 = 10_000;
/// See [`QUEUE_COUNT_MAX`].
pub const QUEUE_BYTES_MAX: u64 = 8 << 20;

/// A queue without messages. It is never stored.
const EMPTY_QUEUE: StoredMessageQueue = StoredMessageQueue {
    first_sequence: 1,
    next_sequence: 1,
    bytes: 0,
    count: 0,
};

/// Stores a message at the end of its queue, which gives it its sequence.
///
/// # Errors
/// TIMERS_FULL, WRITE_SET_TOO_LARGE, READ_ONLY. Nothing has changed then.
pub fn enqueue(
    transaction: &mut Transaction<'_>,
    mut message: Timer,
    claimant: Claimant,
) -> Result<(), Failure> {
    let queue_key = source_key(&message.id);
    let stored_queue = read::<StoredMessageQueue>(transaction, &queue_key)?;
    let mut queue = stored_queue.unwrap_or(EMPTY_QUEUE);
    message.id.sequence = queue.next_sequence;

    // Only the first message of a queue is due, so that they are delivered in order.
    if stored_queue.is_some() {
        message.stored.due_at_ms = NOT_DUE;
    }

    queue.next_sequence += 1;
    queue.count += 1;
    queue.bytes += message.bytes();
    room::check_queue(transaction, &message.id, &queue, claimant)?;

    message.insert(transaction, None, claimant)?;
    write(transaction, queue_key, Some(queue));
    Ok(())
}

/// Returns the timers and messages that were stored after a savepoint, and the ids of those that
/// were deleted.
///
/// # Errors
/// INTERNAL if a record is unreadable.
pub fn written_after(
    transaction: &Transaction<'_>,
    savepoint: Savepoint,
) -> Result<(Vec<v1::Timer>, Vec<TimerId>), Failure> {
    let mut timers = Vec::new();
    let mut deleted_ids = Vec::new();
    for (key, record) in transaction.written_after(savepoint, Table::Objects) {
        let Some(id) = id_of_record(key) else {
            continue;
        };
        match record {
            Some(record) => {
                let stored = decode(record.clone())?;
                timers.push(Timer { id, stored }.listed());
            }
            None => deleted_ids.push(id),
        }
    }
    Ok((timers, deleted_ids))
}
