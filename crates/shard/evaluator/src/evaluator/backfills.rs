//! One user's turn in a backfill. The call and the mark that records it are one transaction
//! (docs/decisions/0174).

use cirrus_catalog::CATALOG_WAIT;
use cirrus_catalog::backfills::{self, BackfillRecord};
use cirrus_kv::{Transaction, backfill_marks, users};
use cirrus_proto::internal::v1::{BackfillEffect, BackfillOutcome, RunBackfill, reply};
use cirrus_proto::v1::{self, BackfillState, CallRequest, DryRun};
use cirrus_proto::{Failure, Principal};
use cirrus_quarantine::{Code, Suspect};
use cirrus_replication::{Deferral, Evaluated, Stopped, ThreadKind};

use super::{ShardEvaluator, evaluated};
use crate::features::databases_of;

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

impl ShardEvaluator {
    /// Calls a backfill's procedure for a user who has no mark yet. If the call fails, so does this
    /// command. The next one then carries the failure, and only records it.
    pub(super) fn run_backfill(
        &mut self,
        request: &RunBackfill,
        transaction: &mut Transaction<'_>,
        thread: ThreadKind,
    ) -> Result<Evaluated, Stopped> {
        if thread == ThreadKind::Shared {
            return Err(Deferral::OwnThread.into());
        }
        let Some(record) = self.running_backfill(request, transaction)? else {
            return Ok(Turn::new(BackfillEffect::Unspecified).into_evaluated());
        };

        // Only a later attempt may repeat a call that has failed.
        let started_at_ms = record.backfill.started_at_ms;
        if let Some(mut outcome) = backfill_marks::find(started_at_ms, &request.user, transaction)?
            && (outcome.effect() != BackfillEffect::Failed || outcome.attempt >= request.attempt)
        {
            outcome.is_repeated = true;
            return Ok(evaluated(reply::Kind::BackfillOutcome(Box::new(outcome))));
        }

        // The user may have been deleted since it was listed, and the call must not bring it back.
        if !users::has_data(&request.user, transaction).map_err(Failure::from)? {
            return Ok(Turn::new(BackfillEffect::Skipped).into_evaluated());
        }

        let is_dry_run = record.backfill.dry_run;
        let mut turn = match &request.failure {
            Some(failure) => Turn::failed(failure),
            None => self.call_for_user(record, request, transaction)?,
        };
        turn.outcome.attempt = request.attempt;
        if !is_dry_run {
            backfill_marks::store(started_at_ms, &request.user, &turn.outcome, transaction)?;
        }
        Ok(turn.into_evaluated())
    }

    /// Returns the request's backfill, if its attempt is running. A shard requires the catalog with
    /// a backfill's end before it deletes the marks, so a delayed command cannot repeat a call.
    fn running_backfill(
        &self,
        request: &RunBackfill,
        transaction: &Transaction<'_>,
    ) -> Result<Option<BackfillRecord>, Failure> {
        let required_index = transaction.head().catalog_index;
        let catalog = self.catalog.snapshot(required_index, CATALOG_WAIT)?;
        let found = catalog.read(|reads| backfills::find(reads, request.backfill_id))?;
        Ok(found.filter(|record| {
            record.backfill.state() == BackfillState::Running
                && record.stored.attempt == request.attempt
        }))
    }

    fn call_for_user(
        &mut self,
        record: BackfillRecord,
        request: &RunBackfill,
        transaction: &mut Transaction<'_>,
    ) -> Result<Turn, Stopped> {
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
        let response = self.supervised(&suspect, |evaluator| {
            let calls = &mut evaluator.calls;
            let databases = databases_of(&mut evaluator.features);
            let thread = ThreadKind::Own;
            if call.dry_run {
                calls.dry_run(Principal::Cluster, &call, transaction, thread, databases)
            } else {
                calls.call(Principal::Cluster, &call, transaction, thread, databases)
            }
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
}

fn turn_of_dry_run(report: &DryRun) -> Turn {
    match &report.failure {
        Some(failure) => Turn::failed(failure),
        None if *report == DryRun::default() => Turn::new(BackfillEffect::Unchanged),
        None => Turn::new(BackfillEffect::Changed),
    }
}
