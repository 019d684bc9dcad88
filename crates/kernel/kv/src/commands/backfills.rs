//! Describes the commands that run backfills, and validates the requests about them.

use bytes::Bytes;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{AdvanceBackfill, RunBackfill, SweepBackfillMarks};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{
    BackfillOptions, BackfillState, Cause, ChangeBackfillRequest, ScheduleProcedureRequest,
    StartBackfillRequest,
};

use super::definitions::{check_limit, check_schedule_size};
use super::description::{Cost, Properties, QuotaRule, Shards, Space};
use super::internal::Internal;
use super::scope::Scope;
use crate::schedules;

const USERS_PER_SECOND_MAX: u32 = 10_000;
/// The catalog stores each failure, and one response has all of them.
const FAILURES_MAX: usize = 1000;

impl Internal for RunBackfill {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Call, Cost::Long, Space::Needed)
            .seeded()
            .with_quota(QuotaRule::Enforced)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.user, &[])
    }
}

impl Internal for AdvanceBackfill {
    fn properties(&self) -> Properties {
        Properties::maintenance(Shards::Catalog, Cost::Long)
    }
}

impl Internal for SweepBackfillMarks {
    fn properties(&self) -> Properties {
        Properties::in_data_shards(Cause::Expiry, Cost::Long, Space::NotNeeded)
            .with_quota(QuotaRule::CountedOnly)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Slots(self.slots)
    }
}

/// The catalog stores a backfill's call like that of a schedule, so the same limits apply.
pub(super) fn check_start(request: &StartBackfillRequest, limits: &Limits) -> Result<(), Failure> {
    let for_one_user = ScheduleProcedureRequest {
        procedure: request.procedure.clone(),
        key: Bytes::from_static(b"user"),
        args: request.args.clone(),
        values: request.values.clone(),
        ..ScheduleProcedureRequest::default()
    };
    crate::Description::validate(&schedules::call(&for_one_user), limits)?;
    check_schedule_size(&for_one_user)?;
    check_options(request.options.unwrap_or_default())
}

pub(super) fn check_change(request: &ChangeBackfillRequest) -> Result<(), Failure> {
    if !matches!(
        request.state(),
        BackfillState::Running | BackfillState::Cancelled
    ) {
        return Err(Failure::invalid_field(
            "state",
            "must be RUNNING or CANCELLED",
        ));
    }
    check_options(request.options.unwrap_or_default())
}

fn check_options(options: BackfillOptions) -> Result<(), Failure> {
    if let Some(rate) = options.users_per_second
        && !(1..=USERS_PER_SECOND_MAX).contains(&rate)
    {
        let problem = format!("must be from 1 to {USERS_PER_SECOND_MAX}, not {rate}");
        return Err(Failure::invalid_field("users_per_second", problem));
    }
    let failures_max = options.failures_max() as usize;
    check_limit("failures_max", failures_max, "users", FAILURES_MAX)
}
