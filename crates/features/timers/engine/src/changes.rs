//! Changes stored timers and messages: retries and drops them, and amends those that a command has
//! just stored.

use cirrus_kv::tables::timer_keys::id_of_record;
use cirrus_kv::timers::Timer;
use cirrus_kv::{Savepoint, Transaction};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{ChangeUserTimers, Table};
use cirrus_proto::v1::{self, ChangeTimersRequest, TimerAction, TimerId, TimerState, Trigger};

use crate::{Holds, PAGE_SIZE_MAX, attempts};

/// Checks a request to change timers.
///
/// # Errors
/// INVALID_FIELD.
pub fn check_change(request: &ChangeTimersRequest) -> Result<(), Failure> {
    if request.action() == TimerAction::Unspecified {
        return Err(Failure::invalid_field("action", "must be RETRY or DROP"));
    }
    if request.timers.len() > PAGE_SIZE_MAX {
        let problem = format!(
            "has {} entries, above the limit of {PAGE_SIZE_MAX}",
            request.timers.len()
        );
        return Err(Failure::invalid_field("timers", problem));
    }

    for (index, timer) in request.timers.iter().enumerate() {
        if !timer.id.as_ref().is_some_and(is_valid_id) {
            return Err(Failure::invalid_field(
                &format!("timers[{index}].id"),
                "needs a user, and either a timer's name or a message's receiver",
            ));
        }
    }
    Ok(())
}

/// Whether an id has a user, and either a timer's name or a message's receiver, but not both.
pub(crate) fn is_valid_id(id: &TimerId) -> bool {
    let is_timer = !id.name.is_empty();
    let is_message = !id.receiver.is_empty();
    !id.user.is_empty() && is_timer != is_message
}

/// Retries or drops those of a command's timers and messages that belong to its user. Returns how
/// many it has changed.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn change(
    transaction: &mut Transaction<'_>,
    command: &ChangeUserTimers,
) -> Result<u32, Failure> {
    let Some(request) = &command.request else {
        return Ok(0);
    };

    // No write-set limit is needed, since a request names at most `PAGE_SIZE_MAX` timers.
    transaction.raise_limits(usize::MAX);

    let mut changed = 0;
    for listed in &request.timers {
        let Some(timer) = load_listed(transaction, &command.user, listed)? else {
            continue;
        };
        // It was stored again after the drop had listed it, but with the same time of creation.
        if timer.stored.spared_by.contains(&command.drop_token) {
            continue;
        }

        if request.action() == TimerAction::Drop {
            timer.remove(transaction)?;
            changed += 1;
        } else if timer.stored.state() != TimerState::Waiting {
            attempts::retry(timer, transaction)?;
            changed += 1;
        }
    }
    Ok(changed)
}

/// Loads a timer or a message that a list has shown. Returns `None` if it is another user's, is
/// gone, or has been set again since.
fn load_listed(
    transaction: &Transaction<'_>,
    user: &[u8],
    listed: &v1::Timer,
) -> Result<Option<Timer>, Failure> {
    let id = match &listed.id {
        Some(id) if id.user == user => id.clone(),
        _ => return Ok(None),
    };
    let Some(timer) = Timer::load(transaction, id)? else {
        return Ok(None);
    };

    // A request without the time of creation means whichever timer has the id now.
    if listed.created_at_ms != 0 && listed.created_at_ms != timer.stored.created_at_ms {
        return Ok(None);
    }
    Ok(Some(timer))
}

/// Makes the running drops spare the timers and messages that an import or a restore has stored
/// after a savepoint.
///
/// # Errors
/// INTERNAL if a record is unreadable.
pub fn spare_written_after(
    transaction: &mut Transaction<'_>,
    savepoint: Savepoint,
    holds: &Holds,
) -> Result<(), Failure> {
    let drop_tokens = holds.drop_tokens();
    if drop_tokens.is_empty() {
        return Ok(());
    }

    for timer in stored_after(transaction, savepoint)? {
        timer.update(transaction, |stored| stored.spared_by = drop_tokens.clone());
    }
    Ok(())
}

/// Makes the timers and messages that a handler has stored after a savepoint count as
/// [waiting](Timer::waiting_since_ms) for as long as the handler's own.
///
/// # Errors
/// INTERNAL if a record is unreadable.
pub fn note_origin_of_written_after(
    transaction: &mut Transaction<'_>,
    savepoint: Savepoint,
    origin: &Timer,
) -> Result<(), Failure> {
    for timer in stored_after(transaction, savepoint)? {
        // A timer that repeats itself would otherwise never reach the next holder of a name.
        let is_repetition =
            timer.trigger() == Trigger::Timer && timer.stored.procedure == origin.stored.procedure;
        if !is_repetition {
            timer.update(transaction, |stored| {
                stored.origin_created_at_ms = origin.waiting_since_ms()
            });
        }
    }
    Ok(())
}

/// Returns the timers and messages that were written after a savepoint, and still exist.
fn stored_after(
    transaction: &Transaction<'_>,
    savepoint: Savepoint,
) -> Result<Vec<Timer>, Failure> {
    let mut timers = Vec::new();
    for (key, _) in transaction.written_after(savepoint, Table::Objects) {
        if let Some(id) = id_of_record(key) {
            timers.extend(Timer::load(transaction, id)?);
        }
    }
    Ok(timers)
}
