//! Stores timers and messages from an export.
//!
//! Each leaves a [mark](import_marks) with its user, so that a repeated import does not
//! store it again, even after it has run. The mark is a hash of all that does not change while a
//! timer waits. So a later export that still has the same timer does not store it again either.

use cirrus_kv::tables::timer_keys::{NOT_DUE, import_mark_key, record_key};
use cirrus_kv::timers::{Claimant, Timer, enqueue, given_name, import_marks, is_set_aside};
use cirrus_kv::{Transaction, check_key};
use cirrus_proto::internal::v1::{StoredTimer, Table};
use cirrus_proto::name::{ProcedureName, is_name};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{self, ImportTimersRequest, TimerId, TimerState};
use cirrus_proto::{Failure, Reason};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::attempts::shortened;
use crate::changes::is_valid_id;
use crate::names::{self, library_of};
use crate::{ATTEMPTS_MAX, NAME_BYTES_MAX, PAGE_SIZE_MAX, check_length, is_deletion_request};

const MARK_BYTES: usize = 16;
/// Maximum size of an encoded value. A value's own limit does not count the encoding.
const ENCODED_VALUE_BYTES_MAX: usize = 1 << 20;
const PROCEDURE_BYTES_MAX: usize = 512;

/// Checks a request to import timers and messages, all of which must belong to `user`.
///
/// # Errors
/// INVALID_FIELD, VALUE_TOO_LARGE.
pub fn check_import(user: &[u8], request: &ImportTimersRequest) -> Result<(), Failure> {
    let count = request.timers.len();
    if !(1..=PAGE_SIZE_MAX).contains(&count) {
        let problem = format!("has {count} entries, but must have 1 to {PAGE_SIZE_MAX}");
        return Err(Failure::invalid_field("timers", problem));
    }

    for timer in &request.timers {
        check_imported(timer)?;
        if timer.id.as_ref().is_none_or(|id| id.user != user) {
            return Err(Failure::invalid_field(
                "timers",
                "must all belong to the same user; import each user's timers in a separate request",
            ));
        }
    }
    Ok(())
}

/// Checks that a procedure could have stored a timer or a message.
///
/// # Errors
/// INVALID_FIELD, VALUE_TOO_LARGE.
pub fn check_imported(timer: &v1::Timer) -> Result<(), Failure> {
    let Some(id) = timer.id.as_ref().filter(|id| is_valid_id(id)) else {
        let problem = "needs a user, and either a timer's name or a message's receiver";
        return Err(Failure::invalid_field("id", problem));
    };
    check_owners(id, &timer.key)?;
    let name = given_name(&id.name);
    check_length("name", name, NAME_BYTES_MAX)?;
    if !timer.set_by.is_empty() && !is_name(&timer.set_by) {
        let problem = "must be empty, or the name of a library";
        return Err(Failure::invalid_field("set_by", problem));
    }

    let procedure = &timer.procedure;
    check_length("procedure", procedure, PROCEDURE_BYTES_MAX)?;
    if ProcedureName::parse(procedure)?.version.is_some() {
        return Err(Failure::invalid_field(
            "procedure",
            "must be \"library.function\", without a version",
        ));
    }

    let Some(value) = &timer.value else {
        return Err(Failure::invalid_field(
            "value",
            "must be set to the value that the timer's or message's handler receives",
        ));
    };
    Failure::check_size(
        Reason::ValueTooLarge,
        "value",
        value.encoded_len(),
        ENCODED_VALUE_BYTES_MAX,
    )?;

    if timer.state() == TimerState::Unspecified {
        return Err(Failure::invalid_field(
            "state",
            "must be set to WAITING, RETRYING, FAILED or PAUSED",
        ));
    }
    if timer.exported_at_ms == 0 {
        return Err(Failure::invalid_field(
            "exported_at_ms",
            "must be above 0; set the time of the export, in Unix milliseconds",
        ));
    }
    Ok(())
}

/// Checks that an id names users, and that the handler's key belongs to the right one.
fn check_owners(id: &TimerId, key: &[u8]) -> Result<(), Failure> {
    if routing_key(&id.user) != id.user {
        return Err(Failure::invalid_field(
            "user",
            "must have no hash tag; write the user's name without braces",
        ));
    }

    let owner = if id.receiver.is_empty() {
        &id.user
    } else {
        &id.receiver
    };
    if routing_key(key) != &owner[..] {
        let problem = format!(
            "must belong to the user {}, for whom this timer or message calls its procedure; use \
             that user's name as the key's hash tag",
            owner.escape_ascii()
        );
        return Err(Failure::invalid_field("key", problem));
    }
    Ok(())
}

/// Stores those of a request's timers and messages that are new here. Returns their number. The
/// request must have passed [`check_import`].
///
/// # Errors
/// TIMERS_FULL, KEY_TOO_LARGE, INVALID_FIELD for a name that is taken; INTERNAL if the state is
/// unreadable. The transaction must then be rolled back.
pub fn import(
    transaction: &mut Transaction<'_>,
    request: &ImportTimersRequest,
) -> Result<u32, Failure> {
    // No write-set limit is needed, since the request has all that is written.
    transaction.raise_limits(usize::MAX);

    let mut stored_count = 0;
    for listed in &request.timers {
        let mut timer = new_record(listed, transaction.now_ms());
        // The user may have data here whose deletion nobody has requested, so an operator decides.
        if is_deletion_request(&timer) {
            timer.stored.set_state(TimerState::Paused);
            timer.stored.due_at_ms = NOT_DUE;
        }
        check_key(&timer.id.user, transaction.limits())?;
        check_key(&timer.stored.key, transaction.limits())?;

        let hash = identity(&timer);
        let mark_key = import_mark_key(&timer.id.user, &hash);
        if transaction.read(Table::Objects, &mark_key)?.is_some() {
            continue;
        }
        import_marks::add(transaction, mark_key);

        let was_stored = store(transaction, timer, request.if_absent)?;
        stored_count += u32::from(was_stored);
    }
    Ok(stored_count)
}

/// Stores a timer or a message that has no mark, unless it exists. Returns whether it has.
fn store(
    transaction: &mut Transaction<'_>,
    timer: Timer,
    if_absent: bool,
) -> Result<bool, Failure> {
    let present = Timer::load(transaction, timer.id.clone())?;

    // The export may be from this cluster, where the original still waits. One that this import has
    // stored is never the original, even if it has got that sequence, and has the same contents.
    let is_original = present.as_ref().is_some_and(|present| {
        let is_of_this_import = present.stored.exported_at_ms == timer.stored.exported_at_ms;
        !is_of_this_import && identity(present) == identity(&timer)
    });
    if is_original {
        return Ok(false);
    }

    let is_message = !timer.id.receiver.is_empty();
    if is_message {
        enqueue(transaction, timer, Claimant::Import)?;
        return Ok(true);
    }

    // This cluster may have other libraries' timers of the name than the exporting one had.
    let plain_id = TimerId {
        name: given_name(&timer.id.name),
        ..timer.id
    };
    let owner = names::owner_of(&timer.stored);
    let handler_library = library_of(&timer.stored.procedure);
    let names::Place { id, replaced } =
        names::place(transaction, &plain_id, owner, handler_library)?;
    if if_absent && replaced.is_some() {
        return Ok(false);
    }

    let stored = timer.stored;
    Timer { id, stored }.insert(transaction, replaced.as_ref(), Claimant::Import)?;
    Ok(true)
}

/// Returns the record of an imported timer or message. It keeps its failures, and stays set aside
/// if it was. Otherwise it is due at its time, or now.
fn new_record(listed: &v1::Timer, now_ms: u64) -> Timer {
    let id = listed.id.clone().unwrap_or_default();
    let is_message = !id.receiver.is_empty();
    let due_at_ms = if is_set_aside(listed.state()) {
        NOT_DUE
    } else if is_message {
        now_ms
    } else {
        listed.at_ms.max(now_ms)
    };

    let value = listed.value.as_ref().map(|value| value.encode_to_vec());
    let stored = StoredTimer {
        procedure: listed.procedure.clone(),
        key: listed.key.clone(),
        value: value.unwrap_or_default().into(),
        state: listed.state,
        created_at_ms: listed.created_at_ms,
        at_ms: listed.at_ms,
        due_at_ms,
        attempts: listed.attempts.min(ATTEMPTS_MAX),
        failure: listed.failure.clone().map(shortened),
        failing_since_ms: listed.failing_since_ms,
        exported_at_ms: listed.exported_at_ms,
        spared_by: Vec::new(),
        set_by: listed.set_by.clone(),
        origin_created_at_ms: 0,
    };
    Timer { id, stored }
}

/// Returns a hash of the id of a timer or a message, and of all that never changes in its record.
fn identity(timer: &Timer) -> Vec<u8> {
    let unchanging = StoredTimer {
        procedure: timer.stored.procedure.clone(),
        key: timer.stored.key.clone(),
        value: timer.stored.value.clone(),
        created_at_ms: timer.stored.created_at_ms,
        at_ms: timer.stored.at_ms,
        ..StoredTimer::default()
    };

    let mut hasher = Sha256::new();
    hasher.update(unchanging.encode_length_delimited_to_vec());
    hasher.update(record_key(&timer.id));
    hasher.finalize()[..MARK_BYTES].to_vec()
}
