//! Who waits for a lock, who gets it next, and who must begin again.
//!
//! There are two kinds of lock. Transactions across shards lock users, through the log. SQL
//! transactions hold local locks. Most commands take neither, and only need all that they use to be
//! free at one moment. Reservations make that moment come:
//!
//! | | database `one` | database `two` | a call that writes both |
//! | --- | --- | --- | --- |
//! | 1 | A holds it | B holds it | meets `one`, and reserves it |
//! | 2 | A ends; C waits for the call | B holds it | meets `two`, and reserves it, too |
//! | 3 | free | B ends; D waits for the call | runs |
//! | 4 | C holds it | D holds it | |
//!
//! If B lasted for a minute, C would wait for a transaction that it has nothing to do with. So a
//! reservation is only in force during its waiter's grace period (`Waiters::begin_grace`). The same
//! period bounds how long a transaction that holds users' locks waits for a local lock, which also
//! ends any deadlock between the two kinds.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::WaitLimit;
use cirrus_kv::transactions::{Blocked, Footprint};
use cirrus_proto::internal::v1::Age;
use cirrus_proto::internal::v1::command::Kind;
use tokio::time::Instant;

use super::local_locks::Holder;
use super::waiters::{LockTimeout, Reservation, Wait};
use super::{Place, Scheduler};
use crate::shard::mailbox::Envelope;
use crate::shard::transactions::RunOutcome;

/// A command that waits for users' locks is evaluated again after this time, since they may have
/// been in a proposal that failed.
const USER_LOCKS_RECHECK: Duration = Duration::from_secs(1);
/// The same for one that waits for a reservation, which lapses without an event.
const RESERVATION_RECHECK: Duration = Duration::from_millis(50);

/// If the command's transaction holds users' locks, returns until when it may wait for further
/// ones. Returns `None` if it holds none, so that its wait cannot block anybody.
pub(super) fn lock_holders_deadline(envelope: &Envelope) -> Option<Instant> {
    if let Some(run) = &envelope.run {
        return run.parks_until;
    }
    match &envelope.command.kind {
        // `may_wait` is set if the transaction holds no other lock, and asks for no other one.
        Some(Kind::Lock(lock)) if !lock.may_wait => Some(envelope.deadline),
        _ => None,
    }
}

/// Whether the command's transaction holds users' locks, or is taking them in other shards.
pub(super) fn holds_user_locks(envelope: &Envelope) -> bool {
    lock_holders_deadline(envelope).is_some()
}

/// Whether none of the transactions in a command's way is older than the command.
fn is_oldest(place: Place, holders: &BTreeMap<u64, Age>) -> bool {
    // A holder of the same age is this transaction's earlier attempt, whose unlock is on its way.
    let own_age = Place::first_of(place.age());
    holders
        .values()
        .all(|holder| own_age <= Place::first_of(*holder))
}

impl Scheduler {
    /// Returns the command, unless it is known without evaluating it that a lock or a reservation
    /// is in its way. In that case, the command waits, or goes back to its coordinator.
    #[inline]
    pub(super) fn check_locks(&mut self, envelope: Box<Envelope>) -> Option<Box<Envelope>> {
        if let Some(key) = self.find_held_local_lock(&envelope) {
            self.wait_for_local_lock(envelope, key, WaitLimit::Deadline);
            return None;
        }
        if let Some(reserver) = self.find_older_reserver(&envelope) {
            self.wait_for_reservation(envelope, reserver);
            return None;
        }
        Some(envelope)
    }

    /// Returns the key of a local lock that is held, and that the command takes or has met before.
    fn find_held_local_lock(&self, envelope: &Envelope) -> Option<Bytes> {
        let is_held = |key: &Bytes| self.local_locks.holder(key).is_some();
        if let Some(request) = &envelope.acquires {
            return is_held(&request.key).then(|| request.key.clone());
        }

        // A command without a place has never waited, so it has met no lock.
        let place = envelope.place?;
        let reserved_keys = &self.waiters.get(place).reservation.local_locks;
        reserved_keys.iter().find(|key| is_held(key)).cloned()
    }

    /// Returns an older waiter that has reserved a lock which the command would take.
    ///
    /// Only a command that takes a lock respects reservations. Any other is over before it could be
    /// in somebody's way.
    fn find_older_reserver(&self, envelope: &Envelope) -> Option<Place> {
        if let Some(request) = &envelope.acquires {
            let age = envelope.place.map(Place::age);
            return self
                .waiters
                .find_reserver(age, |reserved| reserved.local_locks.contains(&request.key));
        }

        let Some(Kind::Lock(lock)) = &envelope.command.kind else {
            return None;
        };
        if self.grants.admits(lock) {
            return None;
        }

        let footprint = Footprint::of_lock(lock);
        self.waiters.find_reserver(lock.age, |reserved| {
            reserved.user_locks.overlaps(&footprint)
        })
    }

    /// Parks a command behind the older waiter at `reserver`. The command reserves the locks that
    /// it wants, too, so that younger ones stay behind it.
    fn wait_for_reservation(&mut self, mut envelope: Box<Envelope>, reserver: Place) {
        let place = self.waiters.enlist(&mut envelope);
        if let Some(request) = &envelope.acquires {
            self.open_reservation(place)
                .local_locks
                .insert(request.key.clone());
        }
        if let Some(Kind::Lock(lock)) = &envelope.command.kind {
            self.reserve_users(place, Footprint::of_lock(lock));
        }

        // Wait-die: a transaction that holds locks must not wait for an older one, such as the
        // reserver. It begins again instead.
        if holds_user_locks(&envelope) {
            return self.return_to_coordinator(envelope, RunOutcome::Conflict);
        }

        let reservation = &mut self.waiters.get_mut(reserver).reservation;
        reservation.followers.insert(place);
        let due_at = Instant::now() + RESERVATION_RECHECK;
        self.block(envelope, Wait::Reservation, due_at);
    }

    /// Reserves the users whose locks are in a command's way, and parks the command until their
    /// holders have released them. A transaction that may not wait is told to begin again.
    pub(super) fn wait_for_user_locks(&mut self, mut envelope: Box<Envelope>, blocked: Blocked) {
        // The holders' Unlocks may be here already.
        self.board_riders();

        let now = Instant::now();
        let place = self.waiters.enlist(&mut envelope);
        self.reserve_users(place, blocked.footprint);

        let mut due_at = now + USER_LOCKS_RECHECK;
        if let Some(until) = lock_holders_deadline(&envelope) {
            // Wait-die: whoever holds locks waits only for younger transactions, so no transactions
            // wait for each other in a circle.
            let may_wait = is_oldest(place, &blocked.holders) && now < until;
            if !may_wait {
                return self.return_to_coordinator(envelope, RunOutcome::Conflict);
            }
            due_at = due_at.min(until);
        }

        let holders = blocked.holders.into_keys().collect();
        self.block(envelope, Wait::UserLocks { holders }, due_at);
    }

    /// Reserves a local lock that is held, and parks the command for as long as it may wait for it.
    pub(super) fn wait_for_local_lock(
        &mut self,
        mut envelope: Box<Envelope>,
        key: Bytes,
        limit: WaitLimit,
    ) {
        let now = Instant::now();
        let holder = self
            .local_locks
            .holder(&key)
            .expect("no lock is released between a command's evaluation and its deferral")
            .clone();

        // The grace period counts from the lock's grant, so a holder that stays for long does not
        // keep the reservation in force.
        let place = self.waiters.enlist(&mut envelope);
        self.open_reservation(place).local_locks.insert(key);
        self.waiters.begin_grace(place, holder.granted_at);

        // This is noted even if the command will not be parked. A run that goes back to its
        // coordinator then gets a new grace period: see `Waiters::send_elsewhere`.
        let waiter = self.waiters.get_mut(place);
        waiter.wait = Wait::LocalLock {
            holder: holder.request.id,
        };

        match limit {
            WaitLimit::Deadline => {}
            WaitLimit::Timeout { after, failure } => {
                let at = now + after;
                waiter.lock_timeout = Some(LockTimeout { at, failure });
            }
            WaitLimit::WouldDeadlock => {
                return self.return_to_coordinator(envelope, RunOutcome::Conflict);
            }
        }

        self.park_behind(envelope, place, &holder, now);
    }

    /// Parks a command behind the holder of a local lock. If it may not wait any longer, it fails
    /// with its timeout's error, or its transaction is told to begin again.
    fn park_behind(
        &mut self,
        envelope: Box<Envelope>,
        place: Place,
        holder: &Holder,
        now: Instant,
    ) {
        let waiter = self.waiters.get(place);
        let mut gives_up_at = envelope.deadline;
        if let Some(timeout) = &waiter.lock_timeout {
            if timeout.at <= now {
                let failure = timeout.failure.clone();
                return self.fail(envelope, failure);
            }
            gives_up_at = gives_up_at.min(timeout.at);
        }

        if let Some(until) = lock_holders_deadline(&envelope) {
            // The holder may in turn be waiting for this transaction's users. The end of the grace
            // period ends such a deadlock.
            gives_up_at = until.min(waiter.grace_until);

            // In its home shard, a transaction keeps its reservation between attempts, so it need
            // not keep others waiting at all.
            let is_in_home_shard = envelope.run.is_some();
            if is_in_home_shard || gives_up_at <= now {
                return self.return_to_coordinator(envelope, RunOutcome::Conflict);
            }
        }

        holder.request.note_waiter(gives_up_at);
        let wait = Wait::LocalLock {
            holder: holder.request.id,
        };
        self.block(envelope, wait, gives_up_at);
    }

    /// Adds users to a waiter's reservation. The contention meter counts only its first wait.
    fn reserve_users(&mut self, place: Place, footprint: Footprint) {
        let is_first_wait = self.waiters.get(place).reservation.since.is_none();
        if is_first_wait && let Some(user) = footprint.users.first() {
            self.contention.note_wait(user);
        }

        self.open_reservation(place).user_locks.add(footprint);
    }

    /// Returns the reservation of a waiter that has just met a lock. Notes the time if that lock is
    /// its first.
    fn open_reservation(&mut self, place: Place) -> &mut Reservation {
        let reservation = &mut self.waiters.get_mut(place).reservation;
        reservation.since.get_or_insert_with(Instant::now);
        reservation
    }

    /// Parks a command outside the mailbox, until `due_at` or its deadline at most.
    pub(super) fn block(&mut self, envelope: Box<Envelope>, wait: Wait, due_at: Instant) {
        let Some(mut envelope) = self.leave_mailbox(envelope) else {
            return;
        };

        // A command that has yielded too often is allowed to block its shard while it runs. Only
        // preparations that became outdated should count towards that limit, not those that are
        // discarded for a wait like this one, so reset the count.
        envelope.yields = 0;
        envelope.preparation = None;

        let due_at = due_at.min(envelope.deadline);
        self.waiters.park(envelope, wait, Some(due_at));
    }
}
