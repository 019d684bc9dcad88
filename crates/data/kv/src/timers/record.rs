//! One stored timer or message. Each change keeps the due index, the message's queue and the user's
//! sums in step with it.

use std::fmt;

use bytes::Bytes;
use cirrus_proto::internal::v1::{
    Effect, StoredMessageQueue, StoredTimer, StoredTimerUsage, Table, TimerOutcome,
};
use cirrus_proto::v1::{self, CallRequest, LuaValue, TimerId, TimerState, Trigger};
use cirrus_proto::{Failure, Reason};
use prost::Message;

use super::{ATTEMPTS_MAX, USER_BYTES_MAX, USER_COUNT_MAX};
use crate::tables::timer_keys::{due_key, record_key, source_key, usage_key};
use crate::{Transaction, effect};

/// The pause after the first failure. It doubles with each further one.
const BACKOFF_MIN_MS: u64 = 1000;
const BACKOFF_MAX_MS: u64 = 60 * 60 * 1000;
/// The longest pause after an attempt that does not count. It grows with the delay, since each
/// attempt writes the record again.
const POSTPONED_MAX_MS: u64 = 60 * 1000;
/// That pause is the delay so far, divided by this.
const POSTPONED_DIVISOR: u64 = 8;
/// Maximum length of a failure's message that a record keeps, in bytes.
const MESSAGE_BYTES_MAX: usize = 256;

/// The due time of a timer or a message that has no entry in the due index.
pub(super) const NOT_DUE: u64 = 0;

/// A stored timer or message.
#[derive(Clone, Debug)]
pub struct Timer {
    /// Whose it is.
    pub id: TimerId,
    /// Its record.
    pub stored: StoredTimer,
}

pub(super) fn decode<M: Message + Default>(stored: impl bytes::Buf) -> Result<M, Failure> {
    M::decode(stored).map_err(|error| Failure::internal(format!("a record of timers: {error}")))
}

pub(super) fn read<M: Message + Default>(
    transaction: &Transaction<'_>,
    key: &[u8],
) -> Result<Option<M>, Failure> {
    let stored = transaction.read(Table::Objects, key)?;
    stored.map(decode).transpose()
}

/// Writes or removes a record regardless of the limit, so that nothing fails after an operation's
/// first write.
pub(super) fn write(transaction: &mut Transaction<'_>, key: Bytes, record: Option<impl Message>) {
    let stored = record.map(|record| Bytes::from(record.encode_to_vec()));
    transaction.write_unlimited(Table::Objects, key, stored);
}

impl Timer {
    /// Returns the timer with this id, or the first message of the id's queue, if it is due.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn due(transaction: &Transaction<'_>, id: &TimerId) -> Result<Option<Timer>, Failure> {
        // A timer has no queue, and its sequence is always 0.
        let sequence = queue_of(transaction, id)?.map_or(0, |queue| queue.first_sequence);
        let first_id = TimerId {
            sequence,
            ..id.clone()
        };
        let Some(timer) = Timer::load(transaction, first_id)? else {
            return Ok(None);
        };

        let due_at_ms = timer.stored.due_at_ms;
        if due_at_ms == NOT_DUE || due_at_ms > transaction.now_ms() {
            return Ok(None);
        }
        Ok(Some(timer))
    }

    pub(super) fn load(
        transaction: &Transaction<'_>,
        id: TimerId,
    ) -> Result<Option<Timer>, Failure> {
        let stored = read(transaction, &record_key(&id))?;
        Ok(stored.map(|stored| Timer { id, stored }))
    }

    /// Returns whether this is a timer or a message.
    pub fn trigger(&self) -> Trigger {
        if self.id.receiver.is_empty() {
            Trigger::Timer
        } else {
            Trigger::Message
        }
    }

    /// Returns the call of its handler, whose arguments are the key, the value, and the timer's
    /// name or the message's sender.
    ///
    /// # Errors
    /// INTERNAL if the value is unreadable.
    pub fn call(&self) -> Result<CallRequest, Failure> {
        let origin = if self.id.receiver.is_empty() {
            &self.id.name
        } else {
            &self.id.user
        };
        Ok(CallRequest {
            procedure: self.stored.procedure.clone(),
            key: self.stored.key.clone(),
            values: vec![
                decode(self.stored.value.clone())?,
                LuaValue::from(origin.clone()),
            ],
            // With a result as text, a handler that returns nothing would fail.
            typed_result: true,
            ..CallRequest::default()
        })
    }

    /// Stores this timer or message in place of `replaced`, and updates the due index and the
    /// user's usage. Fails with TIMERS_FULL if the user would exceed a limit.
    pub(super) fn insert(
        &self,
        transaction: &mut Transaction<'_>,
        replaced: Option<&Timer>,
    ) -> Result<(), Failure> {
        let mut usage = self.usage_without(transaction, replaced)?;
        usage.count += 1;
        usage.bytes += self.bytes();
        check_user_limits(&self.id.user, &usage)?;

        // Only this write can fail, so it comes first.
        let record = Bytes::from(self.stored.encode_to_vec());
        transaction.write(Table::Objects, record_key(&self.id), record)?;
        write(transaction, usage_key(&self.id.user), Some(usage));

        let old_due_at_ms = replaced.map_or(NOT_DUE, |replaced| replaced.stored.due_at_ms);
        self.move_in_index(transaction, old_due_at_ms, self.stored.due_at_ms);
        Ok(())
    }

    /// Deletes it. If it was the first message of its queue, the next one becomes due.
    ///
    /// # Errors
    /// WRITE_SET_TOO_LARGE, READ_ONLY; INTERNAL if the state is unreadable.
    pub fn remove(&self, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        let usage = self.usage_without(transaction, Some(self))?;
        transaction.remove(Table::Objects, record_key(&self.id))?;

        // A user without timers and messages has no record of their sums.
        let usage_record = (usage.count > 0).then_some(usage);
        write(transaction, usage_key(&self.id.user), usage_record);
        self.move_in_index(transaction, self.stored.due_at_ms, NOT_DUE);

        match queue_of(transaction, &self.id)? {
            Some(queue) => self.leave_queue(transaction, queue),
            None => Ok(()),
        }
    }

    /// Takes a deleted message out of its queue. If it was the first one, the next one becomes due.
    /// If it was the only one, the queue is deleted.
    fn leave_queue(
        &self,
        transaction: &mut Transaction<'_>,
        mut queue: StoredMessageQueue,
    ) -> Result<(), Failure> {
        let queue_key = source_key(&self.id);
        queue.bytes = queue.bytes.saturating_sub(self.bytes());
        if queue.first_sequence != self.id.sequence {
            write(transaction, queue_key, Some(queue));
            return Ok(());
        }

        let Some(next) = self.next_in_queue(transaction, &queue)? else {
            write(transaction, queue_key, None::<StoredMessageQueue>);
            return Ok(());
        };
        queue.first_sequence = next.id.sequence;
        write(transaction, queue_key, Some(queue));

        // A message that is paused stays so until somebody retries it.
        if next.stored.state() == TimerState::Waiting {
            let now_ms = transaction.now_ms();
            next.reschedule(transaction, now_ms);
        }
        Ok(())
    }

    /// Returns the message that follows this one in its queue, if there is one.
    fn next_in_queue(
        &self,
        transaction: &Transaction<'_>,
        queue: &StoredMessageQueue,
    ) -> Result<Option<Timer>, Failure> {
        // Messages that were dropped have left gaps.
        for sequence in self.id.sequence + 1..queue.next_sequence {
            let id = TimerId {
                sequence,
                ..self.id.clone()
            };
            if let Some(message) = Timer::load(transaction, id)? {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// Records a failure of the handler, and schedules the next attempt, or gives up after too
    /// many. A transient failure does not count as an attempt.
    pub fn fail(mut self, transaction: &mut Transaction<'_>, failure: Failure) -> TimerOutcome {
        let counts_as_attempt = failure.is_permanent();
        self.stored.failure = Some(shortened(failure).into());
        self.stored.state = TimerState::Retrying.into();
        let now_ms = transaction.now_ms();

        if !counts_as_attempt {
            let due_at_ms = now_ms + self.postponement_ms(now_ms);
            self.reschedule(transaction, due_at_ms);
            return TimerOutcome::Postponed;
        }

        self.stored.attempts += 1;
        if self.stored.attempts >= ATTEMPTS_MAX {
            self.stored.state = TimerState::Failed.into();
            self.reschedule(transaction, NOT_DUE);
            return TimerOutcome::SetAside;
        }

        let doublings = self.stored.attempts - 1;
        let backoff_ms = (BACKOFF_MIN_MS << doublings).min(BACKOFF_MAX_MS);
        self.reschedule(transaction, now_ms + backoff_ms);
        TimerOutcome::Failed
    }

    /// Returns the pause after an attempt that does not count. It grows with the delay so far.
    fn postponement_ms(&self, now_ms: u64) -> u64 {
        // A timer that was set for a time in the past became due when it was set.
        let first_due_at_ms = self.stored.at_ms.max(self.stored.created_at_ms);
        let overdue_ms = now_ms.saturating_sub(first_due_at_ms);
        (overdue_ms / POSTPONED_DIVISOR).clamp(BACKOFF_MIN_MS, POSTPONED_MAX_MS)
    }

    /// Forgets its failures, and makes it wait like a new one. A message that is not the first of
    /// its queue becomes due only after the earlier ones.
    pub(super) fn retry(mut self, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        let due_at_ms = match queue_of(transaction, &self.id)? {
            Some(queue) if queue.first_sequence != self.id.sequence => NOT_DUE,
            _ => self.stored.at_ms.max(transaction.now_ms()),
        };

        self.stored.state = TimerState::Waiting.into();
        self.stored.attempts = 0;
        self.stored.failure = None;
        self.reschedule(transaction, due_at_ms);
        Ok(())
    }

    /// Converts this timer or message to the form in which lists show it, without its value.
    pub(super) fn listed(self) -> v1::Timer {
        let StoredTimer {
            procedure,
            key,
            value: _,
            state,
            created_at_ms,
            at_ms,
            due_at_ms,
            attempts,
            failure,
        } = self.stored;
        // The key is copied, since a slice of the record would keep the value in memory, too.
        let key = Bytes::copy_from_slice(&key);
        v1::Timer {
            id: Some(self.id),
            procedure,
            key,
            state,
            created_at_ms,
            at_ms,
            due_at_ms,
            attempts,
            failure,
        }
    }

    /// Stores its record with another due time, and moves its entry in the due index there.
    fn reschedule(mut self, transaction: &mut Transaction<'_>, due_at_ms: u64) {
        self.move_in_index(transaction, self.stored.due_at_ms, due_at_ms);
        self.stored.due_at_ms = due_at_ms;
        write(transaction, record_key(&self.id), Some(self.stored));
    }

    /// Moves its entry in the due index. Either time may be [`NOT_DUE`].
    fn move_in_index(&self, transaction: &mut Transaction<'_>, from_ms: u64, to_ms: u64) {
        if from_ms != NOT_DUE {
            transaction.write_unlimited(Table::Objects, due_key(from_ms, &self.id), None);
        }
        if to_ms != NOT_DUE {
            let key = due_key(to_ms, &self.id);
            transaction.write_unlimited(Table::Objects, key, Some(Bytes::new()));
        }
    }

    /// Returns the size that counts towards its user's limit. No failure changes it.
    pub(super) fn bytes(&self) -> u64 {
        (self.id.name.len()
            + self.stored.key.len()
            + self.stored.procedure.len()
            + self.stored.value.len()) as u64
    }

    /// Returns the sums of its user's timers and messages, less one that is about to be removed or
    /// replaced.
    fn usage_without(
        &self,
        transaction: &Transaction<'_>,
        removed: Option<&Timer>,
    ) -> Result<StoredTimerUsage, Failure> {
        let key = usage_key(&self.id.user);
        let mut usage: StoredTimerUsage = read(transaction, &key)?.unwrap_or_default();
        if let Some(removed) = removed {
            usage.count = usage.count.saturating_sub(1);
            usage.bytes = usage.bytes.saturating_sub(removed.bytes());
        }
        Ok(usage)
    }
}

/// Fails with TIMERS_FULL if a user would have too many timers and messages, or too many bytes.
fn check_user_limits(user: &[u8], usage: &StoredTimerUsage) -> Result<(), Failure> {
    check_room(
        user,
        usage.count,
        USER_COUNT_MAX,
        format_args!("timers and messages"),
    )?;
    check_room(
        user,
        usage.bytes,
        USER_BYTES_MAX,
        format_args!("bytes of timers and messages"),
    )
}

/// Fails with TIMERS_FULL if a number is above its limit. `unit` says what it counts.
pub(super) fn check_room(
    user: &[u8],
    actual: u64,
    limit: u64,
    unit: fmt::Arguments<'_>,
) -> Result<(), Failure> {
    if actual <= limit {
        return Ok(());
    }

    let user = user.escape_ascii();
    let text = format!("user {user} would have {actual} {unit}, above the limit of {limit}");
    Err(Failure::new(Reason::TimersFull, text)
        .with("actual", actual)
        .with("limit", limit))
}

/// Bounds the size of a failure in a record: shortens its message, and drops all of its details but
/// the procedure's own reason.
fn shortened(mut failure: Failure) -> Failure {
    let message_bytes = failure.message.floor_char_boundary(MESSAGE_BYTES_MAX);
    failure.message.truncate(message_bytes);
    failure
        .metadata
        .retain(|name, _| name == "procedure_reason");
    failure
}

/// Returns the queue of a message; `None` for a timer.
pub(super) fn queue_of(
    transaction: &Transaction<'_>,
    id: &TimerId,
) -> Result<Option<StoredMessageQueue>, Failure> {
    if id.receiver.is_empty() {
        Ok(None)
    } else {
        read(transaction, &source_key(id))
    }
}

/// Returns the effects that pause a restored timer or message, so that it does not run until
/// somebody retries it. One in the state `Failed` stays as it is.
///
/// # Errors
/// INTERNAL if the record is unreadable.
pub fn pause(id: &TimerId, record: &[u8]) -> Result<Vec<Effect>, Failure> {
    let mut stored: StoredTimer = decode(record)?;
    if stored.state() == TimerState::Failed {
        return Ok(Vec::new());
    }

    let mut effects = Vec::new();
    if stored.due_at_ms != NOT_DUE {
        let index_key = due_key(stored.due_at_ms, id);
        effects.push(effect::delete(Table::Objects, index_key));
    }

    stored.state = TimerState::Paused.into();
    stored.due_at_ms = NOT_DUE;
    let paused = Bytes::from(stored.encode_to_vec());
    effects.push(effect::put(Table::Objects, record_key(id), paused));
    Ok(effects)
}
