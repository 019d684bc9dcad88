//! Describes the commands that change libraries, schedules and schemas in the catalog.
//! `cirrus-catalog` runs them.
//!
//! The node that receives such a request checks the caller's rights, and then sends the command as
//! its own.

use std::ops::RangeInclusive;

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::limits::Limits;
use cirrus_proto::name::check_name;
use cirrus_proto::v1::{
    ChangeBackfillRequest, DeleteLibraryRequest, DeleteScheduleRequest, LibraryPin, MissedTicks,
    RequestId, ScheduleProcedureRequest, SetLibraryLimitsRequest, SqlChangeRolloutRequest,
    SqlPutSchemaRequest, SqlPutSphivedbSettingsRequest, SqlWithdrawSchemaRequest,
    StartBackfillRequest, UploadLibraryRequest,
};
use prost::Message;

use super::backfills;
use super::batch::at_operation;
use super::description::{Cost, Description, INTERNAL, Properties, Require, Space, has_request_id};
use crate::schedules;
use crate::state::bounds::above_limit;

/// Maximum length in bytes of an author's name, for example in `uploaded_by`.
const AUTHOR_BYTES_MAX: usize = 128;

/// Maximum number of library versions that an upload may pin. A library cannot require more
/// libraries than this anyway.
const PINS_MAX: usize = 16;

/// Maximum number of concurrent calls to which a library can be limited. A node has at most this
/// many shards, and each evaluates one call at a time.
const CONCURRENCY_MAX: u32 = 1024;

/// Maximum CPU share to which a library can be limited, in percent of one core. The value
/// corresponds to a hundred cores.
const CPU_PERCENT_MAX: u32 = 10_000;

/// Minimum and maximum interval of a schedule, in milliseconds.
const EVERY_MS: RangeInclusive<u64> = 100..=366 * 24 * 60 * 60 * 1000;
/// Maximum length of the name of a schedule's procedure, in bytes. The limit is low, since the
/// catalog may contain many schedules.
const SCHEDULE_PROCEDURE_BYTES_MAX: usize = 256;
/// Maximum number of keys and arguments of a schedule, not counting its first key, and their
/// maximum total size in bytes.
const SCHEDULE_ARGUMENTS_MAX: usize = 64;
const SCHEDULE_ARGUMENT_BYTES_MAX: usize = 4096;

/// Describes each command by its cost, its need for space, and the function that validates it.
macro_rules! definitions {
    ($($request:ty: $cost:expr, $space:expr, $validate:expr;)*) => {$(
        impl Description for $request {
            has_request_id!();

            fn properties(&self) -> Properties {
                Properties::definition($cost, $space)
            }

            fn validate(&self, limits: &Limits) -> Result<(), Failure> {
                let validate: fn(&Self, &Limits) -> Result<(), Failure> = $validate;
                validate(self, limits)
            }

            fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
                require(INTERNAL)
            }
        }
    )*};
}

definitions! {
    UploadLibraryRequest:
        Cost::Long, Space::Needed, check_upload;
    DeleteLibraryRequest:
        Cost::Small, Space::NotNeeded, |request, _| check_name("name", &request.name);
    SetLibraryLimitsRequest:
        Cost::Small, Space::Needed, |request, _| check_library_limits(request);
    ScheduleProcedureRequest:
        Cost::Small, Space::Needed, check_schedule;
    DeleteScheduleRequest:
        Cost::Small, Space::NotNeeded, |request, _| check_name("name", &request.name);
    SqlChangeRolloutRequest:
        Cost::Small, Space::NotNeeded, |_, _| Ok(());
    SqlWithdrawSchemaRequest:
        Cost::Long, Space::NotNeeded, |_, _| Ok(());
    StartBackfillRequest:
        Cost::Small, Space::Needed, backfills::check_start;
    ChangeBackfillRequest:
        Cost::Small, Space::NotNeeded, |request, _| backfills::check_change(request);
    SqlPutSphivedbSettingsRequest:
        Cost::Small, Space::Needed, |request, _| check_sphivedb_settings(request);
}

impl Description for SqlPutSchemaRequest {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    /// Each attempt of a request may find other unused versions. It is still the same request.
    fn without_request_id(&self) -> Option<Kind> {
        let copy = SqlPutSchemaRequest {
            request_id: None,
            unused_versions: Vec::new(),
            ..self.clone()
        };
        Some(copy.into())
    }

    fn properties(&self) -> Properties {
        Properties::definition(Cost::Long, Space::Needed)
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_schema(self, limits)
    }

    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(INTERNAL)
    }
}

fn check_upload(request: &UploadLibraryRequest, limits: &Limits) -> Result<(), Failure> {
    check_name("name", &request.name)?;
    limits.check_source("source", &request.source)?;
    check_pins(&request.pins)?;
    check_canary_percent(request.canary_percent)?;
    if request.stage_only && request.canary_percent != 0 {
        let problem = "cannot be combined with stage_only, because a staged version gets no canary \
                       traffic; set only one of the two fields";
        return Err(Failure::invalid_field("canary_percent", problem));
    }
    check_author("uploaded_by", &request.uploaded_by)
}

fn check_sphivedb_settings(request: &SqlPutSphivedbSettingsRequest) -> Result<(), Failure> {
    if request.first_dbfile > request.last_dbfile {
        let problem = format!(
            "is {}, but must be at least first_dbfile, which is {}",
            request.last_dbfile, request.first_dbfile
        );
        return Err(Failure::invalid_field("last_dbfile", problem));
    }
    Ok(())
}

/// Checks a schema's fields. Errors in its SQL are found only when the SQL runs.
pub(super) fn check_schema(request: &SqlPutSchemaRequest, limits: &Limits) -> Result<(), Failure> {
    if request.dbname.is_empty() {
        return Err(Failure::invalid_field("dbname", "must not be empty"));
    }
    // The schema is stored as one value, so it must fit into a write set with room to spare.
    let bytes = request.encoded_len();
    let limit = limits.write_set_bytes / 2;
    if bytes > limit {
        let problem = format!("the schema is {bytes} bytes in all, above the limit of {limit}");
        return Err(above_limit("ddl", problem, bytes, limit));
    }
    Ok(())
}

pub(super) fn check_schedule(
    request: &ScheduleProcedureRequest,
    limits: &Limits,
) -> Result<(), Failure> {
    // The name may be left out.
    if !request.name.is_empty() {
        check_name("name", &request.name)?;
    }

    schedules::call(request).validate(limits)?;
    check_schedule_size(request)?;

    let every_ms = request.every_ms;
    if !EVERY_MS.contains(&every_ms) {
        let least = EVERY_MS.start();
        let most = EVERY_MS.end();
        let problem = format!("must be {least} to {most} milliseconds, not {every_ms}");
        return Err(Failure::invalid_field("every_ms", problem).with("actual", every_ms));
    }
    if MissedTicks::try_from(request.missed_ticks).is_err() {
        let problem = format!("{} is not a valid MissedTicks value", request.missed_ticks);
        return Err(Failure::invalid_field("missed_ticks", problem));
    }

    check_author("created_by", &request.created_by)
}

/// Checks a schedule's call against the limits for schedules, which are lower than those for other
/// calls.
pub(super) fn check_schedule_size(request: &ScheduleProcedureRequest) -> Result<(), Failure> {
    let name_bytes = request.procedure.len();
    check_limit(
        "procedure",
        name_bytes,
        "bytes",
        SCHEDULE_PROCEDURE_BYTES_MAX,
    )?;

    let count = request.more_keys.len() + request.args.len() + request.values.len();
    check_limit("args", count, "keys and arguments", SCHEDULE_ARGUMENTS_MAX)?;

    let key_bytes: usize = request.more_keys.iter().map(Bytes::len).sum();
    let text_bytes: usize = request.args.iter().map(Bytes::len).sum();
    let value_bytes: usize = request.values.iter().map(Message::encoded_len).sum();
    let bytes = key_bytes + text_bytes + value_bytes;
    check_limit("args", bytes, "bytes in all", SCHEDULE_ARGUMENT_BYTES_MAX)
}

pub(super) fn check_canary_percent(percent: u32) -> Result<(), Failure> {
    if percent > 99 {
        let problem = format!("must be 1 to 99, or 0 for all calls, not {percent}");
        return Err(Failure::invalid_field("canary_percent", problem));
    }
    Ok(())
}

fn check_pins(pins: &[LibraryPin]) -> Result<(), Failure> {
    if pins.len() > PINS_MAX {
        let problem = format!("{} pins, above the limit of {PINS_MAX}", pins.len());
        return Err(above_limit("pins", problem, pins.len(), PINS_MAX));
    }

    for (index, pin) in pins.iter().enumerate() {
        check_pin(pin, &pins[..index]).map_err(|failure| at_operation("pins", index, failure))?;
    }
    Ok(())
}

fn check_pin(pin: &LibraryPin, earlier_pins: &[LibraryPin]) -> Result<(), Failure> {
    check_name("name", &pin.name)?;
    if pin.version == 0 {
        return Err(Failure::invalid_field("version", "must be at least 1"));
    }
    if earlier_pins.iter().any(|earlier| earlier.name == pin.name) {
        let problem = format!(
            "{} is pinned twice; list each required library only once",
            pin.name
        );
        return Err(Failure::invalid_field("name", problem));
    }
    Ok(())
}

fn check_library_limits(request: &SetLibraryLimitsRequest) -> Result<(), Failure> {
    check_name("name", &request.name)?;
    if request.concurrency.is_none() && request.cpu_percent.is_none() {
        return Err(Failure::invalid_field(
            "concurrency",
            "set concurrency, cpu_percent or both",
        ));
    }

    check_library_limit("concurrency", request.concurrency, CONCURRENCY_MAX)?;
    check_library_limit("cpu_percent", request.cpu_percent, CPU_PERCENT_MAX)?;
    check_author("set_by", &request.set_by)
}

/// Checks one of a library's limits, if the request sets it.
fn check_library_limit(field: &str, value: Option<u32>, most: u32) -> Result<(), Failure> {
    if let Some(actual) = value
        && actual > most
    {
        let problem = format!("must be 1 to {most}, or 0 for no limit, not {actual}");
        return Err(above_limit(field, problem, actual as usize, most as usize));
    }
    Ok(())
}

pub(super) fn check_author(field: &'static str, author: &str) -> Result<(), Failure> {
    check_limit(field, author.len(), "bytes", AUTHOR_BYTES_MAX)
}

pub(super) fn check_limit(
    field: &'static str,
    actual: usize,
    unit: &str,
    limit: usize,
) -> Result<(), Failure> {
    if actual > limit {
        let problem = format!("is {actual} {unit}, above the limit of {limit}");
        return Err(above_limit(field, problem, actual, limit));
    }
    Ok(())
}
