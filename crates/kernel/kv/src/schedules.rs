//! Finds the next tick of a schedule, and records the ticks that ran. A tick is one run of the
//! scheduled procedure.
//!
//! According to the shard's clock, tick n of a schedule (counted from 1) is due n intervals after
//! the schedule was created. The shard keeps one record for each schedule whose key belongs to it,
//! in `TABLE_META`:
//!
//! | key | value |
//! | --- | --- |
//! | `schedule/` + name | `StoredScheduleProgress` |
//!
//! The life of a tick, in one transaction:
//! 1. [`next`] finds that the tick is due, and that neither it nor a later tick has run.
//! 2. The procedure is called.
//! 3. [`record`] stores its outcome. The writes of a failed call are undone first, so that only the
//!    record remains.
//!
//! The call's writes and the record are effects of one proposal, so a leader sees either both or
//! neither. It runs the tick only if it sees neither, so the tick runs only once, however often a
//! leader tries.
//!
//! Each record contains the id of its schedule, so that the record of an earlier schedule with the
//! same name can be ignored.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{StoredScheduleProgress, Table};
use cirrus_proto::v1::{
    CallRequest, LuaValue, MissedTicks, ProcedureDeclaration, Schedule, ScheduleProcedureRequest,
    ScheduleProgress, ScheduleRun,
};
use prost::Message;

use crate::state::encoding::decode_message;
use crate::state::view::try_scan;
use crate::{Transaction, View};

const PREFIX: &[u8] = b"schedule/";
/// The first key after all keys that begin with [`PREFIX`].
const PREFIX_END: &[u8] = b"schedule0";

/// Maximum number of missed ticks that a schedule catches up on. Older ones are skipped.
pub const BACKLOG_MAX: u64 = 10_000;

/// Maximum size of a result that a record keeps, in bytes.
const RESULT_BYTES_MAX: usize = 1024;
/// Maximum length of a failure message that a record keeps, in bytes.
const MESSAGE_BYTES_MAX: usize = 1024;

/// One run of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tick {
    /// The tick's number, counted from 1.
    pub number: u64,
    /// When the tick is due, in Unix milliseconds.
    pub due_at_ms: u64,
    /// Number of earlier ticks that were missed and will not run.
    pub skipped: u64,
}

/// The next step of a schedule: to run a tick, or to wait for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// This tick is due.
    Run(Tick),
    /// No tick is due; this is the next one.
    Wait(Tick),
}

impl Next {
    /// Returns the tick, whether it is due or not.
    pub fn tick(&self) -> Tick {
        match self {
            Next::Run(tick) | Next::Wait(tick) => *tick,
        }
    }
}

/// Returns the name of the schedule whose progress has this key in `TABLE_META`; `None` for other
/// keys.
pub fn name_of_progress(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(PREFIX)
}

/// Returns the schedule's next step at this moment, given its progress.
pub fn next(schedule: &Schedule, progress: Option<&ScheduleProgress>, now_ms: u64) -> Next {
    // Ticks are counted from 1, so 0 stands for none.
    let last_run = progress.and_then(|progress| progress.last_run.as_ref());
    let last_run_number = last_run.map_or(0, |run| run.tick);
    let next_number = last_run_number.saturating_add(1);

    // Schedules always have an interval; this only prevents a division by zero.
    let every_ms = schedule.every_ms.max(1);
    let newest_due_number = now_ms.saturating_sub(schedule.created_at_ms) / every_ms;

    let tick = |number: u64| {
        let since_creation_ms = number.saturating_mul(every_ms);
        Tick {
            number,
            due_at_ms: schedule.created_at_ms.saturating_add(since_creation_ms),
            skipped: number - next_number,
        }
    };
    if newest_due_number <= last_run_number {
        return Next::Wait(tick(next_number));
    }

    let number = match schedule.missed_ticks() {
        MissedTicks::CatchUp => {
            let oldest_in_backlog = newest_due_number.saturating_sub(BACKLOG_MAX - 1);
            next_number.max(oldest_in_backlog)
        }
        MissedTicks::Unspecified | MissedTicks::Skip => newest_due_number,
    };
    Next::Run(tick(number))
}

/// Returns the call that a schedule makes, without the arguments that [`call_at`] may add at each
/// tick.
pub fn call(request: &ScheduleProcedureRequest) -> CallRequest {
    CallRequest {
        procedure: request.procedure.clone(),
        key: request.key.clone(),
        more_keys: request.more_keys.clone(),
        args: request.args.clone(),
        values: request.values.clone(),
        ..Default::default()
    }
}

/// Returns the call for a tick. If the function declares parameters named `tick` or `due_ms`
/// directly after the schedule's arguments, they get the tick's number and due time. Other
/// functions do not get these values, since they could mistake them for their own optional
/// arguments. The call requests a typed result. If it requested text, nil and false would count as
/// failures.
pub fn call_at(
    schedule: &Schedule,
    tick: Tick,
    declaration: Option<&ProcedureDeclaration>,
) -> CallRequest {
    let mut args = schedule.args.clone();
    let mut values = schedule.values.clone();

    // A schedule has its arguments either as text or as typed values, never as both.
    let argument_count = args.len().max(values.len());
    let parameters = declaration.map_or(&[][..], |declaration| &declaration.parameters);
    for parameter in parameters.iter().skip(argument_count) {
        let number = match parameter.name.as_str() {
            "tick" => tick.number,
            "due_ms" => tick.due_at_ms,
            _ => break,
        };
        if schedule.values.is_empty() {
            args.push(number.to_string().into());
        } else {
            // This cast is safe: a tick's number and due time are far below 2^63.
            values.push(LuaValue::from(number as i64));
        }
    }

    CallRequest {
        procedure: schedule.procedure.clone(),
        key: schedule.key.clone(),
        more_keys: schedule.more_keys.clone(),
        args,
        values,
        typed_result: true,
        ..Default::default()
    }
}

/// Returns the progress that this shard has recorded under a schedule's name.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn load(view: &dyn View, name: &str) -> Result<Option<StoredScheduleProgress>, Failure> {
    let stored = view.get(Table::Meta, &progress_key(name))?;
    stored.map(decode).transpose()
}

/// Returns this schedule's progress in this shard; `None` if it never ran.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn progress(view: &dyn View, schedule: &Schedule) -> Result<Option<ScheduleProgress>, Failure> {
    Ok(of_schedule(load(view, &schedule.name)?, schedule))
}

/// Like [`progress`], but includes effects in flight.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn progress_in(
    transaction: &Transaction<'_>,
    schedule: &Schedule,
) -> Result<Option<ScheduleProgress>, Failure> {
    let stored = read_record(transaction, &progress_key(&schedule.name))?;
    Ok(of_schedule(stored, schedule))
}

/// Returns the record's progress, unless the record belongs to an earlier schedule with the same
/// name.
pub fn of_schedule(
    stored: Option<StoredScheduleProgress>,
    schedule: &Schedule,
) -> Option<ScheduleProgress> {
    let stored = stored?;
    if stored.schedule_id != schedule.id {
        return None;
    }
    stored.progress
}

/// Returns the names and ids of all schedules that have a record in this shard.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn recorded(view: &dyn View) -> Result<Vec<(String, u64)>, Failure> {
    let mut schedules = Vec::new();
    try_scan(
        |visit| view.scan(Table::Meta, PREFIX, Some(PREFIX_END), visit),
        |key, stored| {
            let record = decode(Bytes::copy_from_slice(stored))?;
            let name = String::from_utf8_lossy(&key[PREFIX.len()..]).into_owned();
            schedules.push((name, record.schedule_id));
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(schedules)
}

/// Adds the outcome of a tick to the progress from `before` it, and stores the sum. Returns the run
/// as it was stored, which may be shortened.
///
/// The record does not count towards the write-set limit, so that a scheduled call can write as
/// much as any other call.
pub fn record(
    transaction: &mut Transaction<'_>,
    schedule: &Schedule,
    before: Option<ScheduleProgress>,
    tick: Tick,
    run: ScheduleRun,
) -> ScheduleRun {
    let run = shortened(run);
    let before = before.unwrap_or_default();
    let progress = ScheduleProgress {
        runs: before.runs + 1,
        failures: before.failures + u64::from(run.failure.is_some()),
        skipped: before.skipped + tick.skipped,
        last_run: Some(run.clone()),
    };

    let record = StoredScheduleProgress {
        schedule_id: schedule.id,
        progress: Some(progress),
    };
    let stored = Bytes::from(record.encode_to_vec());
    transaction.write_unlimited(Table::Meta, progress_key(&schedule.name), Some(stored));
    run
}

/// Removes the record with this name, and returns it.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn forget(
    transaction: &mut Transaction<'_>,
    name: &str,
) -> Result<Option<StoredScheduleProgress>, Failure> {
    let key = progress_key(name);
    let stored = read_record(transaction, &key)?;
    if stored.is_some() {
        transaction.write_unlimited(Table::Meta, key, None);
    }
    Ok(stored)
}

fn progress_key(name: &str) -> Bytes {
    [PREFIX, name.as_bytes()].concat().into()
}

fn read_record(
    transaction: &Transaction<'_>,
    key: &[u8],
) -> Result<Option<StoredScheduleProgress>, Failure> {
    let stored = transaction.read(Table::Meta, key)?;
    stored.map(decode).transpose()
}

fn decode(stored: Bytes) -> Result<StoredScheduleProgress, Failure> {
    decode_message(stored, "a schedule's stored progress")
}

/// Bounds the size of a run's record: removes a result that is too large, shortens a failure's
/// message, and drops all of its details but the procedure's own reason.
fn shortened(mut run: ScheduleRun) -> ScheduleRun {
    run.result = run
        .result
        .filter(|result| result.encoded_len() <= RESULT_BYTES_MAX);

    if let Some(failure) = &mut run.failure {
        let message_bytes = failure.message.floor_char_boundary(MESSAGE_BYTES_MAX);
        failure.message.truncate(message_bytes);
        failure
            .metadata
            .retain(|name, _| name == "procedure_reason");
    }
    run
}
