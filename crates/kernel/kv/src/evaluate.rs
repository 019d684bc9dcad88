//! Evaluates a command: returns its reply, and adds its writes to a transaction.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Reply, reply};
use cirrus_proto::v1::{SqlExecuteRequest, SqlExecuteResponse};

use crate::commands::batch::evaluate_batch;
use crate::commands::{item, single_key, transact};
use crate::transactions::commits;
use crate::users::tag_index;
use crate::{Transaction, archiving, backfill_marks, split, sweep};

/// Runs a key-value command, or a sweep, which removes expired data. Adds the command's writes to
/// the transaction, and returns its reply. If the command fails, the transaction stays as it was.
/// Procedure calls, SQL, batches with SQL, deletions of ranges and catalog commands are evaluated
/// elsewhere; passing one of them is a bug in the caller, and fails with `INTERNAL`.
///
/// The command must have passed [`crate::validate`].
pub fn evaluate(command: &Command, transaction: &mut Transaction<'_>) -> Result<Reply, Failure> {
    match try_evaluate(command, transaction)? {
        Some(kind) => Ok(Reply { kind: Some(kind) }),
        None => Err(Failure::bug(
            "the key-value engine cannot run this type of command",
        )),
    }
}

/// Like [`evaluate`], but returns `None` for a kind of command that is evaluated elsewhere.
pub fn try_evaluate(
    command: &Command,
    transaction: &mut Transaction<'_>,
) -> Result<Option<reply::Kind>, Failure> {
    let savepoint = transaction.savepoint();
    let outcome = run(command, transaction);
    if outcome.is_err() {
        transaction.rollback_to(savepoint);
    }
    outcome
}

fn no_sql(_: &SqlExecuteRequest, _: &mut Transaction<'_>) -> Result<SqlExecuteResponse, Failure> {
    Err(Failure::bug("the key-value engine cannot run SQL"))
}

fn run(
    command: &Command,
    transaction: &mut Transaction<'_>,
) -> Result<Option<reply::Kind>, Failure> {
    let reply = match &command.kind {
        Some(Kind::Put(request)) => reply::Kind::Put(single_key::put(request, transaction)?),
        Some(Kind::Delete(request)) => {
            reply::Kind::Delete(single_key::delete(request, transaction)?)
        }
        Some(Kind::Increment(request)) => {
            reply::Kind::Increment(single_key::increment(request, transaction)?)
        }
        Some(Kind::Expire(request)) => {
            reply::Kind::Expire(single_key::expire(request, transaction)?)
        }
        Some(Kind::ChangeItem(command)) => reply::Kind::Item(item::change(command, transaction)?),
        Some(Kind::Batch(request)) => {
            reply::Kind::Batch(evaluate_batch(request, transaction, &mut no_sql)?)
        }
        Some(Kind::Transact(request)) => {
            reply::Kind::Transact(transact::transact(request, transaction)?)
        }
        Some(Kind::SweepExpired(request)) => {
            reply::Kind::Sweep(sweep::sweep(request, transaction)?)
        }
        Some(Kind::SweepBackfillMarks(request)) => {
            reply::Kind::Sweep(backfill_marks::sweep(request, transaction)?)
        }
        Some(Kind::SplitShard(request)) => reply::Kind::Done(split::split(request, transaction)?),
        Some(Kind::DropLeftovers(_)) => reply::Kind::Done(split::drop_leftovers(transaction)),
        Some(Kind::BackfillTagIndex(request)) => {
            reply::Kind::Done(tag_index::backfill(request, transaction)?)
        }
        Some(Kind::NoteArchive(request)) => {
            reply::Kind::Done(archiving::note(request, transaction)?)
        }
        Some(Kind::Resolve(request)) => {
            reply::Kind::Resolution(Box::new(commits::resolve(request, transaction)?))
        }
        Some(Kind::ForgetCommit(request)) => {
            reply::Kind::Done(commits::forget(request, transaction)?)
        }
        Some(_) => return Ok(None),
        None => return Err(Failure::invalid_field("kind", "no command is set")),
    };
    Ok(Some(reply))
}
