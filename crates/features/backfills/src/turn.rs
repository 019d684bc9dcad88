//! One user's turn in a backfill. The call and the mark that records it are one transaction.

use cirrus_catalog::backfills::{self, BackfillRecord};
use cirrus_evaluator::{ShardEvaluator, StatelessFeature, evaluated};
use cirrus_kv::{Transaction, backfill_marks, users};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{BackfillEffect, BackfillOutcome, Command, RunBackfill, reply};
use cirrus_proto::v1::{self, BackfillState, CallRequest, DryRun};
use cirrus_proto::{Failure, Principal, refused};
use cirrus_quarantine::{Code, Suspect};
use cirrus_replication::{Evaluated, Outcome};

/// A failure's message is cut to this length, since the catalog stores many.
const MESSAGE_BYTES_MAX: usize = 500;

/// How a user's turn has ended.
struct Turn {
    outcome: BackfillOutcome,
    /// The procedure and the library's version, if the call has written something.
    procedure: Option<(String, u64)>,
}

impl Turn {
    fn new(effect: BackfillEffect) -> Turn {
        Turn {
            outcome: BackfillOutcome {
                effect: effect.into(),
                ..BackfillOutcome::default()
            },
            procedure: None,
        }
    }

    fn failed(failure: &v1::Failure) -> Turn {
        let length = failure.message.floor_char_boundary(MESSAGE_BYTES_MAX);
        let mut turn = Turn::new(BackfillEffect::Failed);
        turn.outcome.reason = failure.reason.clone();
        turn.outcome.message = failure.message[..length].to_owned();
        turn
    }

    fn into_evaluated(self) -> Evaluated {
        Evaluated {
            procedure: self.procedure,
            ..evaluated(reply::Kind::BackfillOutcome(Box::new(self.outcome)))
        }
    }
}

/// The part of the backfills that runs in the shards.
pub struct BackfillFeature;

impl StatelessFeature for BackfillFeature {
    fn evaluate(
        &self,
        evaluator: &mut ShardEvaluator,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Option<Outcome> {
        match &command.kind {
            Some(Kind::RunBackfill(request)) => Some(run(evaluator, request, transaction)),
            _ => None,
        }
    }
}

/// Calls a backfill's procedure for a user who has no mark yet. If the call fails, so does this
/// command. The next one then carries the failure, and only records it.
fn run(
    evaluator: &mut ShardEvaluator,
    request: &RunBackfill,
    transaction: &mut Transaction<'_>,
) -> Result<Evaluated, Failure> {
    let Some(record) = running_backfill(evaluator, request, transaction)? else {
        return Ok(Turn::new(BackfillEffect::Unspecified).into_evaluated());
    };

    // Only a later attempt may repeat a call that has failed.
    let started_at_ms = record.backfill.started_at_ms;
    let mark = backfill_marks::find(started_at_ms, &request.user, transaction)?;
    let was_created_by_backfill = mark
        .as_ref()
        .is_some_and(|outcome| outcome.effect() == BackfillEffect::Skipped);
    if let Some(mut outcome) = mark
        && !was_created_by_backfill
        && (outcome.effect() != BackfillEffect::Failed || outcome.attempt >= request.attempt)
    {
        outcome.is_repeated = true;
        return Ok(evaluated(reply::Kind::BackfillOutcome(Box::new(outcome))));
    }

    // The user may have been deleted since it was listed, and the call must not bring it back.
    // A key that this backfill has created does not make a user.
    let exists = if was_created_by_backfill {
        users::has_tagged_data(&request.user, transaction)
    } else {
        users::has_data(&request.user, transaction)
    };
    if !exists.map_err(Failure::from)? {
        let mut turn = Turn::new(BackfillEffect::Skipped);
        turn.outcome.is_repeated = was_created_by_backfill;
        return Ok(turn.into_evaluated());
    }
    if let Some(turn) = turn_after_end(&record, &request.user, transaction)? {
        return Ok(turn.into_evaluated());
    }

    let is_dry_run = record.backfill.dry_run;
    let calls_untagged_keys = !record.predates_level_5();
    let before = transaction.savepoint();
    let mut turn = match &request.failure {
        Some(failure) => Turn::failed(failure),
        None => call_for_user(evaluator, record, request, transaction)?,
    };
    turn.outcome.attempt = request.attempt;
    if !is_dry_run {
        backfill_marks::store(started_at_ms, &request.user, &turn.outcome, transaction)?;
        if calls_untagged_keys {
            backfill_marks::mark_created_users(started_at_ms, before, transaction)?;
        }
    }
    Ok(turn.into_evaluated())
}

/// Returns the request's backfill, if its attempt is running. A shard requires the catalog with
/// a backfill's end before it deletes the marks, so a delayed command cannot repeat a call.
fn running_backfill(
    evaluator: &ShardEvaluator,
    request: &RunBackfill,
    transaction: &Transaction<'_>,
) -> Result<Option<BackfillRecord>, Failure> {
    let catalog = evaluator.node.required_catalog(transaction.head())?;
    let found = catalog.read(|reads| backfills::find(reads, request.backfill_id))?;
    Ok(found.filter(|record| {
        record.backfill.state() == BackfillState::Running
            && record.stored.attempt == request.attempt
    }))
}

fn call_for_user(
    evaluator: &mut ShardEvaluator,
    record: BackfillRecord,
    request: &RunBackfill,
    transaction: &mut Transaction<'_>,
) -> Result<Turn, Failure> {
    let call = CallRequest {
        procedure: record.backfill.procedure,
        key: request.user.clone(),
        args: record.stored.args,
        values: record.stored.values,
        dry_run: record.backfill.dry_run,
        typed_result: true,
        ..CallRequest::default()
    };
    let suspect = Suspect {
        code: Code::Call(&call),
        principal: Principal::Cluster,
        user: &request.user,
    };

    let bytes_before = transaction.write_set_bytes();
    let response = evaluator.supervised(&suspect, |evaluator| {
        evaluator.call_procedure(Principal::Cluster, &call, transaction)
    })??;

    if let Some(report) = &response.dry_run {
        return Ok(turn_of_dry_run(report));
    }
    if transaction.write_set_bytes() == bytes_before {
        return Ok(Turn::new(BackfillEffect::Unchanged));
    }
    Ok(Turn {
        procedure: Some((call.procedure.clone(), response.library_version)),
        ..Turn::new(BackfillEffect::Changed)
    })
}

/// Returns a user's turn without a call, if the backfill had ended here before a recovery or a
/// restore. The marks no longer say who was called then.
fn turn_after_end(
    record: &BackfillRecord,
    user: &[u8],
    transaction: &Transaction<'_>,
) -> Result<Option<Turn>, Failure> {
    let end = backfill_marks::own_end(record.backfill.started_at_ms, transaction)?;
    if end.is_some_and(|end| end.is_cancelled) {
        let text = "the backfill had been cancelled before the cluster was recovered, and cannot \
                    be resumed; cancel it again with `cirrus jobs cancel`";
        let failure = refused(text);
        return Ok(Some(Turn::failed(&failure.into())));
    }

    let mut finished_slots = record.stored.finished_slots.iter();
    if end.is_none() && !finished_slots.any(|slots| slots.has_key(user)) {
        return Ok(None);
    }
    // The real effect is lost with the mark.
    let mut turn = Turn::new(BackfillEffect::Unchanged);
    turn.outcome.is_repeated = true;
    Ok(Some(turn))
}

fn turn_of_dry_run(report: &DryRun) -> Turn {
    match &report.failure {
        Some(failure) => Turn::failed(failure),
        None if *report == DryRun::default() => Turn::new(BackfillEffect::Unchanged),
        None => Turn::new(BackfillEffect::Changed),
    }
}

#[cfg(test)]
mod tests {
    use cirrus_kv::{MemoryShard, try_evaluate};
    use cirrus_proto::internal::v1::{Command, StoredBackfillEnd, SweepBackfillMarks};

    use super::*;

    #[test]
    fn a_shard_that_has_deleted_its_marks_calls_nobody_again() -> Result<(), Failure> {
        // After a recovery, the catalog does not know that this backfill has ended.
        let record = BackfillRecord {
            backfill: Default::default(),
            stored: Default::default(),
        };
        for (is_cancelled, expected) in [
            (false, BackfillEffect::Unchanged),
            (true, BackfillEffect::Failed),
        ] {
            let mut shard = MemoryShard::default();
            assert!(turn_after_end(&record, b"ada", &shard.begin())?.is_none());

            let sweep = SweepBackfillMarks {
                end: Some(StoredBackfillEnd { is_cancelled }),
                ..SweepBackfillMarks::default()
            };
            shard.try_run(|transaction| try_evaluate(&Command::own(sweep.into()), transaction))?;
            let turn = turn_after_end(&record, b"ada", &shard.begin())?;
            assert_eq!(turn.map(|turn| turn.outcome.effect()), Some(expected));
        }
        Ok(())
    }
}
