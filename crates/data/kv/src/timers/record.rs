//! One stored timer or message. Each change keeps the due index, the message's queue and the user's
//! sums in step with it.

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
/// Maximum length of a failure's message that a record keeps, in bytes.
const MESSAGE_BYTES_MAX: usize = 256;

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
    tx: &Transaction<'_>,
    key: &[u8],
) -> Result<Option<M>, Failure> {
    tx.read(Table::Objects, key)?.map(decode).transpose()
}

/// Writes or removes a record regardless of the limit, so that nothing fails after an operation's
/// first write.
pub(super) fn write(tx: &mut Transaction<'_>, key: Bytes, record: Option<impl Message>) {
    tx.write_unlimited(
        Table::Objects,
        key,
        record.map(|record| record.encode_to_vec().into()),
    );
}

impl Timer {
    /// Returns the timer with this id, or the first message of the id's queue, if it is due.
    ///
    /// # Errors
    /// INTERNAL if the state is unreadable.
    pub fn due(tx: &Transaction<'_>, id: &TimerId) -> Result<Option<Timer>, Failure> {
        let sequence = queue_of(tx, id)?.map_or(0, |queue| queue.first_sequence);
        let timer = Timer::load(
            tx,
            TimerId {
                sequence,
                ..id.clone()
            },
        )?;
        Ok(timer.filter(|timer| (1..=tx.now_ms()).contains(&timer.stored.due_at_ms)))
    }

    pub(super) fn load(tx: &Transaction<'_>, id: TimerId) -> Result<Option<Timer>, Failure> {
        Ok(read(tx, &record_key(&id))?.map(|stored| Timer { id, stored }))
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

    /// Stores it, unless that takes its user above a limit.
    pub(super) fn insert(
        &self,
        tx: &mut Transaction<'_>,
        replaced: Option<&Timer>,
    ) -> Result<(), Failure> {
        let before = self.usage_without(tx, replaced)?;
        let usage = StoredTimerUsage {
            count: before.count + 1,
            bytes: before.bytes + self.bytes(),
        };
        let what = || "timers and messages".to_owned();
        self.check_room(
            what,
            (usage.count, USER_COUNT_MAX),
            (usage.bytes, USER_BYTES_MAX),
        )?;
        tx.write(
            Table::Objects,
            record_key(&self.id),
            self.stored.encode_to_vec().into(),
        )?;
        write(tx, usage_key(&self.id.user), Some(usage));
        self.move_in_index(
            tx,
            replaced.map_or(0, |replaced| replaced.stored.due_at_ms),
            self.stored.due_at_ms,
        );
        Ok(())
    }

    /// Fails with TIMERS_FULL if a number or a size is above its limit.
    pub(super) fn check_room(
        &self,
        what: impl Fn() -> String,
        count: (u64, u64),
        bytes: (u64, u64),
    ) -> Result<(), Failure> {
        for (unit, (actual, limit)) in [("", count), (" bytes of", bytes)] {
            if actual > limit {
                let user = self.id.user.escape_ascii();
                let text = format!(
                    "user {user} would have {actual}{unit} {}, above the limit of {limit}",
                    what()
                );
                return Err(Failure::new(Reason::TimersFull, text)
                    .with("actual", actual)
                    .with("limit", limit));
            }
        }
        Ok(())
    }

    /// Deletes it. If it was the first message of its queue, the next one becomes due.
    ///
    /// # Errors
    /// WRITE_SET_TOO_LARGE, READ_ONLY; INTERNAL if the state is unreadable.
    pub fn remove(&self, tx: &mut Transaction<'_>) -> Result<(), Failure> {
        let usage = self.usage_without(tx, Some(self))?;
        tx.remove(Table::Objects, record_key(&self.id))?;
        write(
            tx,
            usage_key(&self.id.user),
            Some(usage).filter(|usage| usage.count > 0),
        );
        self.move_in_index(tx, self.stored.due_at_ms, 0);
        let Some(mut queue) = queue_of(tx, &self.id)? else {
            return Ok(());
        };
        queue.bytes = queue.bytes.saturating_sub(self.bytes());
        if queue.first_sequence != self.id.sequence {
            write(tx, source_key(&self.id), Some(queue));
            return Ok(());
        }
        // Messages that were dropped have left gaps.
        let mut later = (queue.first_sequence + 1..queue.next_sequence).filter_map(|sequence| {
            Timer::load(
                tx,
                TimerId {
                    sequence,
                    ..self.id.clone()
                },
            )
            .transpose()
        });
        let next = later.next().transpose()?;
        let queue = next.as_ref().map(|next| StoredMessageQueue {
            first_sequence: next.id.sequence,
            ..queue
        });
        write(tx, source_key(&self.id), queue);
        if let Some(next) = next.filter(|next| next.stored.state() == TimerState::Waiting) {
            next.reschedule(tx, tx.now_ms());
        }
        Ok(())
    }

    /// Records a failure, and chooses the time of the next attempt. A failure that passes by itself
    /// does not count as an attempt.
    pub fn fail(mut self, tx: &mut Transaction<'_>, mut failure: Failure) -> TimerOutcome {
        let counts = failure.is_permanent();
        self.stored.attempts += u32::from(counts);
        let (outcome, state, due_at_ms) = match self.stored.attempts {
            _ if !counts => {
                let overdue_ms = tx
                    .now_ms()
                    .saturating_sub(self.stored.at_ms.max(self.stored.created_at_ms));
                let pause_ms = (overdue_ms / 8).clamp(BACKOFF_MIN_MS, POSTPONED_MAX_MS);
                (
                    TimerOutcome::Postponed,
                    TimerState::Retrying,
                    tx.now_ms() + pause_ms,
                )
            }
            ATTEMPTS_MAX.. => (TimerOutcome::SetAside, TimerState::Failed, 0),
            attempts => {
                let pause_ms = (BACKOFF_MIN_MS << (attempts - 1)).min(BACKOFF_MAX_MS);
                (
                    TimerOutcome::Failed,
                    TimerState::Retrying,
                    tx.now_ms() + pause_ms,
                )
            }
        };
        failure
            .message
            .truncate(failure.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        failure
            .metadata
            .retain(|name, _| name == "procedure_reason");
        self.stored.state = state.into();
        self.stored.failure = Some(failure.into());
        self.reschedule(tx, due_at_ms);
        outcome
    }

    pub(super) fn retry(mut self, tx: &mut Transaction<'_>) -> Result<(), Failure> {
        let is_first =
            queue_of(tx, &self.id)?.is_none_or(|queue| queue.first_sequence == self.id.sequence);
        let due_at_ms = if is_first {
            self.stored.at_ms.max(tx.now_ms())
        } else {
            0
        };
        self.stored.state = TimerState::Waiting.into();
        self.stored.attempts = 0;
        self.stored.failure = None;
        self.reschedule(tx, due_at_ms);
        Ok(())
    }

    /// Returns what lists show of it.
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
        // A slice would keep the value in memory.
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

    fn reschedule(self, tx: &mut Transaction<'_>, due_at_ms: u64) {
        self.move_in_index(tx, self.stored.due_at_ms, due_at_ms);
        write(
            tx,
            record_key(&self.id),
            Some(StoredTimer {
                due_at_ms,
                ..self.stored
            }),
        );
    }

    fn move_in_index(&self, tx: &mut Transaction<'_>, from_ms: u64, to_ms: u64) {
        for (due_at_ms, value) in [(from_ms, None), (to_ms, Some(Bytes::new()))] {
            if due_at_ms != 0 {
                tx.write_unlimited(Table::Objects, due_key(due_at_ms, &self.id), value);
            }
        }
    }

    /// Returns the size that counts towards its user's limit. No failure changes it.
    pub(super) fn bytes(&self) -> u64 {
        (self.id.name.len()
            + self.stored.key.len()
            + self.stored.procedure.len()
            + self.stored.value.len()) as u64
    }

    fn usage_without(
        &self,
        tx: &Transaction<'_>,
        other: Option<&Timer>,
    ) -> Result<StoredTimerUsage, Failure> {
        let usage: StoredTimerUsage = read(tx, &usage_key(&self.id.user))?.unwrap_or_default();
        Ok(StoredTimerUsage {
            count: usage.count.saturating_sub(other.is_some().into()),
            bytes: usage.bytes.saturating_sub(other.map_or(0, Timer::bytes)),
        })
    }
}

/// Returns the queue of a message; `None` for a timer.
pub(super) fn queue_of(
    tx: &Transaction<'_>,
    id: &TimerId,
) -> Result<Option<StoredMessageQueue>, Failure> {
    if id.receiver.is_empty() {
        Ok(None)
    } else {
        read(tx, &source_key(id))
    }
}

/// Returns the effects that set a restored timer or message aside. One that has failed for good
/// stays as it is.
///
/// # Errors
/// INTERNAL if the record is unreadable.
pub fn pause(id: &TimerId, record: &[u8]) -> Result<Vec<Effect>, Failure> {
    let stored: StoredTimer = decode(record)?;
    if stored.state() == TimerState::Failed {
        return Ok(Vec::new());
    }
    let in_index = (stored.due_at_ms != 0)
        .then(|| effect::delete(Table::Objects, due_key(stored.due_at_ms, id)));
    let paused = StoredTimer {
        state: TimerState::Paused.into(),
        due_at_ms: 0,
        ..stored
    };
    Ok(in_index
        .into_iter()
        .chain([effect::put(
            Table::Objects,
            record_key(id),
            paused.encode_to_vec().into(),
        )])
        .collect())
}
