//! Keeps the timers of different libraries apart, although they have the same name.
//!
//! A timer belongs to the library that has set it, and to that of its handler. A user's first timer
//! of a name is stored under that name. While it waits, another library's timer is stored under a
//! *qualified* name. So each search reads only single keys, and needs no special case for the
//! timers of version 0.4.

use cirrus_kv::Transaction;
use cirrus_kv::tables::timer_keys::record_key;
use cirrus_kv::timers::{QUALIFIED, Timer, decode};
use cirrus_kv::users::DELETION_TIMER;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredTimer, Table};
use cirrus_proto::v1::TimerId;

use crate::{NAME_BYTES_MAX, check_length};

/// Where a timer is to be stored.
pub(crate) struct Place {
    pub(crate) id: TimerId,
    pub(crate) replaced: Option<Timer>,
}

/// Returns the library of a "library.function".
pub(crate) fn library_of(procedure: &str) -> &str {
    procedure.split('.').next().unwrap_or_default()
}

/// Whether a timer is stored under a qualified name, which version 0.4 would misread.
pub fn is_qualified(id: &TimerId) -> bool {
    id.name.starts_with(QUALIFIED)
}

fn qualified(plain_id: &TimerId, library: &str) -> TimerId {
    let name = [QUALIFIED, library.as_bytes(), b"/", &plain_id.name[..]].concat();
    TimerId {
        name: name.into(),
        ..plain_id.clone()
    }
}

/// Checks a name that a procedure has given.
pub(crate) fn check(name: &[u8]) -> Result<(), Failure> {
    // Replacing or cancelling the timer of a deletion would leave its user half deleted.
    if name == DELETION_TIMER.as_bytes() || name.starts_with(QUALIFIED) {
        let problem = format!(
            "{DELETION_TIMER} and names that begin with $cirrus/ are reserved; choose another \
             timer name"
        );
        return Err(Failure::invalid_field("name", problem));
    }
    if name.is_empty() {
        return Err(Failure::invalid_field("name", "must not be empty"));
    }
    check_length("name", name, NAME_BYTES_MAX)
}

/// Returns a library's timer of a name.
pub(crate) fn find(
    transaction: &Transaction<'_>,
    plain_id: &TimerId,
    library: &str,
) -> Result<Option<Timer>, Failure> {
    if let Some(timer) = Timer::load(transaction, qualified(plain_id, library))? {
        return Ok(Some(timer));
    }
    let plain = Timer::load(transaction, plain_id.clone())?;
    Ok(plain.filter(|timer| {
        timer.stored.set_by == library || library_of(&timer.stored.procedure) == library
    }))
}

/// Finds the place for a timer that the library `setter` sets, with a handler in `handler_library`.
///
/// # Errors
/// INVALID_FIELD if the handler is another library's, and a third library's timer has the name. The
/// handler could then not tell the two timers apart.
pub(crate) fn place(
    transaction: &Transaction<'_>,
    plain_id: &TimerId,
    setter: &str,
    handler_library: &str,
) -> Result<Place, Failure> {
    let mut replaced = find(transaction, plain_id, setter)?;
    if replaced.is_none() && setter != handler_library {
        let of_handler = find(transaction, plain_id, handler_library)?;
        replaced = of_handler.filter(|timer| owner_of(&timer.stored) == handler_library);
    }
    if let Some(timer) = &replaced {
        let id = timer.id.clone();
        return Ok(Place { id, replaced });
    }

    let id = match Timer::load(transaction, plain_id.clone())? {
        None => plain_id.clone(),
        Some(_) if setter == handler_library => qualified(plain_id, setter),
        Some(other) => {
            let problem = format!(
                "the user has a timer \"{}\" of the library {}; choose another timer name, or a \
                 handler in the library {setter}",
                plain_id.name.escape_ascii(),
                owner_of(&other.stored)
            );
            return Err(Failure::invalid_field("name", problem));
        }
    };
    Ok(Place { id, replaced: None })
}

/// Returns the library that has set a timer or, if that is not known, that of its handler.
pub(crate) fn owner_of(timer: &StoredTimer) -> &str {
    if timer.set_by.is_empty() {
        library_of(&timer.procedure)
    } else {
        &timer.set_by
    }
}

/// Returns the library that counts as having set a timer. If a handler's library only renews the
/// timer that another library has set, that one must still be able to cancel it.
pub(crate) fn lasting_setter(
    transaction: &Transaction<'_>,
    id: &TimerId,
    setter: &str,
) -> Result<String, Failure> {
    // The record of a running handler's timer is deleted already.
    if let Some(record) = transaction.read_before(Table::Objects, &record_key(id))? {
        let earlier: StoredTimer = decode(record)?;
        if library_of(&earlier.procedure) == setter {
            return Ok(owner_of(&earlier).to_owned());
        }
    }
    Ok(setter.to_owned())
}
