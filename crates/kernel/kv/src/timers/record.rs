//! One stored timer or message. Each change keeps the indexes, the message's queue and the user's
//! sums in step with it.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{
    Effect, StoredMessageQueue, StoredTimer, StoredTimerSummary, StoredTimerUsage, Table,
};
use cirrus_proto::v1::{self, CallRequest, LuaValue, TimerId, TimerState, Trigger};
use prost::Message;

use super::room::{self, Claimant, Fullness};
use crate::state::encoding::decode_message;
use crate::tables::timer_keys::{NOT_DUE, due_key, failure_key, record_key, source_key, usage_key};
use crate::{Transaction, effect};

/// A qualified name is this prefix, a library, a slash, and the name that the library has given.
pub const QUALIFIED: &[u8] = b"$cirrus/";

/// A stored timer or message.
#[derive(Clone, Debug)]
pub struct Timer {
    /// Whose it is.
    pub id: TimerId,
    /// Its record.
    pub stored: StoredTimer,
}

/// Decodes any of the stored values of timers. Fails with INTERNAL if it is unreadable.
pub fn decode<M: Message + Default>(stored: impl bytes::Buf) -> Result<M, Failure> {
    decode_message(stored, "a stored timer record")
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

    /// Returns the timer or the message with this id. Fails like [`Self::due`].
    pub fn load(transaction: &Transaction<'_>, id: TimerId) -> Result<Option<Timer>, Failure> {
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
            given_name(&self.id.name)
        } else {
            self.id.user.clone()
        };
        Ok(CallRequest {
            procedure: self.stored.procedure.clone(),
            key: self.stored.key.clone(),
            values: vec![decode(self.stored.value.clone())?, LuaValue::from(origin)],
            // With a result as text, a handler that returns nothing would fail.
            typed_result: true,
            ..CallRequest::default()
        })
    }

    /// Stores this timer or message in place of `replaced`, and updates the indexes and the user's
    /// usage. Fails with TIMERS_FULL if the user would exceed a limit.
    pub fn insert(
        &self,
        transaction: &mut Transaction<'_>,
        replaced: Option<&Timer>,
        claimant: Claimant,
    ) -> Result<(), Failure> {
        let mut usage = self.usage_without(transaction, replaced)?;
        usage.count += 1;
        usage.bytes += self.bytes();

        // A user who is beyond a limit may still move a timer to another time.
        let needs_room = replaced.is_none_or(|replaced| replaced.bytes() < self.bytes());
        if needs_room {
            room::check_user(transaction, &self.id, &usage, claimant)?;
        }

        // Only this write can fail, so it comes first.
        let record = Bytes::from(self.stored.encode_to_vec());
        transaction.write(Table::Objects, record_key(&self.id), record)?;
        write(transaction, usage_key(&self.id.user), Some(usage));

        if let Some(replaced) = replaced {
            replaced.remove_from_indexes(transaction);
        }
        self.add_to_indexes(transaction);
        Ok(())
    }

    /// Deletes it, for the run of its handler in the same transaction. What the handler stores may
    /// then exceed the usual limits, so that full queues do not wait for each other.
    ///
    /// # Errors
    /// As [`Self::remove`].
    pub fn begin_attempt(&self, transaction: &mut Transaction<'_>) -> Result<(), Failure> {
        let source = Fullness::before_command(transaction, &self.id)?;
        transaction.timer_source = Some(source);
        self.remove(transaction)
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
        self.remove_from_indexes(transaction);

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
        queue.count = queue.count.saturating_sub(1);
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

        // A message that is set aside stays so until somebody retries it.
        if !is_set_aside(next.stored.state()) {
            let now_ms = transaction.now_ms();
            next.update(transaction, |stored| stored.due_at_ms = now_ms);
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

    /// Changes its record, and its entries in the indexes. The procedure, the key and the value
    /// must stay, since the user's sums count them.
    pub fn update<R>(
        mut self,
        transaction: &mut Transaction<'_>,
        change: impl FnOnce(&mut StoredTimer) -> R,
    ) -> R {
        self.remove_from_indexes(transaction);
        let outcome = change(&mut self.stored);

        self.add_to_indexes(transaction);
        write(transaction, record_key(&self.id), Some(self.stored));
        outcome
    }

    /// Returns the time since which it has been waiting, itself or as the one from which it stems.
    /// It must give no data to a user who was erased at that time or later.
    pub fn waiting_since_ms(&self) -> u64 {
        match self.stored.origin_created_at_ms {
            0 => self.stored.created_at_ms,
            origin_created_at_ms => origin_created_at_ms,
        }
    }

    /// Converts this timer or message to the form in which lists show it, without its value.
    pub fn listed(self) -> v1::Timer {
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
            failing_since_ms,
            exported_at_ms,
            spared_by: _,
            set_by,
            origin_created_at_ms: _,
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
            value: None,
            failing_since_ms,
            pause: String::new(),
            exported_at_ms,
            set_by,
        }
    }

    /// Returns what the indexes say about it.
    pub fn summary(&self) -> StoredTimerSummary {
        StoredTimerSummary {
            procedure: self.stored.procedure.clone(),
            state: self.stored.state,
            attempts: self.stored.attempts,
            failing_since_ms: self.stored.failing_since_ms,
            exported_at_ms: self.stored.exported_at_ms,
            spared_by: self.stored.spared_by.clone(),
        }
    }

    /// Returns the keys and values in `TABLE_OBJECTS` of its entries in the due index and in the
    /// index of failures. Whoever replaces its record must replace these as well.
    pub fn index_entries(&self) -> Vec<(Bytes, Bytes)> {
        let summary = Bytes::from(self.summary().encode_to_vec());
        let keys = self.index_keys();
        keys.map(|key| (key, summary.clone())).collect()
    }

    fn index_keys(&self) -> impl Iterator<Item = Bytes> + use<> {
        let is_due = self.stored.due_at_ms != NOT_DUE;
        let in_due_index = is_due.then(|| due_key(self.stored.due_at_ms, &self.id));

        let has_failed = self.stored.state() != TimerState::Waiting;
        let in_failure_index = has_failed.then(|| failure_key(&self.id));

        in_due_index.into_iter().chain(in_failure_index)
    }

    fn add_to_indexes(&self, transaction: &mut Transaction<'_>) {
        for (key, summary) in self.index_entries() {
            transaction.write_unlimited(Table::Objects, key, Some(summary));
        }
    }

    fn remove_from_indexes(&self, transaction: &mut Transaction<'_>) {
        for key in self.index_keys() {
            transaction.write_unlimited(Table::Objects, key, None);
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

/// Returns the name that a library has given to the timer with this stored name.
pub fn given_name(stored_name: &Bytes) -> Bytes {
    let Some(from_library) = stored_name.strip_prefix(QUALIFIED) else {
        return stored_name.clone();
    };
    match from_library.iter().position(|byte| *byte == b'/') {
        Some(slash) => stored_name.slice_ref(&from_library[slash + 1..]),
        None => stored_name.clone(),
    }
}

/// Whether a timer or a message in this state only runs after somebody has retried it.
pub fn is_set_aside(state: TimerState) -> bool {
    matches!(state, TimerState::Failed | TimerState::Paused)
}

/// Returns the queue of a message; `None` for a timer.
pub fn queue_of(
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
    let mut timer = Timer {
        id: id.clone(),
        stored: decode(record)?,
    };
    if timer.stored.state() == TimerState::Failed {
        return Ok(Vec::new());
    }

    let mut effects = Vec::new();
    if timer.stored.due_at_ms != NOT_DUE {
        let index_key = due_key(timer.stored.due_at_ms, id);
        effects.push(effect::delete(Table::Objects, index_key));
    }

    timer.stored.state = TimerState::Paused.into();
    timer.stored.due_at_ms = NOT_DUE;
    for (key, summary) in timer.index_entries() {
        effects.push(effect::put(Table::Objects, key, summary));
    }
    let paused = Bytes::from(timer.stored.encode_to_vec());
    effects.push(effect::put(Table::Objects, record_key(id), paused));
    Ok(effects)
}
