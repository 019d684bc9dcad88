//! Takes the commands that an evaluation has deferred, and gets them what they need from outside
//! the executor.

use std::sync::Arc;
use std::time::Duration;

use cirrus_kv::transactions::{Boundary, Needs, RemoteData};
use cirrus_proto::internal::v1::{Command, Locked, Reply, reply};
use cirrus_proto::{Failure, Reason};
use futures::future::BoxFuture;
use tokio::sync::mpsc::error::SendError;

use super::locking::lock_holders_deadline;
use super::waiters::{TaskState, Wait};
use super::{Arrival, Event, Place, Prepared, Scheduler};
use crate::shard::evaluator::{Deferral, Preparation};
use crate::shard::mailbox::{Envelope, Executed, PlaceGuard};
use crate::shard::transactions::{Handover, RunOutcome};

/// Maximum number of a shard's preparations that run at once. Each user has at most one.
const PREPARATIONS_MAX: usize = 4;
/// The client of an offloaded command that still runs is answered this long before its deadline, so
/// that it learns why.
const ANSWER_MARGIN: Duration = Duration::from_millis(20);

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
    pub(crate) boundary: Boundary,
}

impl Scheduler {
    /// Takes a claimed command that cannot be done now, or not here.
    pub(crate) fn defer(&mut self, envelope: Box<Envelope>, deferral: Deferral) {
        // An offloaded command may take effect at any moment, so its client can no longer withdraw
        // it.
        if !matches!(deferral, Deferral::Offload(_)) {
            envelope.ticket.unclaim();
        }
        match deferral {
            Deferral::OwnThread | Deferral::KeyRing => self.put_back(envelope),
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
            Deferral::Offload(work) => self.offload(envelope, work),
        }
    }

    /// Returns a command to where it was just taken from.
    fn put_back(&mut self, envelope: Box<Envelope>) {
        match envelope.place {
            None => self.arrivals.push_front(Arrival::Command(envelope)),
            Some(place) => {
                self.waiters.get_mut(place).envelope = Some(envelope);
                self.waiters.wake(place);
            }
        }
    }

    fn begin_preparation(
        &mut self,
        mut envelope: Box<Envelope>,
        preparation: Box<dyn Preparation>,
    ) {
        metrics::counter!("cirrus_commands_yielded_total", "shard" => self.shard_id.to_string())
            .increment(1);
        envelope.yields += 1;

        let place = self.waiters.enlist(&mut envelope);
        let user = &self.waiters.get(place).user;
        if !user.is_empty() {
            self.slow_users.insert(user.clone(), place);
        }

        let remote = envelope.run.as_ref().zip(envelope.boundary);
        let remote = remote.map(|(run, boundary)| RemoteView {
            data: run.remote.clone(),
            boundary,
        });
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
            if self.waiters.contains(job.place) && !self.waiters.get(job.place).is_abandoned() {
                self.preparing += 1;
                return Some(job);
            }
            // As an event, this also makes the executor look at those who have waited for the
            // command.
            self.mailbox.notify(Event::Answered(job.place));
        }
        None
    }

    pub(super) fn end_preparation(&mut self, place: Place, prepared: Prepared) {
        self.preparing -= 1;
        if !self.waiters.contains(place) {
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

    fn begin_task(
        &mut self,
        mut envelope: Box<Envelope>,
        task: BoxFuture<'static, Result<(), Failure>>,
    ) {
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
        if lock_holders_deadline(&envelope).is_some() {
            return self.return_to_coordinator(envelope, RunOutcome::Conflict);
        }
        let deadline = envelope.deadline;
        self.block(envelope, Wait::Task, deadline);
    }

    /// Takes a task that the executor must spawn.
    pub(crate) fn take_task(&mut self) -> Option<BoxFuture<'static, ()>> {
        self.tasks.pop()
    }

    pub(super) fn end_task(&mut self, place: Place, result: Result<(), Failure>) {
        if !self.waiters.contains(place) {
            return;
        }
        let waiter = self.waiters.get_mut(place);
        waiter.task = result.err().map(TaskState::Failed);
        if waiter.wait == Wait::Task {
            self.waiters.wake(place);
        }
    }

    /// Returns the command, unless its task still runs, or has failed.
    #[inline]
    pub(super) fn check_task(&mut self, envelope: Box<Envelope>) -> Option<Box<Envelope>> {
        match envelope
            .place
            .and_then(|place| self.waiters.get(place).task.as_ref())
        {
            None => return Some(envelope),
            Some(TaskState::Running) => self.wait_for_task(envelope),
            Some(TaskState::Failed(failure)) => self.fail(envelope, failure.clone()),
        }
        None
    }

    fn send_elsewhere(&mut self, envelope: &mut Envelope) -> PlaceGuard {
        let place = self.waiters.enlist(envelope);
        self.waiters.send_elsewhere(place);
        PlaceGuard {
            place,
            mailbox: self.mailbox.clone(),
        }
    }

    fn hand_over(&mut self, envelope: Box<Envelope>, needs: Needs, home_slot: u32) {
        let Some(mut envelope) = self.leave_mailbox(envelope) else {
            return;
        };
        let guard = self.send_elsewhere(&mut envelope);

        let handover = Handover {
            shard_id: self.shard_id,
            home_slot,
            needs,
            envelope,
            guard,
        };
        if let Err(SendError(handover)) = self.handovers.send(handover) {
            handover.answer(Err(Failure::new(
                Reason::ShuttingDown,
                "the node is stopping",
            )));
        }
    }

    /// Answers a run or a Lock that has had no effect. The answer need not wait for a commit, since
    /// it only makes the coordinator go on.
    pub(super) fn return_to_coordinator(&mut self, envelope: Box<Envelope>, outcome: RunOutcome) {
        match &envelope.run {
            Some(run) => {
                run.discard(outcome);
                self.waiters
                    .send_elsewhere(envelope.place.expect("a run has the place of its command"));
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
            applied_index: 0,
        }));
    }

    fn offload(
        &mut self,
        envelope: Box<Envelope>,
        work: BoxFuture<'static, Result<Reply, Failure>>,
    ) {
        let Some(mut envelope) = self.leave_mailbox(envelope) else {
            return;
        };
        let guard = self.send_elsewhere(&mut envelope);
        // The work takes its locks with commands of its own.
        self.waiters.cancel_reservation(guard.place);

        self.tasks.push(Box::pin(async move {
            let running = tokio::spawn(work);
            let result =
                match tokio::time::timeout_at(envelope.deadline - ANSWER_MARGIN, running).await {
                    Ok(Ok(result)) => result.map(|reply| Executed {
                        reply,
                        applied_index: 0,
                    }),
                    Ok(Err(error)) => Err(Failure::internal(error)),
                    Err(_) => {
                        let text = "the change is large, and goes on after the request's deadline";
                        Err(Failure::new(Reason::OutcomeUnknown, text))
                    }
                };
            envelope.answer(result);
            drop(guard);
        }));
    }
}
