//! Runs one command, on a view that isolates it from transactions across shards if necessary.

use std::time::Duration;

use cirrus_kv::transactions::{Blocked, Footprint, Interruption, Isolation, locks};
use cirrus_kv::{Deferral, ShardHead, Transaction, View, describe};
use cirrus_platform::threads;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::v1::SlotRange;

use super::{Batch, Change, CommandScheduling, Stopped, YIELDS_MAX};
use crate::shard::evaluator::{Attempt, Evaluator};
use crate::shard::mailbox::Envelope;
use crate::shard::scheduler::Grants;
use crate::shard::transactions::run::Run;

/// Evaluates one command in its own transaction, and returns its effects without applying them.
/// Defers the command if it meets a locked user, or needs data of other shards.
pub(super) fn run_command(
    evaluator: &mut dyn Evaluator,
    envelope: &mut Envelope,
    view: &dyn View,
    mut head: ShardHead,
    scheduling: &CommandScheduling<'_>,
    batch: &mut Batch,
) -> Result<Change, Stopped> {
    let _evaluating = envelope.span.enter();
    // Traces leave out this module's own target, whose other events have the messages of panics.
    tracing::debug!(target: "cirrus_replication::shard::evaluation", "evaluate");

    let command = &envelope.command;
    match &command.kind {
        Some(Kind::Lock(lock)) => check_users_are_free(lock, view, &head, scheduling.grants)?,
        Some(Kind::Unlock(unlock)) => check_predecessors_are_applied(unlock, view, &head)?,
        _ => {}
    }

    let shard_slots = if needs_isolation(command, &head) {
        Some(evaluator.shard_slots(&head)?)
    } else {
        None
    };
    envelope.shard_slots = shard_slots;

    let remote = envelope.run.as_deref().map(Run::current_data);
    let mut isolation = shard_slots
        .map(|shard_slots| Isolation::new(view, &head, shard_slots, describe(command).scope()));
    if let Some(remote) = &remote {
        let clocks = scheduling.clock.clocks_of_run(&head, remote);
        isolation = isolation.map(|isolation| isolation.with_remote(remote, clocks));
        head.revision = head.revision.max(remote.revision());
    }

    let mut transaction = match &isolation {
        Some(isolation) => Transaction::isolated(isolation, head, &batch.limits),
        None => Transaction::new(view, head, &batch.limits),
    };
    transaction.set_scheduling(scheduling);
    transaction.set_open_sessions(&batch.sessions);
    envelope.runs.begin(command, &mut transaction);

    let prefetched_bytes = match &mut envelope.prefetches {
        Some(prefetches) => prefetches.take_uncharged_bytes(),
        None => 0,
    };
    let attempt = Attempt {
        is_prepared: envelope.preparation.is_some(),
        may_yield: envelope.yields < YIELDS_MAX,
        prefetched_bytes,
    };
    // Any run of a transaction across shards may be the one that commits.
    if let Some(activity) = envelope.activity() {
        activity.begin_commit()?;
    }
    if let Some(preparation) = envelope.preparation.take() {
        preparation.deliver();
    }

    // Only the runs of a transaction across shards report their processor time.
    let cpu_before = envelope.run.as_ref().map(|_| threads::cpu_time());
    let outcome = evaluator.evaluate(command, &mut transaction, attempt);

    // A discarded run is repeated, whatever its outcome, unless an operator has killed it.
    if transaction.is_discarded() && !outcome.as_ref().is_err_and(Failure::is_kill) {
        let cpu = match cpu_before {
            Some(before) => threads::cpu_time().saturating_sub(before),
            None => Duration::ZERO,
        };
        let isolation = isolation.as_ref().zip(shard_slots);
        return Err(need_of(&mut transaction, isolation, cpu).into());
    }

    // This comes before the outcome is checked, since a failure may rest on an expiry as well.
    batch.expiry_ms = batch.expiry_ms.max(transaction.expiry().latest_ms());

    assert!(
        !outcome.as_ref().is_err_and(Failure::is_deferred),
        "only a discarded run is unwound"
    );
    let evaluated = outcome?;
    if let Some(isolation) = &isolation
        && isolation.would_be_cut_by_split()
    {
        batch.cut_by_split += 1;
    }

    let remembered = transaction.take_remembered();
    let (mut effects, head) = transaction.finish();
    let remote_effects = match &isolation {
        Some(isolation) if envelope.run.is_some() => isolation.take_remote_effects(&mut effects),
        _ => Vec::new(),
    };
    Ok(Change {
        evaluated,
        effects,
        remote_effects,
        remembered,
        head,
    })
}

/// Defers a `Lock` while other transactions hold locks that conflict with it.
fn check_users_are_free(
    lock: &pb::Lock,
    view: &dyn View,
    head: &ShardHead,
    grants: &Grants,
) -> Result<(), Stopped> {
    let footprint = Footprint::of_lock(lock);
    let mut held = locks::against_lock(view, head.lock_buckets, lock.transaction_id, &footprint)?;
    grants.remove_joinable(lock, &mut held);
    defer_while_held(&held, footprint)
}

/// Defers an `Unlock` until those that have committed before it under a shared lock are applied.
fn check_predecessors_are_applied(
    unlock: &pb::Unlock,
    view: &dyn View,
    head: &ShardHead,
) -> Result<(), Stopped> {
    let held = locks::against_unlock(view, head.lock_buckets, unlock)?;
    defer_while_held(&held, Footprint::default())
}

/// Defers a command, which then reserves `footprint`, if any locks are in its way.
fn defer_while_held(held: &[pb::StoredLock], footprint: Footprint) -> Result<(), Stopped> {
    if held.is_empty() {
        return Ok(());
    }

    let mut blocked = Blocked {
        footprint,
        ..Blocked::default()
    };
    blocked.add_holders(held);
    Err(Deferral::UserLocks(blocked).into())
}

/// Returns what the command of a discarded run needs. `isolation` has the shard's slots, and `cpu`
/// is the run's processor time.
#[cold]
fn need_of(
    transaction: &mut Transaction<'_>,
    isolation: Option<(&Isolation<'_>, SlotRange)>,
    cpu: Duration,
) -> Deferral {
    // A run that had to leave its thread has not found all the data that it misses.
    if transaction.needs_own_thread() {
        return Deferral::OwnThread;
    }

    // What the command itself has asked for may rest on data that is locked or missing.
    if let Some((isolation, shard_slots)) = isolation
        && let Some(interruption) = isolation.take_interruption()
    {
        return match interruption {
            Interruption::Blocked(blocked) => Deferral::UserLocks(blocked),
            Interruption::Incomplete(mut needs) => {
                needs.cpu = cpu;
                let home_slot = shard_slots.first;
                Deferral::OtherShards { needs, home_slot }
            }
        };
    }

    if let Some(asked) = transaction.take_deferral() {
        return *asked;
    }

    // The shard's own thread can wait for the disk, unless the batcher prefers a prefetch.
    assert!(
        transaction.scheduling().needs_prefetch(),
        "a run is only discarded for a cause"
    );
    Deferral::OwnThread
}

/// Whether a command may meet a lock, or need another shard.
#[inline]
fn needs_isolation(command: &pb::Command, head: &ShardHead) -> bool {
    match command.kind {
        // These use a single key, so only a lock can be in their way.
        // `lock_buckets` is 0 if the shard has no locks.
        Some(Kind::Put(_) | Kind::Delete(_) | Kind::Increment(_) | Kind::Expire(_)) => {
            head.lock_buckets != 0
        }
        _ => describe(command).properties().isolated,
    }
}
