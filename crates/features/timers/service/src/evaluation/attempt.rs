//! One attempt of a timer or a message. It deletes the record and runs the handler in one
//! transaction, or records why that failed.
//!
//! A single message is evaluated in its sender's shard. If the receiver is in another one, this is
//! an ordinary transaction across shards. `message_batches` runs the same code in the receiver's.

use std::time::Duration;

use cirrus_diagnosis::HandlerRun;
use cirrus_evaluator::{Claim, Running, ShardEvaluator, evaluated};
use cirrus_kv::timers::Timer;
use cirrus_kv::{Transaction, users};
use cirrus_platform::chance::Seed;
use cirrus_proto::internal::v1::{Caller, Command, RunTimer, TimerOutcome, TimerTurn, reply};
use cirrus_proto::{Failure, Principal};
use cirrus_quarantine::{Code, Suspect};
use cirrus_replication::Evaluated;
use cirrus_timer_engine as engine;
use tokio::time::Instant;

use super::erased_users::ErasedUsers;
use super::required_holds;

/// How long a timer waits after it has met a restore's cordon.
const CORDON_PAUSE_MS: u64 = 100;

/// Runs the timer or message that the request names, if it is still due, is not held, and its user
/// may run anything now.
pub(super) fn run(
    evaluator: &mut ShardEvaluator,
    command: &Command,
    request: &RunTimer,
    transaction: &mut Transaction<'_>,
) -> Result<Evaluated, Failure> {
    let timer = match &request.id {
        Some(id) if evaluator.is_cordoned(&id.user) => return Ok(paused_turn()),
        Some(id) => Timer::due(transaction, id)?,
        None => None,
    };
    let Some(mut timer) = timer else {
        return Ok(evaluated(reply::Kind::TimerTurn(TimerTurn::default())));
    };

    // Each run of a transaction across shards asks this, so none commits after the shard has learnt
    // of a hold.
    let holds = required_holds(evaluator, transaction)?;
    if !holds.is_empty() && holds.cover(&timer.id, &timer.summary()) {
        return Ok(evaluated(reply::Kind::TimerTurn(TimerTurn::default())));
    }

    // Only another shard's cordon ends an attempt with a failure, by refusing its lock.
    let earlier_failure = request.failure.clone().map(Failure::from);
    if earlier_failure
        .as_ref()
        .is_some_and(Failure::is_awaiting_restore)
    {
        return Ok(paused_turn());
    }

    transaction.set_seed(Seed::from_slice(&request.seed));
    let began = Instant::now();
    let before = transaction.savepoint();
    let late_ms = transaction.now_ms() - timer.stored.due_at_ms;

    // The user who has set the timer or sent the message pays for it, so that nobody can use up
    // another's share.
    let anonymous = Caller::default();
    let user = timer.id.user.clone();
    let shares = evaluator.node.shares.clone();
    let claim = Claim::of_caller(&anonymous, &user);

    // Only the first run of a transaction waits for its turn, since the later ones would wait for
    // the debt of the earlier ones.
    let is_first_run = !transaction.is_across_shards();
    let _running = if is_first_run {
        match admit(evaluator, claim) {
            Ok(running) => Some(running),
            Err(refusal) => {
                let turn = postponed_turn(&refusal);
                return Ok(evaluated(reply::Kind::TimerTurn(turn)));
            }
        }
    } else {
        None
    };

    // If the quarantine stops the handler, this command fails and writes nothing. The next command
    // for the timer carries that failure in `request.failure`, and only records it.
    let suspect = Suspect {
        code: Code::Handler(&timer.stored.procedure),
        principal: Principal::Cluster,
        user: &user,
    };
    let handled = match earlier_failure {
        Some(failure) => Err(failure),
        None => {
            let handled = evaluator.supervised(&suspect, |evaluator| {
                run_handler(evaluator, command, &timer, claim, transaction)
            })?;
            if handled.as_ref().is_err_and(Failure::is_awaiting_restore) {
                transaction.rollback_to(before);
                return Ok(paused_turn());
            }
            if !transaction.is_discarded() {
                note_run(evaluator, &timer, began.elapsed(), &handled);
            }
            match handled {
                // These are problems of the node, after which nothing can be written.
                Err(failure) if failure.is_node_fault() => {
                    return Err(failure);
                }
                handled => handled,
            }
        }
    };

    let (outcome, procedure) = match handled {
        Ok(_) if engine::is_deletion_request(&timer) => {
            (TimerOutcome::Done, engine::requester_of(&timer))
        }
        Ok(Some(version)) => (TimerOutcome::Done, Some((timer.stored.procedure, version))),
        Ok(None) => (TimerOutcome::Done, None),
        Err(failure) => {
            transaction.rollback_to(before);
            // No running drop has selected it, and its new state must not change that.
            timer.stored.spared_by = holds.drop_tokens();
            (engine::fail(timer, transaction, failure), None)
        }
    };

    // Failed attempts are charged, too, since they rewrite the timer's record with its value.
    shares.charge_bytes(claim, transaction.write_set_bytes(), true);
    let turn = TimerTurn {
        outcome: outcome.into(),
        late_ms,
        took_us: began.elapsed().as_micros() as u64,
        pause_ms: 0,
    };
    Ok(Evaluated {
        procedure,
        ..evaluated(reply::Kind::TimerTurn(turn))
    })
}

/// Offers a handler's run to the log of slow requests.
fn note_run(
    evaluator: &ShardEvaluator,
    timer: &Timer,
    took: Duration,
    handled: &Result<Option<u64>, Failure>,
) {
    let failure = handled.as_ref().err();
    evaluator
        .node
        .quarantine
        .monitor()
        .note_handler_run(&HandlerRun {
            method: "timer",
            procedure: &timer.stored.procedure,
            key: &timer.stored.key,
            took,
            failure,
        });
}

/// Counts an attempt as a running request, unless its user is in debt or above its quota.
fn admit(evaluator: &ShardEvaluator, claim: Claim<'_>) -> Result<Running, Failure> {
    let shares = &evaluator.node.shares;
    shares.check_debt(claim)?;
    shares.enter_now(claim, &evaluator.node.rights.policy())
}

/// Returns the result of an attempt that was not admitted, which says how long to pause.
pub(super) fn postponed_turn(refusal: &Failure) -> TimerTurn {
    let pause = refusal.retry_after.unwrap_or_default();
    TimerTurn {
        outcome: TimerOutcome::Postponed.into(),
        late_ms: 0,
        took_us: 0,
        // Rounded up, so that the pause is not too short.
        pause_ms: pause.as_millis() as u64 + 1,
    }
}

/// Returns the reply for a timer or a message that has met a cordon. That is no fault of its own,
/// so it stays as it is, and its user waits for a moment.
fn paused_turn() -> Evaluated {
    let turn = TimerTurn {
        pause_ms: CORDON_PAUSE_MS,
        ..TimerTurn::default()
    };
    evaluated(reply::Kind::TimerTurn(turn))
}

/// Deletes the timer's record, runs its handler, and has the writes of both checked. Returns the
/// version of the library that ran; `None` after a step of a user's deletion, and for a message to
/// an erased user, which is only deleted.
fn run_handler(
    evaluator: &mut ShardEvaluator,
    command: &Command,
    timer: &Timer,
    claim: Claim<'_>,
    transaction: &mut Transaction<'_>,
) -> Result<Option<u64>, Failure> {
    let erased = ErasedUsers::since(timer, evaluator, transaction)?;
    let shares = evaluator.node.shares.clone();
    let before = transaction.savepoint();
    let version = if engine::is_deletion_request(timer) {
        shares.measure(claim, || users::delete_step(&timer.id.user, transaction))?;
        None
    } else if let Some(erased) = &erased
        && erased.include_receiver()?
    {
        timer.remove(transaction)?;
        None
    } else {
        timer.begin_attempt(transaction)?;
        let handler_start = transaction.savepoint();
        let version = shares.measure(claim, || evaluator.call_handler(timer, transaction))?;
        if let Some(erased) = &erased {
            erased.check_handler(transaction, handler_start)?;
        }
        Some(version)
    };

    let policy = evaluator.node.rights.policy();
    evaluator.accept_writes(command, &policy, transaction, before)?;
    Ok(version)
}
