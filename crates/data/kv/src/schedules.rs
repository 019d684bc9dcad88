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
    let last = progress
        .and_then(|progress| progress.last_run.as_ref())
        .map_or(0, |run| run.tick);
    // Schedules always have an interval; this only prevents a division by zero.
    let every_ms = schedule.every_ms.max(1);
    let newest = now_ms.saturating_sub(schedule.created_at_ms) / every_ms;
    let following = last.saturating_add(1);
    let tick = |number: u64| Tick {
        number,
        due_at_ms: schedule
            .created_at_ms
            .saturating_add(number.saturating_mul(every_ms)),
        skipped: number - following,
    };
    if newest <= last {
        return Next::Wait(tick(following));
    }
    Next::Run(tick(match schedule.missed_ticks() {
        MissedTicks::CatchUp => following.max(newest.saturating_sub(BACKLOG_MAX - 1)),
        MissedTicks::Unspecified | MissedTicks::Skip => newest,
    }))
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
    let parameters = declaration.map_or(&[][..], |declaration| &declaration.parameters);
    let own = parameters.iter().skip(args.len().max(values.len()));
    for parameter in own {
        let number = match parameter.name.as_str() {
            "tick" => tick.number,
            "due_ms" => tick.due_at_ms,
            _ => break,
        };
        match schedule.values.is_empty() {
            true => args.push(number.to_string().into()),
            // This cast is safe: a tick's number and due time are far below 2^63.
            false => values.push(LuaValue::from(number as i64)),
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
    view.get(Table::Meta, &key(name))?.map(decode).transpose()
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
    tx: &Transaction<'_>,
    schedule: &Schedule,
) -> Result<Option<ScheduleProgress>, Failure> {
    let stored = tx
        .read(Table::Meta, &key(&schedule.name))?
        .map(decode)
        .transpose()?;
    Ok(of_schedule(stored, schedule))
}

/// Returns the record's progress, unless the record belongs to an earlier schedule with the same
/// name.
pub fn of_schedule(
    stored: Option<StoredScheduleProgress>,
    schedule: &Schedule,
) -> Option<ScheduleProgress> {
    stored
        .filter(|stored| stored.schedule_id == schedule.id)?
        .progress
}

/// Returns the names and ids of all schedules that have a record in this shard.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn recorded(view: &dyn View) -> Result<Vec<(String, u64)>, Failure> {
    let mut found = Vec::new();
    let mut failed = None;
    view.scan(Table::Meta, PREFIX, Some(PREFIX_END), &mut |key, stored| {
        let name = String::from_utf8_lossy(&key[PREFIX.len()..]).into_owned();
        match decode(Bytes::copy_from_slice(stored)) {
            Ok(stored) => {
                found.push((name, stored.schedule_id));
                ControlFlow::Continue(())
            }
            Err(failure) => {
                failed = Some(failure);
                ControlFlow::Break(())
            }
        }
    })?;
    failed.map_or(Ok(found), Err)
}

/// Stores the outcome of a tick. The record does not count towards the write-set limit, so that a
/// scheduled call can write as much as any other call.
pub fn record(
    tx: &mut Transaction<'_>,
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
    let stored = StoredScheduleProgress {
        schedule_id: schedule.id,
        progress: Some(progress),
    };
    tx.write_unlimited(
        Table::Meta,
        key(&schedule.name),
        Some(stored.encode_to_vec().into()),
    );
    run
}

/// Removes the record with this name, and returns it.
///
/// # Errors
/// INTERNAL if the state is unreadable.
pub fn forget(
    tx: &mut Transaction<'_>,
    name: &str,
) -> Result<Option<StoredScheduleProgress>, Failure> {
    let key = key(name);
    let stored = tx.read(Table::Meta, &key)?.map(decode).transpose()?;
    if stored.is_some() {
        tx.write_unlimited(Table::Meta, key, None);
    }
    Ok(stored)
}

fn key(name: &str) -> Bytes {
    [PREFIX, name.as_bytes()].concat().into()
}

fn decode(stored: Bytes) -> Result<StoredScheduleProgress, Failure> {
    StoredScheduleProgress::decode(stored)
        .map_err(|error| Failure::internal(format!("a schedule's stored progress: {error}")))
}

/// Removes a result that is too large for the run's record, and shortens a failure's message.
fn shortened(mut run: ScheduleRun) -> ScheduleRun {
    run.result = run
        .result
        .filter(|result| result.encoded_len() <= RESULT_BYTES_MAX);
    if let Some(failure) = &mut run.failure {
        failure
            .message
            .truncate(failure.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        failure
            .metadata
            .retain(|name, _| name == "procedure_reason");
    }
    run
}
