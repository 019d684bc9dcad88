//! Stores the schedules in shard 0's TABLE_CATALOG.
//!
//! | key | value |
//! | --- | --- |
//! | `schedule/` + name | `Schedule` |
//! | `last-schedule` | the id of the schedule that was created last, big-endian |
//!
//! A schedule's progress is stored in the shard of its key instead (`cirrus_kv::schedules`).
//!
//! Invariant: the version that a schedule pins exists; if it pins none, its library exists.

use bytes::Bytes;
use cirrus_kv::{Transaction, View};
use cirrus_lua::{Arguments, check_arguments, check_trigger};
use cirrus_proto::internal::v1::{Table, reply};
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{
    DefinitionKind, DeleteScheduleRequest, DeleteScheduleResponse, MissedTicks,
    ProcedureDeclaration, Schedule, ScheduleProcedureRequest, ScheduleProcedureResponse, Trigger,
};
use cirrus_proto::{Failure, Reason};
use sha2::{Digest as _, Sha256};

use super::libraries;
use super::reads::{Committed, Reads, read_message, read_messages, read_number, write_message};
use super::releases::owners;

/// Maximum number of schedules in a cluster. A list of them fits in one message even if each has
/// the maximum size.
pub const SCHEDULES_MAX: usize = 1000;

/// Maximum length of a schedule's name, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// The length of the digest with which a generated name may end, in bytes.
const NAME_DIGEST_BYTES: usize = 4;

const PREFIX: &[u8] = b"schedule/";
const LAST_ID_KEY: &[u8] = b"last-schedule";

pub(super) fn schedule_key(name: &str) -> Bytes {
    [PREFIX, name.as_bytes()].concat().into()
}

/// Returns the schedule with this name.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn find(reads: &dyn Reads, name: &str) -> Result<Option<Schedule>, Failure> {
    read_message(reads, &schedule_key(name), "schedule")
}

/// Returns all schedules in a replica of the catalog, sorted by name.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn schedules(view: &dyn View) -> Result<Vec<Schedule>, Failure> {
    all(&Committed(view))
}

/// Returns all schedules, sorted by name.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn all(reads: &dyn Reads) -> Result<Vec<Schedule>, Failure> {
    read_messages(reads, PREFIX, "schedule")
}

/// Creates a schedule, unless an identical one exists.
pub fn create(
    request: &ScheduleProcedureRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let procedure = ProcedureName::parse(&request.procedure)?;
    let mut schedule = requested_schedule(request, transaction.now_ms());
    check_callable(&schedule, transaction)?;
    if schedule.name.is_empty() {
        schedule.name = name_of(&procedure, &schedule.key);
    }

    if let Some(existing) = find(transaction, &schedule.name)? {
        if !has_same_settings(schedule, &existing) {
            return Err(name_is_taken(&existing));
        }
        return Ok(reply::Kind::ScheduleProcedure(Box::new(
            ScheduleProcedureResponse {
                schedule: Some(existing),
                created: false,
            },
        )));
    }

    let schedule = insert(schedule, transaction)?;
    Ok(reply::Kind::ScheduleProcedure(Box::new(
        ScheduleProcedureResponse {
            schedule: Some(schedule),
            created: true,
        },
    )))
}

/// Whether two schedules have their ticks at the same times, and their progress in the same shard.
pub(super) fn has_same_ticks(one: &Schedule, other: &Schedule) -> bool {
    one.key == other.key && one.every_ms == other.every_ms
}

/// Creates a schedule, or replaces the one with its name. If both have the same ticks, the new one
/// goes on where the old one is.
pub(super) fn put(
    mut schedule: Schedule,
    transaction: &mut Transaction<'_>,
) -> Result<(), Failure> {
    let key = schedule_key(&schedule.name);
    match find(transaction, &schedule.name)? {
        Some(old) if has_same_ticks(&old, &schedule) => {
            schedule.id = old.id;
            schedule.created_at_ms = old.created_at_ms;
            write_message(key, &schedule, transaction)
        }
        _ => {
            transaction.remove(Table::Catalog, key)?;
            insert(schedule, transaction).map(drop)
        }
    }
}

/// Stores a schedule whose name is free, and returns it with its id.
fn insert(mut schedule: Schedule, transaction: &mut Transaction<'_>) -> Result<Schedule, Failure> {
    check_schedule_count(transaction)?;
    schedule.id = allocate_id(transaction)?;
    write_message(schedule_key(&schedule.name), &schedule, transaction)?;
    Ok(schedule)
}

/// Returns the schedule that a request describes, still without an id.
pub(super) fn requested_schedule(request: &ScheduleProcedureRequest, now_ms: u64) -> Schedule {
    let missed_ticks = match request.missed_ticks() {
        MissedTicks::CatchUp => MissedTicks::CatchUp,
        MissedTicks::Unspecified | MissedTicks::Skip => MissedTicks::Skip,
    };
    Schedule {
        name: request.name.clone(),
        id: 0,
        procedure: request.procedure.clone(),
        key: request.key.clone(),
        more_keys: request.more_keys.clone(),
        args: request.args.clone(),
        values: request.values.clone(),
        every_ms: request.every_ms,
        missed_ticks: missed_ticks.into(),
        created_at_ms: now_ms,
        created_by: request.created_by.clone(),
    }
}

/// Whether two schedules differ at most in their ids, and in when and by whom they were created.
fn has_same_settings(requested: Schedule, existing: &Schedule) -> bool {
    let comparable = Schedule {
        id: existing.id,
        created_at_ms: existing.created_at_ms,
        created_by: existing.created_by.clone(),
        ..requested
    };
    comparable == *existing
}

/// Checks that the cluster may have one more schedule.
fn check_schedule_count(reads: &dyn Reads) -> Result<(), Failure> {
    let count = reads.entries(PREFIX)?.len();
    if count < SCHEDULES_MAX {
        return Ok(());
    }

    let problem = format!(
        "the cluster has {count} schedules, which is the limit; delete unused schedules with \
         `cirrus proc unschedule`"
    );
    let failure = Failure::new(Reason::SchedulesFull, problem);
    Err(failure.with("actual", count).with("limit", SCHEDULES_MAX))
}

/// Returns an id that no schedule has had, and records it as used.
fn allocate_id(transaction: &mut Transaction<'_>) -> Result<u64, Failure> {
    let last_id = read_number(transaction, LAST_ID_KEY, "schedule id")?;
    // A recovery may have lost ids from the catalog that the data shards still know. None of them
    // is above `floor`, so counting on from there never reuses an id.
    let floor = super::layout::read(transaction)?.number_floor();
    let id = last_id.max(floor) + 1;

    transaction.write(
        Table::Catalog,
        Bytes::from_static(LAST_ID_KEY),
        Bytes::copy_from_slice(&id.to_be_bytes()),
    )?;
    Ok(id)
}

/// Deletes a schedule. Its id is never reused.
pub fn delete(
    request: &DeleteScheduleRequest,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let schedule = find(transaction, &request.name)?;
    if schedule.is_some() {
        transaction.remove(Table::Catalog, schedule_key(&request.name))?;
        owners::disown(DefinitionKind::Schedule, &request.name, transaction)?;
    }
    let response = DeleteScheduleResponse {
        deleted: schedule.is_some(),
        schedule,
        progress: None,
    };
    Ok(reply::Kind::DeleteSchedule(Box::new(response)))
}

/// Returns a schedule that calls the library, if there is one. If `version` is set, returns only a
/// schedule that pins that version.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub(crate) fn schedule_of(
    reads: &dyn Reads,
    library: &str,
    version: Option<u64>,
) -> Result<Option<Schedule>, Failure> {
    let calls_library = |schedule: &Schedule| {
        let Ok(procedure) = ProcedureName::parse(&schedule.procedure) else {
            return false;
        };
        let is_wanted_version = version.is_none() || procedure.version == version;
        procedure.library == library && is_wanted_version
    };
    Ok(all(reads)?.into_iter().find(calls_library))
}

fn name_is_taken(existing: &Schedule) -> Failure {
    let Schedule {
        name,
        procedure,
        every_ms,
        ..
    } = existing;
    let problem = format!(
        "schedule {name} already exists with other settings: {procedure} on key \"{}\" every \
         {every_ms} ms; choose another name, or delete the existing schedule",
        existing.key.escape_ascii()
    );
    Failure::new(Reason::ScheduleExists, problem).with("schedule", name)
}

/// Fails if the function does not exist, or if its declaration does not allow the schedule's
/// arguments.
pub(super) fn check_callable(schedule: &Schedule, reads: &dyn Reads) -> Result<(), Failure> {
    match callable_declaration(&schedule.procedure, &schedule.key, reads)? {
        Some(declaration) => check_fits_declaration(schedule, &declaration),
        None => Ok(()),
    }
}

/// Returns the declaration of the function that a call with this key would run, if it has one.
/// Fails if the function does not exist, or is a handler.
pub(super) fn callable_declaration(
    name: &str,
    key: &[u8],
    reads: &dyn Reads,
) -> Result<Option<ProcedureDeclaration>, Failure> {
    let procedure = ProcedureName::parse(name)?;
    let library = procedure.library;
    let active = libraries::usable(reads, library)?;
    let version = match procedure.version {
        Some(version) => version,
        None => libraries::version_for(library, &active.activation, key),
    };
    let header = libraries::version(reads, library, version)?.header;

    let function = procedure.function;
    cirrus_lua::check_callable(library, function, &header.functions, &header.declarations)?;

    let mut declarations = header.declarations.iter();
    let Some(declaration) = declarations.find(|declaration| declaration.name == function) else {
        return Ok(None);
    };
    check_trigger(name, Some(declaration), Trigger::Unspecified)?;
    Ok(Some(declaration.clone()))
}

/// Checks that the function accepts the call of the schedule's first tick.
fn check_fits_declaration(
    schedule: &Schedule,
    declaration: &ProcedureDeclaration,
) -> Result<(), Failure> {
    let first_tick = cirrus_kv::schedules::next(schedule, None, 0).tick();
    let call = cirrus_kv::schedules::call_at(schedule, first_tick, Some(declaration));
    let key_count = 1 + call.more_keys.len();
    let arguments = if call.values.is_empty() {
        Arguments::Strings(&call.args)
    } else {
        Arguments::Values(&call.values)
    };

    check_arguments(declaration, key_count, arguments).map_err(|failure| {
        let hint =
            "a schedule passes its configured arguments, and then fills in only parameters named \
             tick and due_ms";
        Failure {
            message: format!("{} ({hint})", failure.message),
            ..failure
        }
    })
}

/// Returns a name for an unnamed schedule, made from its procedure and key, so that a repeated
/// request finds the same schedule. If the key contains characters that a name cannot contain, or
/// is too long, the name ends with a digest. The library and the function exist, so their names are
/// valid.
fn name_of(procedure: &ProcedureName<'_>, key: &[u8]) -> String {
    let ProcedureName {
        library,
        version,
        function,
    } = procedure;
    let prefix = match version {
        None => format!("{library}-{function}"),
        Some(version) => format!("{library}-{version}-{function}"),
    };

    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    let mut name = format!("{prefix}-");
    for byte in key {
        let replaced = if is_allowed(byte) { *byte } else { b'-' };
        name.push(char::from(replaced));
    }
    if name.len() <= NAME_BYTES_MAX && key.iter().all(is_allowed) {
        return name;
    }

    // The digest tells apart keys that only differ in what is replaced or cut off.
    let digest = Sha256::digest([prefix.as_bytes(), b"\0", key].concat());
    let suffix = format!("-{}", cirrus_proto::hex(&digest[..NAME_DIGEST_BYTES]));
    let beginning: String = name.chars().take(NAME_BYTES_MAX - suffix.len()).collect();
    format!("{beginning}{suffix}")
}

#[cfg(test)]
mod tests;
