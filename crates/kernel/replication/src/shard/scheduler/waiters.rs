//! The one list of a shard's commands that wait, ordered by age.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::transactions::Footprint;
use cirrus_limiter::Permit;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Age;
use cirrus_proto::internal::v1::command::Kind;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Place;
use crate::shard::mailbox::{Envelope, PipelineId};
use crate::shard::submitted::Ticket;

/// The shortest grace period: longer than a commit, or an application's ordinary transaction.
pub(super) const GRACE_MIN: Duration = Duration::from_millis(100);

/// A new call looks for one of its own user among this many of the oldest waiters.
const ELDERS_MAX: usize = 64;
/// It borrows no more age than this, or a waiter that is stuck would put all of its user's calls
/// first.
const BORROWED_AGE_MAX_MS: u64 = 500;

/// What a waiter waits for, or has last waited for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Only for the executor.
    Executor,
    /// The command before it in its pipeline.
    Pipeline,
    /// Its user's next time slice, or the end of its user's slow command.
    User,
    Preparation,
    Prefetch,
    Task,
    /// The unlocks of these transactions across shards.
    UserLocks {
        holders: BTreeSet<u64>,
    },
    LocalLock {
        holder: u64,
    },
    /// An older waiter that has reserved a lock which this one would take.
    Reservation,
    /// The coordinator, or the task to which it was offloaded.
    Elsewhere,
}

/// The locks that a waiter has met.
#[derive(Default)]
pub(super) struct Reservation {
    pub(super) user_locks: Footprint,
    pub(super) local_locks: BTreeSet<Bytes>,
    /// When it met the first.
    pub(super) since: Option<Instant>,
    /// The younger waiters that wait for this reservation.
    pub(super) followers: BTreeSet<Place>,
}

/// The task that a waiter has started.
pub(super) enum TaskState {
    Running,
    Failed(Failure),
}

/// When a waiter gives up a wait for local locks before its deadline, and with which answer.
pub(super) struct LockTimeout {
    pub(super) at: Instant,
    pub(super) failure: Failure,
}

pub(super) struct Waiter {
    /// `None` while the command is being evaluated, or is [elsewhere](Wait::Elsewhere).
    pub(super) envelope: Option<Box<Envelope>>,
    pub(super) user: Bytes,
    /// When it got its place, in Unix milliseconds. Its age may be that of an earlier command.
    enlisted_at_ms: u64,
    pub(super) wait: Wait,
    /// The end of its grace period, during which it may keep others waiting although it cannot run
    /// itself.
    pub(super) grace_until: Instant,
    pub(super) reservation: Reservation,
    pub(super) task: Option<TaskState>,
    /// Cancels its prefetch when it is dropped.
    pub(super) prefetch: Option<oneshot::Receiver<()>>,
    pub(super) lock_timeout: Option<LockTimeout>,
    /// Its room among the blocked commands. Without this, its envelope still has room in the
    /// mailbox.
    pub(super) permit: Option<Permit>,
    /// The client's ticket. The runs of a transaction across shards have others.
    ticket: Arc<Ticket>,
    due_at: Option<Instant>,
    pipeline: Option<PipelineId>,
    /// The next waiter of its pipeline.
    successor: Option<Place>,
}

impl Waiter {
    pub(super) fn is_abandoned(&self) -> bool {
        self.envelope
            .as_ref()
            .is_some_and(|envelope| envelope.reply_to.is_closed())
    }
}

#[derive(Default)]
pub(super) struct Waiters {
    all: BTreeMap<Place, Box<Waiter>>,
    /// The waiters that may run. Each has its envelope.
    woken: BTreeSet<Place>,
    /// When waiters are woken, if nothing wakes them earlier.
    due: BTreeSet<(Instant, Place)>,
    /// The last waiter of each pipeline that has one.
    pipeline_tails: BTreeMap<PipelineId, Place>,
    last_serial: u64,
    /// The shard's time, in Unix milliseconds.
    pub(super) now_ms: u64,
}

impl Waiters {
    /// Returns a command's place. Gives it one if it has none.
    pub(super) fn enlist(&mut self, envelope: &mut Envelope) -> Place {
        if let Some(place) = envelope.place {
            return place;
        }

        self.last_serial += 1;
        let age = self.age_of_newcomer(envelope);
        let place = Place {
            serial: self.last_serial,
            ..Place::first_of(age)
        };
        envelope.place = Some(place);

        if let Some(pipeline) = envelope.pipeline {
            let predecessor = self.pipeline_tails.insert(pipeline, place);
            if let Some(predecessor) = predecessor {
                self.get_mut(predecessor).successor = Some(place);
            }
        }

        let waiter = Waiter {
            envelope: None,
            user: Bytes::copy_from_slice(envelope.user()),
            enlisted_at_ms: self.now_ms,
            wait: Wait::Executor,
            grace_until: Instant::now(),
            reservation: Reservation::default(),
            task: None,
            prefetch: None,
            lock_timeout: None,
            permit: None,
            ticket: envelope.ticket.clone(),
            due_at: None,
            pipeline: envelope.pipeline,
            successor: None,
        };
        self.all.insert(place, Box::new(waiter));
        place
    }

    /// Returns the age of the command that has just got `last_serial`.
    fn age_of_newcomer(&self, envelope: &Envelope) -> Age {
        // A transaction across shards has the same age in all of them.
        if let Some(Kind::Lock(lock)) = &envelope.command.kind {
            return lock.age.unwrap_or_default();
        }

        // The upper half keeps the order within this shard, and the lower one tells apart the
        // transactions of different shards.
        let upper_half = self.last_serial << 32;
        let lower_half = u64::from(rand::random::<u32>());
        Age {
            began_at_ms: self.elders_time_ms(envelope).unwrap_or(self.now_ms),
            tie_breaker: upper_half | lower_half,
        }
    }

    /// Returns when the oldest waiter of a call's user got its place. With that age, the user's
    /// calls win and lose their conflicts together, and so can share grants. A borrowed age is not
    /// passed on.
    fn elders_time_ms(&self, envelope: &Envelope) -> Option<u64> {
        let user = envelope.user();
        if user.is_empty() || !matches!(envelope.command.kind, Some(Kind::Call(_))) {
            return None;
        }

        let earliest_ms = self.now_ms.saturating_sub(BORROWED_AGE_MAX_MS);
        let mut elders = self.all.values().take(ELDERS_MAX);
        let elder =
            elders.find(|waiter| waiter.enlisted_at_ms >= earliest_ms && waiter.user == user)?;
        Some(elder.enlisted_at_ms)
    }

    pub(super) fn contains(&self, place: Place) -> bool {
        self.all.contains_key(&place)
    }

    pub(super) fn get(&self, place: Place) -> &Waiter {
        self.all
            .get(&place)
            .expect("a command keeps its place until it is finished")
    }

    pub(super) fn get_mut(&mut self, place: Place) -> &mut Waiter {
        self.all
            .get_mut(&place)
            .expect("a command keeps its place until it is finished")
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Place, &Waiter)> {
        self.all.iter().map(|(place, waiter)| (*place, &**waiter))
    }

    /// Takes a waiter's command out of turn. The waiter keeps its place.
    pub(super) fn take(&mut self, place: Place) -> Option<Box<Envelope>> {
        self.set_due(place, None);
        self.woken.remove(&place);
        self.get_mut(place).envelope.take()
    }

    pub(super) fn has_pipeline(&self, pipeline: PipelineId) -> bool {
        self.pipeline_tails.contains_key(&pipeline)
    }

    /// Returns the commands that wait behind this place in its pipeline, in order.
    pub(super) fn successors(&self, place: Place) -> impl Iterator<Item = &Envelope> {
        let next = |place: &Place| self.get(*place).successor;
        std::iter::successors(next(&place), next)
            .filter_map(|place| self.get(place).envelope.as_deref())
    }

    /// Keeps a command until something wakes it, or until `due_at`.
    pub(super) fn park(
        &mut self,
        mut envelope: Box<Envelope>,
        wait: Wait,
        due_at: Option<Instant>,
    ) {
        let place = self.enlist(&mut envelope);

        let begins_grace = match wait {
            // This period has begun already, and counts from the lock's grant.
            Wait::LocalLock { .. } => false,
            // Behind the same transactions as before, the period goes on.
            Wait::UserLocks { .. } => self.get(place).wait != wait,
            _ => true,
        };
        if begins_grace {
            self.begin_grace(place, Instant::now());
        }
        self.set_due(place, due_at);

        let waiter = self.get_mut(place);
        assert!(waiter.envelope.is_none(), "two commands have one place");
        waiter.envelope = Some(envelope);
        waiter.wait = wait;

        let has_left_mailbox = waiter.permit.is_some();
        if has_left_mailbox {
            waiter.ticket.mark_blocked();
        }
    }

    /// Starts a waiter's grace period, during which its reservation keeps younger commands from
    /// taking the locks that it needs. The period counts from `start`, and lasts half as long as
    /// the waiter had waited by then, but at least `GRACE_MIN`. So the periods grow until they
    /// outlast the transactions that keep overtaking the waiter, but do not grow while a single
    /// transaction stays open.
    pub(super) fn begin_grace(&mut self, place: Place, start: Instant) {
        let age = Duration::from_millis(self.now_ms.saturating_sub(place.began_at_ms));
        let age_at_start = age.saturating_sub(start.elapsed());
        let period = GRACE_MIN.max(age_at_start / 2);
        self.get_mut(place).grace_until = start + period;
    }

    /// Notes that a command has left the executor. If it stays away beyond its grace period, it
    /// counts as blocked.
    pub(super) fn send_elsewhere(&mut self, place: Place) {
        if self.get(place).wait != Wait::Elsewhere {
            self.get_mut(place).wait = Wait::Elsewhere;
            self.begin_grace(place, Instant::now());
        }
        self.set_due(place, Some(self.get(place).grace_until));

        // Wait-die already gives a transaction across shards its turn at users' locks, so it only
        // keeps its local locks reserved.
        let local_locks = std::mem::take(&mut self.get_mut(place).reservation.local_locks);
        self.cancel_reservation(place);
        self.get_mut(place).reservation.local_locks = local_locks;
    }

    /// Replaces the time at which a waiter is woken at the latest. `None` sets no limit.
    fn set_due(&mut self, place: Place, due_at: Option<Instant>) {
        let earlier = std::mem::replace(&mut self.get_mut(place).due_at, due_at);
        if let Some(earlier) = earlier {
            self.due.remove(&(earlier, place));
        }
        if let Some(due_at) = due_at {
            self.due.insert((due_at, place));
        }
    }

    /// Returns the youngest waiter that is older than `age`, and whose reservation `conflicts` and
    /// is in force. Without an age, all waiters are older.
    pub(super) fn find_reserver(
        &self,
        age: Option<Age>,
        conflicts: impl Fn(&Reservation) -> bool,
    ) -> Option<Place> {
        let now = Instant::now();
        let older = match age {
            Some(age) => self.all.range(..Place::first_of(age)),
            None => self.all.range(..),
        };

        for (place, waiter) in older.rev() {
            if !conflicts(&waiter.reservation) || waiter.is_abandoned() {
                continue;
            }
            // A woken waiter is about to run, so its reservation counts beyond its grace period.
            let is_in_force = now < waiter.grace_until || self.woken.contains(place);
            if is_in_force {
                return Some(*place);
            }
        }
        None
    }

    /// Drops a waiter's reservation, and wakes those who have waited for it.
    pub(super) fn cancel_reservation(&mut self, place: Place) {
        let reservation = std::mem::take(&mut self.get_mut(place).reservation);
        for follower in reservation.followers {
            // A follower may have left since, or be waiting for something else.
            if let Some(waiter) = self.all.get(&follower)
                && waiter.wait == Wait::Reservation
            {
                self.wake(follower);
            }
        }
    }

    /// Lets a waiter run again. Does nothing if it has left, or its command is not parked here.
    pub(super) fn wake(&mut self, place: Place) {
        if let Some(waiter) = self.all.get(&place)
            && waiter.envelope.is_some()
        {
            self.set_due(place, None);
            self.woken.insert(place);
        }
    }

    pub(super) fn wake_all(&mut self, is_chosen: impl Fn(&Waiter) -> bool) {
        let chosen = self.all.iter().filter(|(_, waiter)| is_chosen(waiter));
        let places: Vec<Place> = chosen.map(|(place, _)| *place).collect();
        for place in places {
            self.wake(place);
        }
    }

    pub(super) fn wake_user(&mut self, user: &[u8]) {
        // A guest waits for the slow commands of the data's user, and for her own time slices.
        let is_paid_by_user = |waiter: &Waiter| {
            let envelope = waiter.envelope.as_ref();
            envelope.is_some_and(|envelope| envelope.payer() == user)
        };
        self.wake_all(|waiter| {
            waiter.wait == Wait::User && (waiter.user == user || is_paid_by_user(waiter))
        });
    }

    /// Whether a waiter has met this transaction's locks.
    pub(super) fn any_waits_for(&self, transaction_id: u64) -> bool {
        self.all.values().any(|waiter| match &waiter.wait {
            Wait::UserLocks { holders } => holders.contains(&transaction_id),
            _ => false,
        })
    }

    /// Notes that a transaction has released its locks, and wakes the waiters that have no other
    /// holder in their way.
    pub(super) fn release_user_locks(&mut self, transaction_id: u64) {
        for waiter in self.all.values_mut() {
            if let Wait::UserLocks { holders } = &mut waiter.wait {
                holders.remove(&transaction_id);
            }
        }
        self.wake_all(
            |waiter| matches!(&waiter.wait, Wait::UserLocks { holders } if holders.is_empty()),
        );
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        self.due.first().map(|(due_at, _)| *due_at)
    }

    /// Wakes the waiters whose time has come.
    pub(super) fn wake_due(&mut self) {
        while let Some(&(due_at, place)) = self.due.first()
            && due_at <= Instant::now()
        {
            self.set_due(place, None);

            let waiter = self.get(place);
            if waiter.wait == Wait::Elsewhere {
                // There is no command to wake. It has stayed away beyond its grace period.
                waiter.ticket.mark_blocked();
            } else {
                self.wake(place);
            }
        }
    }

    pub(super) fn woken_count(&self) -> usize {
        self.woken.len()
    }

    pub(super) fn woken(&self) -> impl Iterator<Item = &Envelope> {
        self.woken
            .iter()
            .filter_map(|place| self.get(*place).envelope.as_deref())
    }

    /// Takes the command of the oldest waiter that may run. The waiter keeps its place.
    pub(super) fn take_woken(&mut self) -> Option<Box<Envelope>> {
        let place = self.woken.pop_first()?;
        let envelope = self.get_mut(place).envelope.take();
        Some(envelope.expect("only a waiter that has its command is woken"))
    }

    /// Removes a waiter, and wakes those who have waited for it. Returns `None` if it has been
    /// rejected before.
    pub(super) fn remove(&mut self, place: Place) -> Option<Box<Waiter>> {
        if !self.contains(place) {
            return None;
        }
        self.cancel_reservation(place);
        self.set_due(place, None);
        self.woken.remove(&place);

        let waiter = self.all.remove(&place)?;
        if let Some(successor) = waiter.successor {
            self.wake(successor);
        } else if let Some(pipeline) = waiter.pipeline {
            self.pipeline_tails.remove(&pipeline);
        }
        Some(waiter)
    }

    /// Removes all waiters, and returns the commands of those that are here.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Box<Envelope>> + use<> {
        self.woken.clear();
        self.due.clear();
        self.pipeline_tails.clear();
        std::mem::take(&mut self.all)
            .into_values()
            .filter_map(|waiter| waiter.envelope)
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
            && self.woken.is_empty()
            && self.due.is_empty()
            && self.pipeline_tails.is_empty()
    }
}
