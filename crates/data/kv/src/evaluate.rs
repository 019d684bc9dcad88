//! Evaluates a command: returns its reply, and adds its writes to a transaction.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Reply, SweepOutcome, reply};
use cirrus_proto::v1::{SqlExecuteRequest, SqlExecuteResponse};

use crate::commands::batch::evaluate_batch;
use crate::commands::{item, single_key, transact};
use crate::transactions::commits;
use crate::{Transaction, archiving, split, sweep, timers};

/// Runs a key-value command, or a sweep, which removes expired data. Adds the command's writes to
/// the transaction, and returns its reply. If the command fails, the transaction stays as it was.
/// Procedure calls, SQL, batches with SQL and catalog commands are evaluated elsewhere; passing one
/// of them is a bug in the caller, and fails with `INTERNAL`.
///
/// The command must have passed [`crate::validate`].
pub fn evaluate(command: &Command, tx: &mut Transaction<'_>) -> Result<Reply, Failure> {
    let savepoint = tx.savepoint();
    let outcome = run(command, tx);
    if outcome.is_err() {
        tx.rollback_to(savepoint);
    }
    Ok(Reply {
        kind: Some(outcome?),
    })
}

fn no_sql(_: &SqlExecuteRequest, _: &mut Transaction<'_>) -> Result<SqlExecuteResponse, Failure> {
    Err(Failure::internal("SQL is not the engine's to evaluate"))
}

#[deny(clippy::wildcard_enum_match_arm)]
fn run(command: &Command, tx: &mut Transaction<'_>) -> Result<reply::Kind, Failure> {
    Ok(match &command.kind {
        Some(Kind::Put(request)) => reply::Kind::Put(single_key::put(request, tx)?),
        Some(Kind::Delete(request)) => reply::Kind::Delete(single_key::delete(request, tx)?.0),
        Some(Kind::Increment(request)) => {
            reply::Kind::Increment(single_key::increment(request, tx)?)
        }
        Some(Kind::ChangeItem(command)) => reply::Kind::Item(item::change(command, tx)?),
        Some(Kind::Batch(request)) => reply::Kind::Batch(evaluate_batch(request, tx, &mut no_sql)?),
        Some(Kind::Transact(request)) => reply::Kind::Transact(transact::transact(request, tx)?),
        Some(Kind::SweepExpired(request)) => reply::Kind::Sweep(sweep::sweep(request, tx)?),
        Some(Kind::AdvanceTimers(_)) => reply::Kind::Done(timers::advance(tx)?),
        Some(Kind::ChangeTimers(command)) => {
            let changed = command
                .request
                .as_ref()
                .map_or(Ok(0), |request| timers::change(tx, &command.user, request))?;
            reply::Kind::Sweep(SweepOutcome {
                removed: changed,
                more: false,
            })
        }
        Some(Kind::SplitShard(request)) => reply::Kind::Done(split::split(request, tx)?),
        Some(Kind::NoteArchive(request)) => reply::Kind::Done(archiving::note(request, tx)?),
        Some(Kind::Resolve(request)) => reply::Kind::Resolution(commits::resolve(request, tx)?),
        Some(Kind::ForgetCommit(request)) => reply::Kind::Done(commits::forget(request, tx)?),
        Some(
            Kind::Call(_)
            | Kind::ReadCall(_)
            | Kind::Redis(_)
            | Kind::Lock(_)
            | Kind::Release(_)
            | Kind::UploadLibrary(_)
            | Kind::DeleteLibrary(_)
            | Kind::ActivateLibrary(_)
            | Kind::RollbackLibrary(_)
            | Kind::ScheduleProcedure(_)
            | Kind::DeleteSchedule(_)
            | Kind::RunSchedule(_)
            | Kind::RunTimer(_)
            | Kind::SetLibraryLimits(_)
            | Kind::SqlExecute(_)
            | Kind::SqlRemove(_)
            | Kind::SqlImport(_)
            | Kind::SqlPutSchema(_)
            | Kind::SqlPutSphivedbSettings(_)
            | Kind::SqlUpgrade(_)
            | Kind::SqlRun(_)
            | Kind::SqlCommit(_)
            | Kind::SqlChangeRollout(_)
            | Kind::SqlAdvanceRollout(_)
            | Kind::RegisterNode(_)
            | Kind::CreateCluster(_)
            | Kind::ChangeLayout(_)
            | Kind::ChangeBackups(_)
            | Kind::ReplaceRecord(_)
            | Kind::RemoveErased(_)
            | Kind::SweepLeftovers(_)
            | Kind::SweepPages(_)
            | Kind::Load(_)
            | Kind::RestoreUser(_)
            | Kind::RequireCatalog(_),
        ) => {
            return Err(Failure::internal(
                "the command is not the engine's to evaluate",
            ));
        }
        None => return Err(Failure::invalid_field("kind", "no command is set")),
    })
}
