//! Evaluates the commands about timers and messages, and answers the queries.

mod attempt;
mod erased_users;
mod message_batches;

use std::sync::Arc;

use cirrus_catalog::Committed;
use cirrus_evaluator::{ShardEvaluator, StatelessFeature, evaluated};
use cirrus_kv::{Savepoint, Transaction, View, timers};
use cirrus_proto::Failure;
use cirrus_proto::feature_level::SAFE_DEFAULTS;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    ChangeUserTimers, Command, ImportUserTimers, SweepOutcome, query, query_result, reply,
};
use cirrus_proto::v1::{ListTimerJobsResponse, ListTimerPausesResponse};
use cirrus_replication::Outcome;
use cirrus_timer_engine::{self as engine, Holds, TimerControls, controls};

/// The part of the timers that runs in the shards.
pub struct TimerFeature;

impl StatelessFeature for TimerFeature {
    fn evaluate(
        &self,
        evaluator: &mut ShardEvaluator,
        command: &Command,
        transaction: &mut Transaction<'_>,
    ) -> Option<Outcome> {
        Some(match command.kind.as_ref()? {
            Kind::RunTimer(request) => attempt::run(evaluator, command, request, transaction),
            Kind::DeliverMessages(batch) => message_batches::deliver(evaluator, batch, transaction),
            Kind::AdvanceTimers(_) => advance(evaluator, transaction),
            Kind::ChangeTimers(request) => change(evaluator, request, transaction),
            Kind::ImportTimers(request) => import(evaluator, request, transaction),
            Kind::ControlTimers(request) => controls::change(request, transaction).map(evaluated),
            _ => return None,
        })
    }

    fn answer(
        &self,
        query: &query::Kind,
        view: &dyn View,
    ) -> Option<Result<query_result::Kind, Failure>> {
        use query_result::Kind as Answer;

        Some(match query {
            query::Kind::Timers(request) => engine::list(view, request).map(Answer::Timers),
            query::Kind::TimerJobs(_) => controls::running_jobs(&Committed(view))
                .map(|jobs| Answer::TimerJobs(ListTimerJobsResponse { jobs })),
            query::Kind::TimerPauses(_) => controls::pauses(&Committed(view))
                .map(|pauses| Answer::TimerPauses(ListTimerPausesResponse { pauses })),
            _ => return None,
        })
    }

    fn finish_restore(
        &self,
        evaluator: &ShardEvaluator,
        transaction: &mut Transaction<'_>,
        start: Savepoint,
    ) -> Result<(), Failure> {
        spare_from_drops(evaluator, transaction, start)
    }
}

/// Returns the pauses and the running drops, from a catalog that is as new as the shard requires.
fn required_holds(
    evaluator: &ShardEvaluator,
    transaction: &Transaction<'_>,
) -> Result<Arc<Holds>, Failure> {
    let catalog = evaluator.node.required_catalog(transaction.head())?;
    Ok(TimerControls::of(&catalog)?.holds.clone())
}

/// Moves the head's time of the next timer. Outdated holds do no harm here, since the head notes
/// which ones were used.
fn advance(evaluator: &ShardEvaluator, transaction: &mut Transaction<'_>) -> Outcome {
    let controls = TimerControls::current(&evaluator.node.catalog)?;
    let done = engine::advance(transaction, &controls.holds)?;
    Ok(evaluated(reply::Kind::Done(done)))
}

/// Retries or drops some of a user's timers and messages.
fn change(
    evaluator: &ShardEvaluator,
    command: &ChangeUserTimers,
    transaction: &mut Transaction<'_>,
) -> Outcome {
    // The drop may have been cancelled while its step waited for this shard.
    if command.drop_token != engine::NO_DROP
        && TimerControls::current(&evaluator.node.catalog)?.is_cancelled(command.drop_token)
    {
        return reply_with_count(0);
    }

    if let Some(request) = &command.request {
        engine::check_change(request)?;
    }
    reply_with_count(engine::change(transaction, command)?)
}

/// Stores imported timers and messages, within their user's quota.
fn import(
    evaluator: &ShardEvaluator,
    command: &ImportUserTimers,
    transaction: &mut Transaction<'_>,
) -> Outcome {
    let Some(request) = &command.request else {
        return Err(Failure::invalid_internal_field("request", "must be set"));
    };
    engine::check_import(&command.user, request)?;

    let before = transaction.savepoint();
    let stored_count = engine::import(transaction, request)?;
    let (stored, _) = timers::written_after(transaction, before)?;
    let mut ids = stored.iter().filter_map(|timer| timer.id.as_ref());
    if ids.any(engine::is_qualified) {
        let catalog = evaluator.node.catalog.current()?;
        catalog.feature_level()?.require(SAFE_DEFAULTS)?;
    }

    spare_from_drops(evaluator, transaction, before)?;
    reply_with_count(stored_count)
}

/// Keeps the running drops from taking what an import or a restore has stored after a savepoint.
fn spare_from_drops(
    evaluator: &ShardEvaluator,
    transaction: &mut Transaction<'_>,
    before: Savepoint,
) -> Result<(), Failure> {
    let holds = required_holds(evaluator, transaction)?;
    engine::spare_written_after(transaction, before, &holds)
}

/// Says how many timers and messages a command has changed. The reply has the form of a sweep's.
fn reply_with_count(count: u32) -> Outcome {
    Ok(evaluated(reply::Kind::Sweep(SweepOutcome {
        removed: count,
        more: false,
    })))
}
