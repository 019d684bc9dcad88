//! The limits on timers and messages, and why full queues do not wait for each other.
//!
//! A client's call is refused at a limit. If handlers were refused as well, two full queues whose
//! handlers answer each other would both wait for ever. So **a handler may exceed a limit, if the
//! place that it writes to was not much fuller than the one that it has taken from**:
//!
//! | taken from | written to | outcome |
//! | --- | --- | --- |
//! | any queue | a queue with room | it is stored |
//! | a queue at 100% of a limit | a queue at 100% | it is stored, beyond the limit |
//! | a queue at 100% | a queue at 120% | it waits, and that queue's handler may go on |
//! | a queue at 10% | a queue at 100% | it waits, so the pressure reaches the senders |
//!
//! In any cycle of queues, the fullest one can therefore deliver. A receiver that takes nothing
//! still stops its senders, since each queue on the way can only be a little fuller than the one
//! before. Handlers that send more than they take could grow without end, so the *reserve* ends at
//! [`RESERVE_FACTOR`] times the limits of a user.

use std::fmt;

use cirrus_proto::internal::v1::{StoredMessageQueue, StoredTimerUsage, Table};
use cirrus_proto::v1::TimerId;
use cirrus_proto::{Failure, Reason};
use prost::Message;

use super::record::decode;
use super::{QUEUE_BYTES_MAX, QUEUE_COUNT_MAX, USER_BYTES_MAX, USER_COUNT_MAX};
use crate::Transaction;
use crate::tables::timer_keys::{source_key, usage_key};

/// Handlers and imports can bring a user to this many times [`USER_COUNT_MAX`] and
/// [`USER_BYTES_MAX`]. Nothing brings a user beyond that.
pub const RESERVE_FACTOR: u64 = 2;

/// The fullness at a limit.
const AT_LIMIT: u64 = 1000;
/// How much fuller than its source the target of a handler may be. Without this, two full queues
/// would have to take turns after each message.
const SLACK: u64 = AT_LIMIT / 8;

/// How much of a limit is used, in thousandths. For a message, this is the highest of four shares:
/// those of its queue and of its user, by number and by size. A timer has only its user's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fullness(u64);

impl Fullness {
    /// Returns the fullness of the place of a timer or a message, before the command has written
    /// anything.
    pub(super) fn before_command(
        transaction: &Transaction<'_>,
        id: &TimerId,
    ) -> Result<Fullness, Failure> {
        let usage: StoredTimerUsage = read_before(transaction, &usage_key(&id.user))?;
        let queue: StoredMessageQueue = if id.receiver.is_empty() {
            StoredMessageQueue::default()
        } else {
            read_before(transaction, &source_key(id))?
        };

        let shares = [
            usage.count * AT_LIMIT / USER_COUNT_MAX,
            usage.bytes * AT_LIMIT / USER_BYTES_MAX,
            queue.count * AT_LIMIT / QUEUE_COUNT_MAX,
            queue.bytes * AT_LIMIT / QUEUE_BYTES_MAX,
        ];
        Ok(Fullness(shares.into_iter().fold(0, u64::max)))
    }
}

fn read_before<M: Message + Default>(
    transaction: &Transaction<'_>,
    key: &[u8],
) -> Result<M, Failure> {
    let stored = transaction.read_before(Table::Objects, key)?;
    decode(stored.unwrap_or_default())
}

/// Who wants to store a timer or a message.
#[derive(Clone, Copy, Debug)]
pub enum Claimant {
    /// The call of a client or a schedule.
    Client,
    /// A handler, whose timer or message was in a place with this fullness.
    Handler(Fullness),
    /// An import. The old cluster may have been using the reserve.
    Import,
    /// Cirrus itself, for a user's deletion.
    BuiltIn,
}

impl Claimant {
    /// Returns the claimant of the call that a transaction runs.
    pub fn of_call(transaction: &Transaction<'_>) -> Claimant {
        match transaction.timer_source {
            Some(source) => Claimant::Handler(source),
            None => Claimant::Client,
        }
    }

    /// Whether it may exceed the usual limits to store the timer or the message with this id.
    fn may_use_reserve(self, transaction: &Transaction<'_>, id: &TimerId) -> Result<bool, Failure> {
        match self {
            Claimant::Client => Ok(false),
            Claimant::Import | Claimant::BuiltIn => Ok(true),
            Claimant::Handler(Fullness(source)) => {
                // The handler's own writes do not count, so that it can store all of them or none.
                let Fullness(target) = Fullness::before_command(transaction, id)?;
                Ok(target <= source + SLACK)
            }
        }
    }
}

/// Fails with TIMERS_FULL if a queue may not grow to this size.
pub(super) fn check_queue(
    transaction: &Transaction<'_>,
    id: &TimerId,
    queue: &StoredMessageQueue,
    claimant: Claimant,
) -> Result<(), Failure> {
    let is_within_limits = queue.count <= QUEUE_COUNT_MAX && queue.bytes <= QUEUE_BYTES_MAX;
    if is_within_limits || claimant.may_use_reserve(transaction, id)? {
        return Ok(());
    }

    let receiver = id.receiver.escape_ascii();
    check_limit(
        &id.user,
        queue.count,
        QUEUE_COUNT_MAX,
        format_args!("undelivered messages to {receiver}"),
    )?;
    check_limit(
        &id.user,
        queue.bytes,
        QUEUE_BYTES_MAX,
        format_args!("bytes of undelivered messages to {receiver}"),
    )
}

/// Fails with TIMERS_FULL if a user's timers and messages may not grow to these sums.
pub(super) fn check_user(
    transaction: &Transaction<'_>,
    id: &TimerId,
    usage: &StoredTimerUsage,
    claimant: Claimant,
) -> Result<(), Failure> {
    if usage.count <= USER_COUNT_MAX && usage.bytes <= USER_BYTES_MAX {
        return Ok(());
    }

    let factor = if claimant.may_use_reserve(transaction, id)? {
        RESERVE_FACTOR
    } else {
        1
    };
    check_limit(
        &id.user,
        usage.count,
        factor * USER_COUNT_MAX,
        format_args!("timers and messages"),
    )?;
    check_limit(
        &id.user,
        usage.bytes,
        factor * USER_BYTES_MAX,
        format_args!("bytes of timers and messages"),
    )
}

/// Fails with TIMERS_FULL if a number is above its limit. `unit` says what it counts.
fn check_limit(
    user: &[u8],
    actual: u64,
    limit: u64,
    unit: fmt::Arguments<'_>,
) -> Result<(), Failure> {
    if actual <= limit {
        return Ok(());
    }

    let user = user.escape_ascii();
    let text = format!(
        "user {user} would have {actual} {unit}, above the limit of {limit}; cancel timers, or \
         look for a failing handler with `cirrus proc timers`"
    );
    Err(Failure::new(Reason::TimersFull, text)
        .with("actual", actual)
        .with("limit", limit))
}
