//! Takes the commands that an evaluation has deferred, and gets them what they need from outside
//! the executor.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::{Needs, RemoteData};
use cirrus_kv::{Deferral, Preparation, StartOffload, Work};
use cirrus_proto::internal::v1::{Command, Locked, Reply, reply};
use cirrus_proto::v1::SlotRange;
use cirrus_proto::{Failure, Reason};
use tokio::sync::mpsc::error::SendError;
use tokio::sync::oneshot;

use super::locking::holds_user_locks;
use super::waiters::{TaskState, Wait};
use super::{Arrival, Event, Place, Prepared, Scheduler};
use crate::errors::replica_stopped;
use crate::shard::mailbox::{Envelope, Executed, PlaceGuard};
use crate::shard::transactions::{Handover, RunOutcome};

/// Maximum number of a shard's preparations that run at once. Each user has at most one.
const PREPARATIONS_MAX: usize = 4;
/// The client of an offloaded command that still runs is answered this long before its deadline, so
/// that it learns why.
const ANSWER_MARGIN: Duration = Duration::from_millis(20);
/// The applied index in an answer that belongs to no single entry of the log.
const NO_ENTRY: u64 = 0;

/// A preparation that the executor must run. It ends with [`Event::Prepared`].
pub(crate) struct PreparationJob {
    pub(crate) place: Place,
    pub(crate) command: Arc<Command>,
    /// Set for a run of a transaction across shards.
    pub(crate) remote: Option<RemoteView>,
    pub(crate) preparation: Box<dyn Preparation>,
}

/// What a transaction has read in other shards, and where these begin.
pub(crate) struct RemoteView {
    pub(crate) data: Arc<RemoteData>,
    pub(crate) shard_slots: SlotRange,
}

impl Scheduler {
    /// Takes a claimed command that cannot be done now, or not here.
    pub(crate) fn defer(&mut self, envelope: Box<Envelope>, deferral: Deferral) {
        // An offloaded command may take effect at any moment, so its client can no longer withdraw
        // it.
        if !matches!(deferral, Deferral::Offload(_)) {
            envelope.ticket.unclaim();
            if let Some(activity) = envelope.activity() {
                activity.cancel_commit();
            }
        }
        match deferral {
            Deferral::OwnThread | Deferral::KeyRing => self.put_back(envelope),
            Deferral::Prefetch(prefetch) => self.begin_prefetch(envelope, prefetch),
            Deferral::Preparation(preparation) => self.begin_preparation(envelope, preparation),
            Deferral::UserLocks(blocked) => self.wait_for_user_locks(envelope, blocked),
            Deferral::LocalLock { key, limit } => self.wait_for_local_lock(envelope, key, limit),
            Deferral::Task(task) => self.begin_task(envelope, task),
            Deferral::OtherShards { needs, .. } if envelope.run.is_some() => {
                self.return_to_coordinator(envelope, RunOutcome::Incomplete(needs));
            }
            Deferral::OtherShards { needs, home_slot } => {
                self.hand_over(envelope, needs, home_slot)
            }
            Deferral::NewTransaction => self.return_to_coordinator(envelope, RunOutcome::Closed),
            Deferral::Offload(start) => self.offload(envelope, start),
        }
    }

    /// Returns a command to where it was just taken from.
    fn put_back(&mut self, envelope: Box<Envelope>) {
        match envelope.place {
            None if envelope.continues_transaction() => self.continuations.push_front(envelope),
            None => self.arrivals.push_front(Arrival::Command(envelope)),
            Some(place) => {
                self.waiters.get_mut(place).envelope = Some(envelope);
                self.waiters.wake(place);
            }
        }
    }

    /// Parks a command until its data is in memory. It keeps its room in the mailbox, so that a
    /// disk which cannot keep up slows the clients down.
    fn begin_prefetch(&mut self, mut envelope: Box<Envelope>, prefetch: Work<usize>) {
        self.prefetches_total.increment(1);
        let place = self.waiters.enlist(&mut envelope);
        let (mut to_waiter, at_waiter) = oneshot::channel();
        self.waiters.get_mut(place).prefetch = Some(at_waiter);

        let mailbox = self.mailbox.clone();
        self.tasks.push(Box::pin(async move {
            tokio::select! {
                biased;
                () = to_waiter.closed() => {}
                bytes = prefetch => mailbox.notify(Event::Prefetched { place, bytes }),
            }
        }));

        let deadline = envelope.deadline;
        self.waiters.park(envelope, Wait::Prefetch, Some(deadline));
    }

    pub(super) fn end_prefetch(&mut self, place: Place, bytes: usize) {
        // The command may have failed meanwhile.
        if !self.waiters.contains(place) {
            return;
        }

        let waiter = self.waiters.get_mut(place);
        debug_assert_eq!(waiter.wait, Wait::Prefetch);
        if let Some(envelope) = &mut waiter.envelope
            && let Some(prefetches) = &mut envelope.prefetches
        {
            prefetches.record_loaded(bytes);
        }
        self.waiters.wake(place);
    }

    /// Queues a command's preparation, and parks the command until that has ended.
    fn begin_preparation(
        &mut self,
        mut envelope: Box<Envelope>,
        preparation: Box<dyn Preparation>,
    ) {
        metrics::counter!("cirrus_commands_yielded_total", "shard" => self.shard_id.to_string())
            .increment(1);
        envelope.yields += 1;

        // The user's other commands must wait, since they would make the result outdated. An empty
        // name means that the command has no user.
        let place = self.waiters.enlist(&mut envelope);
        let user = &self.waiters.get(place).user;
        if !user.is_empty() {
            self.slow_users.insert(user.clone(), place);
        }

        let remote = match (&envelope.run, envelope.shard_slots) {
            (Some(run), Some(shard_slots)) => Some(RemoteView {
                data: run.remote.clone(),
                shard_slots,
            }),
            _ => None,
        };
        self.preparations.push_back(PreparationJob {
            place,
            command: envelope.command.clone(),
            remote,
            preparation,
        });
        self.waiters.park(envelope, Wait::Preparation, None);
    }

    /// Takes the next preparation that may begin.
    pub(crate) fn take_preparation(&mut self) -> Option<PreparationJob> {
        while self.preparing < PREPARATIONS_MAX {
            let job = self.preparations.pop_front()?;
            let is_wanted =
                self.waiters.contains(job.place) && !self.waiters.get(job.place).is_abandoned();
            if is_wanted {
                self.preparing += 1;
                return Some(job);
            }

            // The command was rejected or its client has left, so remove it from the waiters.
            // Sending an event for that also wakes the executor, which then runs the commands that
            // have waited for this one.
            self.mailbox.notify(Event::Answered(job.place));
        }
        None
    }

    pub(super) fn end_preparation(&mut self, place: Place, prepared: Prepared) {
        self.preparing -= 1;
        if !self.waiters.contains(place) {
            // The command was rejected while its preparation ran.
            return;
        }

        let waiter = self.waiters.get_mut(place);
        let mut envelope = waiter
            .envelope
            .take()
            .expect("nothing wakes a command during its preparation");

        match prepared {
            Prepared::Done(preparation) => {
                envelope.preparation = Some(preparation);
                waiter.envelope = Some(envelope);
                self.arrivals.push_back(Arrival::Prepared(place));
            }
            Prepared::Incomplete(needs) => {
                let user = waiter.user.clone();
                self.resume_user(&user);
                self.return_to_coordinator(envelope, RunOutcome::Incomplete(needs));
            }
            Prepared::Failed(failure) => self.fail(envelope, failure),
        }
    }

    fn begin_task(&mut self, mut envelope: Box<Envelope>, task: Work<Result<(), Failure>>) {
        let place = self.waiters.enlist(&mut envelope);
        self.waiters.get_mut(place).task = Some(TaskState::Running);
        // The task may need the locks that the command has reserved.
        self.waiters.cancel_reservation(place);

        let mailbox = self.mailbox.clone();
        let deadline = envelope.deadline;
        self.tasks.push(Box::pin(async move {
            // At the deadline, the waiter is due anyway.
            if let Ok(result) = tokio::time::timeout_at(deadline, task).await {
                mailbox.notify(Event::TaskEnded(place, result));
            }
        }));
        self.wait_for_task(envelope);
    }

    fn wait_for_task(&mut self, envelope: Box<Envelope>) {
        // A task may take minutes, so a transaction releases its locks first. Its next attempt
        // waits without them.
        if holds_user_locks(&envelope) {
            return self.return_to_coordinator(envelope, RunOutcome::Conflict);
        }
        let deadline = envelope.deadline;
        self.block(envelope, Wait::Task, deadline);
    }

    /// Takes a task that the executor must spawn.
    pub(crate) fn take_task(&mut self) -> Option<Work<()>> {
        self.tasks.pop()
    }

    pub(super) fn end_task(&mut self, place: Place, result: Result<(), Failure>) {
        if !self.waiters.contains(place) {
            return;
        }
        let waiter = self.waiters.get_mut(place);
        waiter.task = match result {
            Ok(()) => None,
            Err(failure) => Some(TaskState::Failed(failure)),
        };
        if waiter.wait == Wait::Task {
            self.waiters.wake(place);
        }
    }

    /// Returns the command if it has no background task left to wait for. Otherwise returns `None`:
    /// while the task runs, the command is parked or goes back to its coordinator, and if the task
    /// has failed, the command fails, too.
    #[inline]
    pub(super) fn check_task(&mut self, envelope: Box<Envelope>) -> Option<Box<Envelope>> {
        let Some(place) = envelope.place else {
            return Some(envelope);
        };
        match &self.waiters.get(place).task {
            None => return Some(envelope),
            Some(TaskState::Running) => self.wait_for_task(envelope),
            Some(TaskState::Failed(failure)) => self.fail(envelope, failure.clone()),
        }
        None
    }

    /// Notes that a command leaves the executor. It keeps its place until the guard is dropped.
    fn send_elsewhere(&mut self, envelope: &mut Envelope) -> PlaceGuard {
        let place = self.waiters.enlist(envelope);
        self.waiters.send_elsewhere(place);
        PlaceGuard {
            place,
            mailbox: self.mailbox.clone(),
        }
    }

    /// Passes a command that needs other shards to the coordinator.
    fn hand_over(&mut self, envelope: Box<Envelope>, needs: Needs, home_slot: u32) {
        let Some(mut envelope) = self.leave_mailbox(envelope) else {
            return;
        };
        let guard = self.send_elsewhere(&mut envelope);

        let handover = Handover::new(self.shard_id, home_slot, needs, envelope, guard);
        if let Err(SendError(handover)) = self.handovers.send(handover) {
            handover.answer(Err(replica_stopped()));
        }
    }

    /// Sends a step of a transaction across shards back to its coordinator without any effect. The
    /// step is either a run (an evaluation of the client's command), whose coordinator gets
    /// `outcome`, or a `Lock` command, which is answered with a conflict. The answer need not wait
    /// for a commit, since it only makes the coordinator go on.
    pub(super) fn return_to_coordinator(&mut self, envelope: Box<Envelope>, outcome: RunOutcome) {
        match &envelope.run {
            Some(run) => {
                run.discard(outcome);
                let place = envelope.place.expect("a run has the place of its command");
                self.waiters.send_elsewhere(place);
            }
            None => self.finish(&envelope),
        }

        // Only a Lock's coordinator reads this reply. That of a run reads the outcome.
        let reply = Reply {
            kind: Some(reply::Kind::Locked(Locked {
                conflicts: true,
                ..Locked::default()
            })),
        };
        envelope.answer(Ok(Executed {
            reply,
            applied_index: NO_ENTRY,
        }));
    }

    /// Has a task do a command's work instead of the executor, and answer its client.
    fn offload(&mut self, envelope: Box<Envelope>, start: StartOffload) {
        let Some(mut envelope) = self.leave_mailbox(envelope) else {
            return;
        };
        let guard = self.send_elsewhere(&mut envelope);
        // The work takes its locks with commands of its own.
        self.waiters.cancel_reservation(guard.place);

        self.tasks.push(Box::pin(async move {
            // As a task of its own, the work goes on after the wait for it has timed out.
            let running = tokio::spawn(start(envelope.command.clone()));
            let answers_at = envelope.deadline - ANSWER_MARGIN;
            let result = match tokio::time::timeout_at(answers_at, running).await {
                Ok(Ok(result)) => result.map(|reply| Executed {
                    reply,
                    applied_index: NO_ENTRY,
                }),
                Ok(Err(join_error)) => Err(Failure::internal(join_error)),
                Err(_elapsed) => {
                    let text =
                        "the deadline passed, but the large change is still running and may take \
                         effect; check the outcome before retrying";
                    Err(Failure::new(Reason::OutcomeUnknown, text))
                }
            };
            envelope.answer(result);
            drop(guard);
        }));
    }
}
