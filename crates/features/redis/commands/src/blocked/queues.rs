//! The places of blocked clients on a shard's leader.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;

use cirrus_kv::Transaction;
use cirrus_limiter::{FairCache, Limiter, Permit, Tenant};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::redis_waiter::Step;
use cirrus_proto::internal::v1::{RedisJob, RedisWaiter};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{RedisResult, RedisWait};
use hashbrown::{DefaultHashBuilder, HashMap};

use super::tracker::{Claim, Loss, Notes, Tracker};
use super::{RENEWAL_PERIOD, rank_of_job};

/// How long others wait for a waiter's attempt.
pub(super) const GRACE_MS: u64 = 500;
/// A waiter is forgotten if its node says nothing about it for this long.
const LEASE_MS: u64 = 4 * RENEWAL_PERIOD.as_millis() as u64;
/// After an XREAD has missed its turn, those of its origin get no places for this long. The right
/// to read would otherwise be enough to stall each of a writer's commands.
const BAN_MS: u64 = 10_000;
const BANS_MAX: usize = 1024;

/// Maximum number of places in all queues. A waiter has one for each of its keys.
const PLACES_MAX: usize = 65_536;
const PLACES_PER_WAITER_MAX: usize = 1024;
/// Tickets follow the shard's clock, so that a new leader's come after those of the old one.
const TICKETS_PER_MS: u64 = 10_000;
/// Looking at a claim counts as reading this many bytes.
const CLAIM_WORK: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WaiterId {
    origin: u64,
    number: u64,
}

impl WaiterId {
    fn of(waiter: &RedisWaiter) -> WaiterId {
        WaiterId {
            origin: waiter.origin,
            number: waiter.number,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    ticket: u64,
    id: WaiterId,
}

struct Waiter {
    ticket: u64,
    key_hashes: Vec<u64>,
    only_reads: bool,
    /// When its node has last said something about it.
    heard_at_ms: u64,
    /// When a unit was first postponed for it, since its last attempt.
    called_at_ms: Option<u64>,
    _room: Permit,
}

/// The clients that wait for a shard's keys, on whatever node.
#[derive(Default)]
pub(crate) struct WaitQueues {
    waiters: BTreeMap<WaiterId, Waiter>,
    /// By the hashes of the stored keys. No queue is empty, and each place has its waiter.
    queues: HashMap<u64, BTreeMap<Place, Claim>>,
    /// Those who leave if the current command takes effect. Its run may yet be discarded.
    leaving: BTreeSet<WaiterId>,
    /// When the bans of origins end.
    bans: FairCache<u64, BANS_MAX>,
    /// Shares the places among users. It is created for the first waiter.
    room: Option<Limiter>,
    hasher: DefaultHashBuilder,
    last_ticket: u64,
    next_sweep_ms: u64,
    /// The work of searching the queues that no request has been charged for yet.
    work: usize,
}

impl WaitQueues {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub(super) fn hash(&self, name: &[u8]) -> u64 {
        self.hasher.hash_one(name)
    }

    pub(super) fn is_awaited(&self, stored_key: &[u8]) -> bool {
        self.queues.contains_key(&self.hash(stored_key))
    }

    /// Returns a tracker for one of a job's units, if it needs one.
    pub(crate) fn tracker_for(&self, job: &RedisJob) -> Option<Tracker<'_>> {
        let is_needed = !self.is_empty() || job.waiter.is_some();
        is_needed.then(|| Tracker::new(self))
    }

    pub(crate) fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }

    /// Keeps those whom a discarded run has served, and forgets those whose leases have ended.
    pub(crate) fn begin_command(&mut self, now_ms: u64) {
        self.leaving.clear();
        if now_ms < self.next_sweep_ms {
            return;
        }

        self.next_sweep_ms = now_ms + LEASE_MS;
        let expired = silent_since(self.waiters.iter(), now_ms.saturating_sub(LEASE_MS));
        for id in expired {
            self.remove(id);
        }
    }

    pub(crate) fn end_command(&mut self) {
        while let Some(id) = self.leaving.pop_first() {
            self.remove(id);
        }
    }

    /// Decides whether a unit that has run must be undone and postponed.
    pub(crate) fn must_postpone(&mut self, job: &RedisJob, notes: &Notes, now_ms: u64) -> bool {
        if job.is_overdue {
            return false;
        }

        // All keys are asked, so that the graces of their waiters run at the same time.
        let mut must_postpone = false;
        for (key, loss) in &notes.losses {
            if !loss.is_empty() {
                must_postpone |= self.call_claimant(self.hash(key), loss, job, now_ms);
            }
        }
        must_postpone
    }

    /// Whether a waiter goes before a job that may take anything from a key. Its grace then begins.
    pub(crate) fn must_yield_key(
        &mut self,
        job: &RedisJob,
        stored_key: &[u8],
        transaction: &Transaction<'_>,
    ) -> Result<bool, Failure> {
        if job.is_overdue || !self.is_awaited(stored_key) {
            return Ok(false);
        }
        let loss = Loss::total(transaction.get_any(stored_key)?);
        Ok(self.call_claimant(self.hash(stored_key), &loss, job, transaction.now_ms()))
    }

    /// Begins the grace of the first waiter who has a claim to what a job has taken, after dropping
    /// those whose grace is over. Returns whether there is such a waiter.
    fn call_claimant(&mut self, key_hash: u64, loss: &Loss, job: &RedisJob, now_ms: u64) -> bool {
        let mut missed_call_ms = None;
        while let Some(id) = self.first_claimant(key_hash, loss, job) {
            // A dead node has an origin for each caller. They all share one grace.
            let begins_ms = match missed_call_ms {
                Some(since_ms) if !self.has_heard_of(id.origin, since_ms) => since_ms,
                _ => now_ms,
            };
            let waiter = self.waiters.get_mut(&id).expect("a place has a waiter");
            let called_at_ms = *waiter.called_at_ms.get_or_insert(begins_ms);
            if now_ms < called_at_ms + GRACE_MS {
                return true;
            }

            if waiter.only_reads {
                let ends_ms = now_ms + BAN_MS;
                self.bans
                    .insert(Tenant::NONE, id.origin, ends_ms, 1, now_ms);
            }
            self.remove(id);
            for neighbour in silent_since(self.of_origin(id.origin), called_at_ms) {
                self.remove(neighbour);
            }
            missed_call_ms = Some(called_at_ms);
        }
        false
    }

    fn first_claimant(&mut self, key_hash: u64, loss: &Loss, job: &RedisJob) -> Option<WaiterId> {
        let own_id = job.waiter.as_ref().map(WaiterId::of);
        let own_rank = rank_of_job(job);

        for (place, claim) in self.queues.get(&key_hash)? {
            // A first attempt that is repeated may have a place without knowing its ticket.
            if place.ticket >= own_rank || Some(place.id) == own_id {
                break;
            }
            self.work += CLAIM_WORK;
            if loss.violates(claim) && !self.leaving.contains(&place.id) {
                return Some(place.id);
            }
        }
        None
    }

    fn of_origin(&self, origin: u64) -> impl Iterator<Item = (&WaiterId, &Waiter)> {
        let id = |number| WaiterId { origin, number };
        self.waiters.range(id(0)..=id(u64::MAX))
    }

    fn has_heard_of(&self, origin: u64, since_ms: u64) -> bool {
        self.of_origin(origin)
            .any(|(_, waiter)| waiter.heard_at_ms > since_ms)
    }

    /// Gives, renews or frees the place of a waiter whose unit has run, and completes its result.
    pub(crate) fn update(
        &mut self,
        waiter: &RedisWaiter,
        notes: &Notes,
        result: &mut RedisResult,
        transaction: &Transaction<'_>,
    ) {
        let id = WaiterId::of(waiter);
        if let Some(wait) = &mut result.wait {
            wait.ticket = match waiter.ticket {
                0 => self.next_ticket(transaction.now_ms()),
                known => known,
            };
            self.remove(id);
            self.add(id, wait, notes, transaction);
            return;
        }

        let Some(known) = self.waiters.get_mut(&id) else {
            return;
        };
        known.heard_at_ms = transaction.now_ms();
        match waiter.step() {
            Step::Renew => result.wait = Some(RedisWait::default()),
            Step::Attempt if result.is_postponed => known.called_at_ms = None,
            Step::Attempt | Step::Withdraw | Step::Unspecified => {
                self.leaving.insert(id);
            }
        }
    }

    fn next_ticket(&mut self, now_ms: u64) -> u64 {
        self.last_ticket = self.last_ticket.max(now_ms.saturating_mul(TICKETS_PER_MS)) + 1;
        self.last_ticket
    }

    /// Adds a waiter, unless it is banned or there is no room. Its node still serves it then, but
    /// nobody waits for that.
    fn add(
        &mut self,
        id: WaiterId,
        wait: &RedisWait,
        notes: &Notes,
        transaction: &Transaction<'_>,
    ) {
        let now_ms = transaction.now_ms();
        let only_reads = notes
            .positions
            .iter()
            .any(|position| position.group.is_none());
        let is_banned = self
            .bans
            .get(id.origin)
            .is_some_and(|ends_ms| now_ms < *ends_ms);
        if only_reads && is_banned {
            return;
        }
        let Some(room) = self.room_for(wait) else {
            return;
        };

        let ticket = wait.ticket;
        let key_hashes: Vec<u64> = wait.keys.iter().map(|key| self.hash(key)).collect();
        for (index, key_hash) in key_hashes.iter().enumerate() {
            let claim = Claim {
                value_type: wait.value_type(),
                revision: transaction.head().revision,
                position: notes.positions.get(index).copied(),
            };
            let queue = self.queues.entry(*key_hash).or_default();
            queue.insert(Place { ticket, id }, claim);
        }

        let waiter = Waiter {
            ticket,
            key_hashes,
            only_reads,
            heard_at_ms: now_ms,
            called_at_ms: None,
            _room: room,
        };
        self.waiters.insert(id, waiter);
    }

    fn room_for(&mut self, wait: &RedisWait) -> Option<Permit> {
        if wait.keys.len() > PLACES_PER_WAITER_MAX {
            return None;
        }

        let tenant = Tenant::of_user(routing_key(wait.keys.first()?));
        let room = self
            .room
            .get_or_insert_with(|| Limiter::new("places of blocked clients", PLACES_MAX));
        room.try_acquire_many(tenant, wait.keys.len()).ok()
    }

    fn remove(&mut self, id: WaiterId) {
        let Some(waiter) = self.waiters.remove(&id) else {
            return;
        };

        let ticket = waiter.ticket;
        for key_hash in &waiter.key_hashes {
            // A command may name a key twice.
            let Some(queue) = self.queues.get_mut(key_hash) else {
                continue;
            };
            queue.remove(&Place { ticket, id });
            if queue.is_empty() {
                self.queues.remove(key_hash);
            }
        }
    }
}

fn silent_since<'w>(
    waiters: impl Iterator<Item = (&'w WaiterId, &'w Waiter)>,
    since_ms: u64,
) -> Vec<WaiterId> {
    let silent = waiters.filter(|(_, waiter)| waiter.heard_at_ms <= since_ms);
    silent.map(|(id, _)| *id).collect()
}
