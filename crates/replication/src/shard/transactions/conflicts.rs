//! Decides what becomes of a command that meets a lock or needs another shard: it waits, it loses, or it goes to the coordinator.

use std::sync::Arc;
use std::time::Duration;

use cirrus_engine::transactions::{Blocked, Boundary, Footprint, Interruption, Needs, locks};
use cirrus_engine::{ShardHead, View};
use cirrus_proto::cipher::Sealer;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Age, Locked, Reply, reply};
use cirrus_proto::v1::CallStep;
use cirrus_proto::{Failure, Reason};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::handover::MailboxPermit;
use super::parking::{Parking, Reservation, order};
use super::run::OpenIds;
use super::{ContentionMeter, Handover, RunOutcome};
use crate::shard::evaluator::Wait;
use crate::shard::mailbox::{Envelope, Executed, Mailbox, QueueDepth};
use crate::shard::queue::Queue;

/// A parked command is evaluated again after this time, since the lock that it has met may have been in a proposal that failed.
const PARKED_MAX: Duration = Duration::from_secs(1);
/// The same for one that waits for a reservation, whose command may give up without a release.
const BEHIND_RESERVATION_MAX: Duration = Duration::from_millis(50);

/// Why a command has no reply yet.
pub(crate) enum Obstacle {
    /// Locks, and whether an older command's reservation, too.
    Locks(Blocked, bool),
    /// It needs other shards. The number is the first slot of this one.
    OtherShards(Needs, u32),
    /// Its transaction cannot commit any more.
    Closed,
    /// A database that is in use.
    Database(Wait),
}

impl Obstacle {
    /// Fails with CROSS_SHARD if the run needs other shards, and the cluster does not allow that yet.
    pub(crate) fn of_run(
        interruption: Interruption,
        boundary: Boundary,
        cpu: Duration,
    ) -> Result<Box<Obstacle>, Failure> {
        Ok(Box::new(match interruption {
            Interruption::Blocked(blocked) => Obstacle::Locks(blocked, false),
            Interruption::Incomplete(mut needs) if boundary.is_open => {
                needs.cpu = cpu;
                Obstacle::OtherShards(needs, boundary.slots.first)
            }
            Interruption::Incomplete(_) => return Err(Failure::cross_shard()),
        }))
    }
}

/// The part of an executor that deals with obstacles.
pub(crate) struct Conflicts {
    shard_id: u32,
    mailbox: Mailbox,
    pub(crate) depth: QueueDepth,
    handovers: mpsc::UnboundedSender<Handover>,
    pub(crate) open: OpenIds,
    pub(crate) contention: Arc<ContentionMeter>,
}

impl Conflicts {
    pub(crate) fn new(
        shard_id: u32,
        mailbox: &Mailbox,
        depth: QueueDepth,
        handovers: mpsc::UnboundedSender<Handover>,
    ) -> Self {
        let (open, contention) = (OpenIds::default(), Arc::new(ContentionMeter::new()));
        Conflicts { shard_id, mailbox: mailbox.clone(), depth, handovers, open, contention }
    }

    /// Finds what is in a command's way before it is evaluated.
    #[inline]
    pub(crate) fn check(
        &self,
        envelope: &Envelope,
        (view, head): (&dyn View, &ShardHead),
        (term, sealer): (u64, Option<&dyn Sealer>),
        parking: &Parking,
    ) -> Result<Option<Box<Obstacle>>, Failure> {
        if let Some(run) = &envelope.run {
            return Ok((!run.may_commit(&self.open, term, sealer)).then(|| Box::new(Obstacle::Closed)));
        }
        let Some(Kind::Lock(lock)) = &envelope.command.kind else { return Ok(None) };
        let footprint = Footprint::of_lock(lock);
        let holders = locks::against_lock(view, head.lock_buckets, lock.transaction_id, &footprint)?;
        let is_reserved = parking.is_reserved(lock.age.unwrap_or_default(), &footprint);
        let mut blocked = Blocked { footprint, ..Blocked::default() };
        blocked.add_holders(&holders);
        Ok((is_reserved || !holders.is_empty()).then(|| Box::new(Obstacle::Locks(blocked, is_reserved))))
    }

    /// Does what follows from a command's reply.
    #[inline]
    pub(crate) fn conclude(&self, envelope: &Envelope, reply: &mut Reply, waiting: &mut Queue) {
        match (&envelope.command.kind, &mut reply.kind) {
            (Some(Kind::Release(release)), _) => waiting.wake_released(release.transaction_id),
            (Some(Kind::Resolve(resolve)), Some(reply::Kind::Resolution(resolution))) => {
                resolution.is_open = resolution.commit.is_none() && self.open.contains(resolve.transaction_id);
            }
            _ => {}
        }
        if let Some(reservation) = &envelope.reservation {
            self.note_waited(envelope, reservation, reply);
        }
    }

    fn note_waited(&self, envelope: &Envelope, reservation: &Reservation, reply: &mut Reply) {
        let waited = reservation.since.elapsed();
        metrics::histogram!("cirrus_lock_wait_seconds", "shard" => self.shard_id.to_string()).record(waited);
        if let (Some(Kind::Call(request)), Some(reply::Kind::Call(response))) =
            (&envelope.command.kind, &mut reply.kind)
            && (request.trace || request.dry_run)
        {
            let took_us = waited.as_micros() as u64;
            response.steps.iter_mut().for_each(|step| step.at_us += took_us);
            let text = format!("for another transaction's lock in shard {}", self.shard_id);
            response.steps.insert(0, CallStep { operation: "wait".to_owned(), took_us, text, ..CallStep::default() });
        }
    }

    /// Takes a claimed command that has met an obstacle.
    pub(crate) fn divert(&self, envelope: Envelope, obstacle: Obstacle, now_ms: u64, parking: &mut Parking) {
        match obstacle {
            Obstacle::Locks(blocked, is_reserved) => self.wait_or_die(envelope, blocked, is_reserved, now_ms, parking),
            Obstacle::Database(wait) => self.wait_for_database(envelope, wait, parking),
            Obstacle::Closed => discard(envelope, RunOutcome::Closed),
            Obstacle::OtherShards(needs, _) if envelope.run.is_some() => {
                discard(envelope, RunOutcome::Incomplete(needs))
            }
            Obstacle::OtherShards(needs, home_slot) => {
                envelope.unclaim();
                self.depth.requeue();
                let (mailbox, depth) = (self.mailbox.clone(), self.depth.clone());
                let _permit = MailboxPermit { mailbox, depth, barrier: parking.block(&envelope) };
                let handover = Handover { shard_id: self.shard_id, home_slot, needs, envelope, _permit };
                if let Err(mpsc::error::SendError(handover)) = self.handovers.send(handover) {
                    handover.answer(Err(Failure::new(Reason::ShuttingDown, "the node is stopping")));
                }
            }
        }
    }

    /// The wait may take seconds, so a command fails instead if other users would have to wait for it: if it holds locks on them, or
    /// belongs to a round of schedules.
    fn wait_for_database(&self, mut envelope: Envelope, wait: Wait, parking: &mut Parking) {
        let (id, deadline) = (rand::random(), envelope.deadline);
        parking.new_waits.push_back((id, deadline, wait));
        let holds_up_others = match &envelope.command.kind {
            Some(Kind::Lock(lock)) => !lock.may_wait,
            kind => envelope.run.is_some() || matches!(kind, Some(Kind::RunSchedule(_))),
        };
        if holds_up_others {
            let failure = Failure::new(Reason::DatabaseBusy, "a database is in a transaction, or is being upgraded");
            return envelope.answer(Err(failure.retry_after(BEHIND_RESERVATION_MAX)));
        }
        // Two commands that kept their turns at other databases could wait for each other.
        (envelope.grant, envelope.reservation) = (None, None);
        envelope.unclaim();
        self.depth.requeue();
        parking.park(envelope, vec![id], deadline);
    }

    /// Whoever holds locks waits only for younger transactions, so no transactions wait for each other in a circle.
    fn wait_or_die(
        &self,
        mut envelope: Envelope,
        blocked: Blocked,
        is_reserved: bool,
        now_ms: u64,
        parking: &mut Parking,
    ) {
        let now = Instant::now();
        let (age, holds_until) = match (&envelope.run, &envelope.command.kind) {
            (Some(run), _) => (run.age, run.parks_until),
            (None, Some(Kind::Lock(lock))) => {
                (lock.age.unwrap_or_default(), (!lock.may_wait).then_some(envelope.deadline))
            }
            (None, _) => (Age { began_at_ms: now_ms, tie_breaker: 0 }, None),
        };
        if envelope.reservation.is_none() {
            blocked.footprint.users.iter().take(1).for_each(|user| self.contention.note_wait(user));
        }
        // A holder of the same age is this transaction's earlier attempt, whose release is on its way.
        let is_oldest = !is_reserved && blocked.holders.values().all(|holder| order(age) <= order(*holder));
        if holds_until.is_some_and(|until| !is_oldest || until <= now) {
            return discard(envelope, RunOutcome::Conflict);
        }
        let new = || Box::new(Reservation { age, footprint: Footprint::default(), since: now });
        envelope.reservation.get_or_insert_with(new).footprint.add(blocked.footprint);
        let pause = if blocked.holders.is_empty() { BEHIND_RESERVATION_MAX } else { PARKED_MAX };
        let due_at = holds_until.unwrap_or(envelope.deadline).min(now + pause);
        envelope.unclaim();
        self.depth.requeue();
        parking.park(envelope, blocked.holders.into_keys().collect(), due_at);
    }
}

/// Answers a run or a Lock that has had no effect. The answer need not wait for a commit, since it only makes the coordinator go on.
fn discard(envelope: Envelope, outcome: RunOutcome) {
    if let Some(run) = &envelope.run {
        *run.discarded.lock() = Some(outcome);
    }
    let reply = Reply { kind: Some(reply::Kind::Locked(Locked { conflicts: true, ..Locked::default() })) };
    envelope.answer(Ok(Executed { reply, applied_index: 0 }));
}
