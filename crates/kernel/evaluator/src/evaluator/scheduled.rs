//! One turn of a schedule. If one of its calls (a tick) is due, runs it, and records the run in the
//! same transaction.

use std::sync::Arc;

use cirrus_catalog::CatalogSnapshot;
use cirrus_diagnosis::HandlerRun;
use cirrus_kv::Transaction;
use cirrus_kv::schedules::{self, Next, Tick};
use cirrus_proto::internal::v1::{RunSchedule, ScheduleTurn, reply};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{Schedule, ScheduleRun};
use cirrus_proto::{Failure, Principal};
use cirrus_quarantine::{Code, Suspect};
use cirrus_replication::Evaluated;
use tokio::time::Instant;

use super::{ShardEvaluator, evaluated};
use crate::features::databases_of;

impl ShardEvaluator {
    /// Runs the schedule's due tick. If the schedule no longer exists and the request has `forget`
    /// set, deletes its progress.
    ///
    /// The catalog lists the schedules, but a node's replica of it may lag. With an outdated
    /// replica, a leader could mistake a new schedule for a deleted one, or run a deleted schedule
    /// again. Therefore, when a shard records a schedule's first run, or forgets a schedule, it
    /// also stores the catalog index that it used, and later leaders wait until their catalog is at
    /// least as new.
    pub(super) fn run_schedule(
        &mut self,
        request: &RunSchedule,
        transaction: &mut Transaction<'_>,
    ) -> Result<Evaluated, Failure> {
        transaction.require_catalog(request.catalog_index);
        let slots = self
            .node
            .catalog
            .slots_of(self.shard_id, transaction.head())?;
        let catalog = self.node.required_catalog(transaction.head())?;
        let catalog_index = catalog.applied_next.saturating_sub(1);
        let schedule =
            catalog.read(|reads| cirrus_catalog::schedules::find(reads, &request.name))?;
        let Some(schedule) = schedule.filter(|schedule| slots.has_key(&schedule.key)) else {
            // The schedule was deleted while this command waited. Keep its progress, since the
            // request that deletes the schedule removes and returns it.
            if !request.forget {
                return Ok(turn(ScheduleTurn::default(), None));
            }
            let forgotten = schedules::forget(transaction, &request.name)?;
            if forgotten.is_some() {
                transaction.require_catalog(catalog_index);
            }
            let outcome = ScheduleTurn {
                forgotten,
                ..Default::default()
            };
            return Ok(turn(outcome, None));
        };

        let progress = schedules::progress_in(transaction, &schedule)?;
        let Next::Run(tick) = schedules::next(&schedule, progress.as_ref(), transaction.now_ms())
        else {
            return Ok(turn(ScheduleTurn::default(), None));
        };
        let is_first_run = progress.is_none();
        if is_first_run {
            transaction.require_catalog(catalog_index);
        }

        // A schedule must not call the library of a release that has replaced it.
        let run = self.run_tick(catalog, &schedule, tick, transaction)?;

        let procedure = if run.failure.is_none() {
            Some((schedule.procedure.clone(), run.library_version))
        } else {
            None
        };
        let recorded = schedules::record(transaction, &schedule, progress, tick, run);
        let outcome = ScheduleTurn {
            run: Some(recorded),
            skipped: tick.skipped,
            ..Default::default()
        };
        Ok(turn(outcome, procedure))
    }

    /// Calls the procedure. Returns an error only for problems on this node, so that the tick is
    /// retried. Errors from the procedure or the catalog are the tick's outcome.
    fn run_tick(
        &mut self,
        catalog: Arc<CatalogSnapshot>,
        schedule: &Schedule,
        tick: Tick,
        transaction: &mut Transaction<'_>,
    ) -> Result<ScheduleRun, Failure> {
        let began = Instant::now();
        let before = transaction.savepoint();
        let suspect = Suspect {
            code: Code::Handler(&schedule.procedure),
            principal: Principal::Cluster,
            user: routing_key(&schedule.key),
        };
        // If the quarantine aborts the call, nothing can be written, so this fails and the tick is
        // retried. The check then refuses it, and that refusal is recorded as its outcome.
        let ticked = match self.node.quarantine.check(&suspect) {
            Ok(()) => self.supervised(&suspect, |this| {
                let databases = databases_of(&mut this.features);
                this.calls
                    .tick(catalog, schedule, tick, transaction, databases)
            })?,
            Err(refusal) => Err(refusal),
        };

        // If the call has not started, no version has run.
        let (library_version, outcome) = ticked.unwrap_or_else(|failure| (0, Err(failure)));
        let outcome = match outcome {
            // A lagging catalog or a damaged block is this node's problem, and not the tick's.
            Err(failure) if failure.is_node_fault() => return Err(failure),
            outcome => outcome,
        };

        if !transaction.is_discarded() {
            self.node
                .quarantine
                .monitor()
                .note_handler_run(&HandlerRun {
                    method: "schedule",
                    procedure: &schedule.procedure,
                    key: &schedule.key,
                    took: began.elapsed(),
                    failure: outcome.as_ref().err(),
                });
        }

        let run = ScheduleRun {
            tick: tick.number,
            due_at_ms: tick.due_at_ms,
            ran_at_ms: transaction.now_ms(),
            library_version,
            ..Default::default()
        };
        Ok(match outcome {
            Ok(response) => ScheduleRun {
                result: response.value,
                ..run
            },
            Err(failure) => {
                transaction.rollback_to(before);
                ScheduleRun {
                    failure: Some(failure.into()),
                    ..run
                }
            }
        })
    }
}

fn turn(turn: ScheduleTurn, procedure: Option<(String, u64)>) -> Evaluated {
    Evaluated {
        procedure,
        ..evaluated(reply::Kind::ScheduleTurn(Box::new(turn)))
    }
}
