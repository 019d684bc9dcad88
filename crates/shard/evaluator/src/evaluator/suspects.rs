//! Finds the users' code in a command, for the quarantine.

use cirrus_kv::has_sql;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_quarantine::{Code, Suspect};

use crate::databases::one_shot;
use crate::quotas::Claim;

/// Describes the users' code that a command runs, for the quarantine. Returns `None` if it runs
/// none, or if only its evaluation finds out which, as for timers, schedules and scripts. The
/// catalog's evaluator uses the quarantine itself.
#[inline]
pub(super) fn of_command(command: &Command) -> Option<Suspect<'_>> {
    let code = match command.kind.as_ref()? {
        Kind::Call(request) => Code::Call(request),
        Kind::ReadCall(read) => Code::Call(read.request.as_ref()?),
        Kind::SqlExecute(execute) => Code::Sql(&execute.request.as_ref()?.statements),
        Kind::SqlOneShotStatement(statement) => Code::Sql(one_shot::statements_of(statement)),
        Kind::SqlOneShotBatch(batch) => Code::Sql(&batch.statements),
        Kind::Batch(batch) if has_sql(batch) => Code::Sql(&[]),
        Kind::SqlUpgrade(upgrade) => Code::Upgrade(&upgrade.database.as_ref()?.dbname),
        _ => return None,
    };
    Some(Claim::of_command(command).suspect(code))
}
