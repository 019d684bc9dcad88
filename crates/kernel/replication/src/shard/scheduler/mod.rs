//! Decides which of a shard's commands is evaluated next, and keeps all that cannot run yet.
//!
//! ```text
//! mailbox ─► arrivals ─► next ─► evaluation ─► done or failed ─► finish
//!                        ▲  │         │
//!          oldest first  │  ▼         ▼ deferred
//!                        waiters ◄── defer ─► a prefetch, a preparation, a task, the coordinator
//! ```
//!
//! A command that never waits only passes through `arrivals`. Any other gets a [`Place`] among the
//! `waiters`, and keeps it until it has its answer, however often it is evaluated and whatever it
//! waits for.
//!
//! Invariants:
//! - Waiters that may run are evaluated before new arrivals, the oldest first, for one time slice
//!   at a time.
//! - The later steps of transactions go before new arrivals, too, but cannot starve them.
//! - A step for which nobody waits gets no log entry of its own, unless the shard is idle. See
//!   `riders`.
//! - A client's command does not begin if it has waited too long to be committed in time.
//! - A waiter reserves each lock that it has met, and no younger command takes a reserved lock,
//!   unless it joins an older one. See `locking` and `grants`.
//! - The commands of a pipeline are done in the order of their arrival.
//! - A user who has had a time slice goes behind all commands that have arrived by then.
//! - A command that waits for a lock, a task or another shard takes no room in the mailbox.

mod deferrals;
mod events;
mod grants;
mod inspection;
mod local_locks;
mod locking;
mod riders;
#[cfg(test)]
mod tests;
mod time_slices;
mod waiters;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_limiter::{Limiter, ServiceTime, Tenant};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Reply, reply};
use cirrus_proto::v1::CallStep;
use cirrus_proto::{Failure, Principal, Reason};
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::Instant;

pub(crate) use self::deferrals::{PreparationJob, RemoteView};
pub(crate) use self::events::{Event, LockRequest, Place, Prepared};
pub(crate) use self::grants::Grants;
pub use self::local_locks::LocalLock;
pub(crate) use self::local_locks::LocalLocks;
use self::riders::Riders;
pub(crate) use self::time_slices::TIME_SLICE;
use self::time_slices::TimeSlices;
use self::waiters::{Wait, Waiters};
use crate::errors::not_leader;
use crate::shard::mailbox::{Envelope, Mailbox, Message, mailbox_full};
use crate::shard::transactions::{ContentionMeter, Handover};

/// A new command gets its turn after this many steps of transactions. That is several times as
/// many as a transaction has, so transactions end faster than they begin.
const CONTINUATIONS_IN_A_ROW_MAX: usize = 16;
/// How many commands are searched for the next ones of a pipeline.
const LOOK_AHEAD_MAX: usize = 128;

/// An entry of the first-in, first-out queue.
enum Arrival {
    Command(Box<Envelope>),
    /// A waiter whose preparation has ended.
    Prepared(Place),
    /// A user who gets its next time slice.
    NextSlice(Bytes),
    /// The same for the waiters. The queue has one of these while their slice is
    /// [`WaitersSlice::Queued`], and none otherwise.
    WaitersNextSlice,
}

/// The time slice that all waiters share. Without it, an unlock that wakes many users' commands
/// would stop the shard for their sum.
#[derive(PartialEq, Eq)]
enum WaitersSlice {
    Running {
        used: Duration,
    },
    Exhausted,
    /// The next slice begins behind the arrivals, or once these have had a slice themselves. So a
    /// queue of arrivals that never ends leaves the waiters half of the time.
    Queued {
        arrivals_used: Duration,
    },
}

impl WaitersSlice {
    const FRESH: WaitersSlice = WaitersSlice::Running {
        used: Duration::ZERO,
    };

    fn is_running(&self) -> bool {
        matches!(self, WaitersSlice::Running { .. })
    }
}

/// The scheduler of one shard.
pub(crate) struct Scheduler {
    shard_id: u32,
    arrivals: VecDeque<Arrival>,
    /// The later steps of transactions, in the order of their arrival.
    continuations: VecDeque<Box<Envelope>>,
    continuations_in_a_row: usize,
    riders: Riders,
    waiters: Waiters,
    /// Bounds the waiters that have left the mailbox.
    blocked: Limiter,
    local_locks: LocalLocks,
    grants: Grants,
    slices: TimeSlices,
    waiters_slice: WaitersSlice,
    /// The users with a command that is being prepared. Their other commands wait, since they would
    /// make its result outdated.
    slow_users: BTreeMap<Bytes, Place>,
    /// The preparations and tasks that the executor has not started yet.
    preparations: VecDeque<PreparationJob>,
    tasks: Vec<BoxFuture<'static, ()>>,
    /// Number of running preparations, including those whose commands have been rejected.
    preparing: usize,
    mailbox: Mailbox,
    handovers: mpsc::UnboundedSender<Handover>,
    contention: Arc<ContentionMeter>,
    /// How long it takes to evaluate and commit a batch.
    service_time: ServiceTime,
    last_evaluation: Duration,
    prefetches_total: metrics::Counter,
}

impl Scheduler {
    /// As many commands may wait for locks as the mailbox holds.
    pub(crate) fn new(
        shard_id: u32,
        mailbox: &Mailbox,
        handovers: mpsc::UnboundedSender<Handover>,
        contention: Arc<ContentionMeter>,
    ) -> Box<Self> {
        Box::new(Scheduler {
            shard_id,
            arrivals: VecDeque::new(),
            continuations: VecDeque::new(),
            continuations_in_a_row: 0,
            riders: Riders::default(),
            waiters: Waiters::default(),
            blocked: Limiter::new(
                "commands that wait for locks or other shards",
                mailbox.capacity(),
            ),
            local_locks: LocalLocks::default(),
            grants: Grants::default(),
            slices: TimeSlices::default(),
            waiters_slice: WaitersSlice::FRESH,
            slow_users: BTreeMap::new(),
            preparations: VecDeque::new(),
            tasks: Vec::new(),
            preparing: 0,
            mailbox: mailbox.clone(),
            handovers,
            contention,
            service_time: ServiceTime::default(),
            last_evaluation: Duration::ZERO,
            prefetches_total: metrics::counter!("cirrus_command_prefetches_total"),
        })
    }

    pub(crate) fn push(&mut self, envelope: Box<Envelope>) {
        if envelope.continues_transaction() {
            self.push_continuation(envelope);
        } else {
            self.arrivals.push_back(Arrival::Command(envelope));
        }
    }

    /// Notes how long a batch took to evaluate.
    pub(crate) fn note_evaluation(&mut self, took: Duration) {
        self.last_evaluation = took;
    }

    /// Notes how long a batch took to commit.
    pub(crate) fn note_commit(&mut self, took: Duration) {
        self.service_time.record(self.last_evaluation + took);
    }

    pub(crate) fn handle(&mut self, event: Event) {
        match event {
            Event::Prepared(place, prepared) => self.end_preparation(place, prepared),
            Event::Prefetched { place, bytes } => self.end_prefetch(place, bytes),
            Event::TaskEnded(place, result) => self.end_task(place, result),
            Event::Answered(place) => self.vacate(place),
            Event::Unlocked(request) => self.unlock(&request),
            // An operator who has left needs no answer.
            Event::ListLockWaits(reply_to) => {
                let _ = reply_to.send(self.lock_waits());
            }
            Event::KillWaiter { number, reply_to } => {
                let killed = self.kill_waiter(number);
                let _ = reply_to.send(killed);
            }
        }
    }

    /// Releases a local lock, if this request holds it, and wakes its waiters.
    fn unlock(&mut self, request: &LockRequest) {
        self.local_locks.release(request);
        self.waiters
            .wake_all(|waiter| waiter.wait == Wait::LocalLock { holder: request.id });
    }

    /// Wakes the waiters whose time has come, and queues a new time slice for all who have used up
    /// theirs. Call this once all messages in the mailbox have been handled, so that the new slices
    /// begin behind the commands that have arrived by now.
    pub(crate) fn advance(&mut self) {
        self.waiters.wake_due();
        self.board_riders_if_due();
        while let Some(user) = self.slices.take_newly_exhausted() {
            self.arrivals.push_back(Arrival::NextSlice(user));
        }
        if self.waiters_slice == WaitersSlice::Exhausted {
            self.waiters_slice = WaitersSlice::Queued {
                arrivals_used: Duration::ZERO,
            };
            self.arrivals.push_back(Arrival::WaitersNextSlice);
        }
    }

    /// Returns when [`Self::advance`] must be called again at the latest.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        let times = [self.waiters.due_at(), self.riders.due_at()];
        times.into_iter().flatten().min()
    }

    /// Sets the shard's time, in Unix milliseconds, by which ages are measured.
    pub(crate) fn set_clock(&mut self, now_ms: u64) {
        self.waiters.now_ms = now_ms;
    }

    pub(crate) fn local_locks(&self) -> &LocalLocks {
        &self.local_locks
    }

    /// Estimates how many commands [`Self::next`] can return. A result of 0 is exact.
    pub(crate) fn runnable_count(&self) -> usize {
        let woken = if self.waiters_slice.is_running() {
            self.waiters.woken_count()
        } else {
            0
        };
        woken + self.continuations.len() + self.arrivals.len()
    }

    fn arrived(&self) -> impl Iterator<Item = &Envelope> {
        self.arrivals.iter().filter_map(|arrival| match arrival {
            Arrival::Command(envelope) => Some(&**envelope),
            Arrival::Prepared(_) | Arrival::NextSlice(_) | Arrival::WaitersNextSlice => None,
        })
    }

    /// Returns the first commands behind a claimed one in its pipeline.
    pub(crate) fn next_in_pipeline(&self, envelope: &Envelope) -> Vec<&Command> {
        if envelope.pipeline.is_none() {
            return Vec::new();
        }
        let waiting = envelope
            .place
            .into_iter()
            .flat_map(|place| self.waiters.successors(place));
        waiting
            .chain(self.arrived())
            .take(LOOK_AHEAD_MAX)
            .filter(|next| next.pipeline == envelope.pipeline)
            .map(|next| &*next.command)
            .collect()
    }

    /// Returns the commands that are likely to be next.
    pub(crate) fn upcoming(&self) -> impl Iterator<Item = &Command> {
        self.waiters
            .woken()
            .chain(self.continuations.iter().map(|envelope| &**envelope))
            .chain(self.arrived())
            .map(|envelope| &*envelope.command)
    }

    /// Claims the next command that may run. Pass it to [`Self::complete`], [`Self::finish`],
    /// [`Self::fail`] or [`Self::defer`].
    pub(crate) fn next(&mut self, now: Instant) -> Option<Box<Envelope>> {
        loop {
            let envelope = self.next_candidate()?;
            if envelope.is_abandoned() || envelope.deadline <= now {
                let text = "the deadline passed while the request waited for the shard; this \
                            attempt had no effect, so retry with backoff";
                self.fail(envelope, Failure::new(Reason::DeadlineExceeded, text));
                continue;
            }
            if self.is_too_late(&envelope, now) {
                let failure = self.service_time.refuse("shard");
                self.fail(envelope, failure);
                continue;
            }
            let Some(envelope) = self.check_order(envelope) else {
                continue;
            };
            let Some(envelope) = self.check_task(envelope) else {
                continue;
            };
            let Some(envelope) = self.check_locks(envelope) else {
                continue;
            };

            let is_claimed = envelope.ticket.claim();
            if is_claimed {
                return Some(envelope);
            }
            // The client has just given up, and has received an error.
            self.finish(&envelope);
        }
    }

    /// Whether a client's command should not begin, since its answer would come after its deadline.
    /// One for which much work has been done already gets its chance.
    #[inline]
    fn is_too_late(&self, envelope: &Envelope, now: Instant) -> bool {
        self.service_time
            .is_too_late(envelope.queued_at, envelope.deadline, now)
            && matches!(envelope.command.principal(), Principal::Client(_))
            && !envelope.continues_transaction()
            && envelope.preparation.is_none()
    }

    /// Takes the next step of a transaction, or else the next arrival.
    #[inline]
    fn next_arrival(&mut self) -> Option<Arrival> {
        let may_overtake =
            self.continuations_in_a_row < CONTINUATIONS_IN_A_ROW_MAX || self.arrivals.is_empty();
        if may_overtake && let Some(envelope) = self.continuations.pop_front() {
            self.continuations_in_a_row += 1;
            return Some(Arrival::Command(envelope));
        }

        self.continuations_in_a_row = 0;
        self.arrivals.pop_front()
    }

    /// Takes the oldest waiter that may run, or else the next command among the arrivals. Handles
    /// the other arrivals that are queued before it.
    fn next_candidate(&mut self) -> Option<Box<Envelope>> {
        loop {
            if self.waiters_slice.is_running()
                && let Some(envelope) = self.waiters.take_woken()
            {
                return Some(envelope);
            }

            match self.next_arrival()? {
                Arrival::Command(envelope) => {
                    let has_lost_place = envelope
                        .place
                        .is_some_and(|place| !self.waiters.contains(place));
                    if !has_lost_place {
                        return Some(envelope);
                    }
                    // The coordinator has sent a run of a command that was handed over before this
                    // replica lost its leadership.
                    envelope.answer(Err(not_leader(self.shard_id)));
                }
                Arrival::Prepared(place) => self.waiters.wake(place),
                Arrival::WaitersNextSlice => {
                    debug_assert!(matches!(self.waiters_slice, WaitersSlice::Queued { .. }));
                    self.waiters_slice = WaitersSlice::FRESH;
                }
                Arrival::NextSlice(user) => {
                    self.slices.renew(&user);
                    self.waiters.wake_user(&user);
                }
            }
        }
    }

    /// Returns the command if it is its turn. Parks it if it must stay behind another command of
    /// its pipeline or its user, or wait for its user's next time slice.
    fn check_order(&mut self, envelope: Box<Envelope>) -> Option<Box<Envelope>> {
        // A command that has a place took up its position in the pipeline when it got that place.
        let is_new = envelope.place.is_none();
        if is_new
            && let Some(pipeline) = envelope.pipeline
            && self.waiters.has_pipeline(pipeline)
        {
            self.wait_for_pipeline(envelope);
            return None;
        }

        // Usually no user is held back, which saves finding out whose command this is.
        if self.slow_users.is_empty() && !self.slices.is_any_exhausted() {
            return Some(envelope);
        }

        let user = envelope.user();
        let slow_command = self.slow_users.get(user).copied();
        if slow_command.is_some() && slow_command == envelope.place {
            // This is the slow command itself, back from its preparation.
            self.resume_user(user);
            return Some(envelope);
        }
        if slow_command.is_some() || self.slices.is_exhausted(envelope.payer()) {
            self.waiters.park(envelope, Wait::User, None);
            return None;
        }
        Some(envelope)
    }

    /// Parks a command behind the last waiter of its pipeline.
    fn wait_for_pipeline(&mut self, mut envelope: Box<Envelope>) {
        // Keeping its order is no reason to refuse a command. If there is no room among the blocked
        // commands, it keeps its room in the mailbox.
        if let Ok(permit) = self.blocked.try_acquire(Self::tenant_of(&envelope)) {
            let place = self.waiters.enlist(&mut envelope);
            self.waiters.get_mut(place).permit = Some(permit);
            envelope.permit = None;
        }
        self.waiters.park(envelope, Wait::Pipeline, None);
    }

    /// Wakes the commands that have waited for their user's slow command.
    fn resume_user(&mut self, user: &[u8]) {
        self.slow_users.remove(user);
        self.waiters.wake_user(user);
    }

    /// Moves a command that must wait out of the mailbox, so that it does not keep new commands
    /// out: it gets a place among the waiters, and counts towards the limit on blocked commands
    /// instead. If that limit is reached, fails the command with MAILBOX_FULL, and returns `None`.
    fn leave_mailbox(&mut self, mut envelope: Box<Envelope>) -> Option<Box<Envelope>> {
        envelope.permit = None;
        let has_left_before = envelope
            .place
            .is_some_and(|place| self.waiters.get(place).permit.is_some());
        if has_left_before {
            return Some(envelope);
        }

        // The blocked commands may be waiting for the end of this very transaction.
        let is_unlock = matches!(envelope.command.kind, Some(Kind::Unlock(_)));
        let permit = if is_unlock || envelope.holds_local_lock() {
            Ok(self.blocked.acquire_beyond_limit())
        } else {
            self.blocked.try_acquire(Self::tenant_of(&envelope))
        };
        match permit {
            Ok(permit) => {
                let place = self.waiters.enlist(&mut envelope);
                self.waiters.get_mut(place).permit = Some(permit);
                Some(envelope)
            }
            Err(refusal) => {
                let failure = mailbox_full(refusal, "wait for locks or for other shards");
                self.fail(envelope, failure);
                None
            }
        }
    }

    /// Returns the tenant against whose share of the limit on blocked commands this command counts.
    fn tenant_of(envelope: &Envelope) -> Tenant {
        let user: &[u8] = match &envelope.command.kind {
            Some(Kind::Lock(lock)) => match lock.users.first() {
                Some(first_user) => first_user,
                None => &[],
            },
            _ => envelope.user(),
        };

        match envelope.command.principal() {
            principal @ Principal::Client(caller) if !caller.is_anonymous() => {
                Tenant::of_principal_for_user(principal, user)
            }
            Principal::Client(_) | Principal::Cluster => Tenant::of_user(user),
        }
    }

    /// Counts the time for which a command has occupied the executor towards its user's time slice.
    #[inline]
    pub(crate) fn charge(&mut self, envelope: &Envelope, took: Duration) {
        if !TimeSlices::counts(took) {
            return;
        }

        let user = envelope.payer();
        self.slices.charge(user, took);

        // A command that has had to wait also uses up the slice that all waiters share.
        let is_waiter = envelope.place.is_some();
        if is_waiter && let WaitersSlice::Running { used } = &mut self.waiters_slice {
            *used += took;
            if *used >= TIME_SLICE {
                self.waiters_slice = WaitersSlice::Exhausted;
            }
        }
        if let WaitersSlice::Queued { arrivals_used } = &mut self.waiters_slice {
            *arrivals_used += took;
            if *arrivals_used >= TIME_SLICE {
                self.begin_waiters_slice_early();
            }
        }

        if self.slices.is_exhausted(user) || self.waiters_slice == WaitersSlice::Exhausted {
            // The next slice is queued once the executor has read its mailbox.
            self.mailbox.tell(Message::Due);
        }
    }

    /// Begins the waiters' next slice before its turn in the queue has come. They give up that
    /// turn, since it would cut a later slice of the arrivals short.
    #[cold]
    fn begin_waiters_slice_early(&mut self) {
        self.waiters_slice = WaitersSlice::FRESH;
        self.arrivals
            .retain(|arrival| !matches!(arrival, Arrival::WaitersNextSlice));
    }

    /// Finishes a command that is done. Grants the lock that it takes, wakes the waiters for the
    /// locks that it releases, and reports how long it has waited for locks itself.
    #[inline]
    pub(crate) fn complete(&mut self, envelope: &Envelope, reply: &mut Reply) {
        if let Some(request) = &envelope.acquires {
            self.local_locks.grant(request);
        }
        if let Some(request) = &envelope.releases {
            self.unlock(request);
        }
        match (&envelope.command.kind, &reply.kind) {
            (Some(Kind::Lock(lock)), Some(reply::Kind::Locked(locked))) => {
                self.add_to_grant(lock, locked, envelope.place.is_some());
            }
            (Some(Kind::Unlock(unlock)), _) => {
                self.waiters.release_user_locks(unlock.transaction_id);
            }
            _ => {}
        }

        if let Some(place) = envelope.place
            && let Some(since) = self.waiters.get(place).reservation.since
        {
            self.report_lock_wait(&envelope.command, since.elapsed(), reply);
        }
        self.finish(envelope);
        self.board_riders();
    }

    /// Records a wait for locks in the metrics and, if the command is a traced call, in its steps.
    fn report_lock_wait(&self, command: &Command, waited: Duration, reply: &mut Reply) {
        metrics::histogram!("cirrus_lock_wait_seconds", "shard" => self.shard_id.to_string())
            .record(waited);

        let is_traced = match &command.kind {
            Some(Kind::Call(request)) => request.trace || request.dry_run,
            _ => false,
        };
        if !is_traced {
            return;
        }
        let Some(reply::Kind::Call(response)) = &mut reply.kind else {
            return;
        };

        // The wait becomes the first step, so all others begin that much later.
        let took_us = waited.as_micros() as u64;
        for step in &mut response.steps {
            step.at_us += took_us;
        }
        let wait_step = CallStep {
            operation: "wait".to_owned(),
            took_us,
            text: format!("for another transaction's lock in shard {}", self.shard_id),
            ..CallStep::default()
        };
        response.steps.insert(0, wait_step);
    }

    /// Answers a command that has had no effect, without waiting for a commit.
    pub(crate) fn fail(&mut self, envelope: Box<Envelope>, failure: Failure) {
        self.finish(&envelope);
        envelope.answer(Err(failure));
    }

    /// Notes that a command will not be evaluated again.
    #[inline]
    pub(crate) fn finish(&mut self, envelope: &Envelope) {
        let Some(place) = envelope.place else { return };
        if envelope.run.is_some() {
            // The coordinator still has the client's command, and gives up the place when it
            // answers.
            self.waiters.cancel_reservation(place);
            self.waiters.send_elsewhere(place);
        } else {
            self.vacate(place);
        }
    }

    /// Removes a waiter that has its answer.
    fn vacate(&mut self, place: Place) {
        let Some(waiter) = self.waiters.remove(place) else {
            return;
        };
        if self.slow_users.get(&waiter.user) == Some(&place) {
            self.resume_user(&waiter.user);
        }
    }

    /// Fails all commands. Local locks stay with their holders.
    pub(crate) fn reject_all(&mut self, failure: &Failure) {
        for envelope in self.waiters.take_all() {
            envelope.answer(Err(failure.clone()));
        }
        self.board_riders();
        for envelope in self.continuations.drain(..) {
            envelope.answer(Err(failure.clone()));
        }
        for arrival in self.arrivals.drain(..) {
            if let Arrival::Command(envelope) = arrival {
                envelope.answer(Err(failure.clone()));
            }
        }

        self.slices = TimeSlices::default();
        self.waiters_slice = WaitersSlice::FRESH;
        self.slow_users.clear();
        self.preparations.clear();
    }
}
