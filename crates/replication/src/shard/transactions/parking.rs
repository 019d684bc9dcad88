//! The commands that wait for locks. The shard goes on with all others, except for the later commands of their pipelines.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use cirrus_engine::transactions::Footprint;
use cirrus_proto::internal::v1::{Age, Caller};
use tokio::time::Instant;

use crate::shard::evaluator::Wait;
use crate::shard::mailbox::Envelope;

/// What a command has waited for. Younger transactions cannot lock it while the command is parked, so that the command does not starve.
pub(crate) struct Reservation {
    pub(super) age: Age,
    pub(super) footprint: Footprint,
    pub(super) since: Instant,
}

/// Returns a key by which older transactions come first.
pub(super) fn order(age: Age) -> (u64, u64) {
    (age.began_at_ms, age.tie_breaker)
}

#[derive(Default)]
pub(crate) struct Parking {
    parked: Vec<Parked>,
    barriers: Vec<Barrier>,
    last_barrier: u64,
    /// The waits that the executor has not started yet, with their ids and deadlines.
    pub(crate) new_waits: VecDeque<(u64, Instant, Wait)>,
    /// No parked command is due earlier.
    due_at: Option<Instant>,
}

struct Parked {
    envelope: Envelope,
    /// The transactions whose releases it waits for, or the id of its [`Wait`]. Empty if it waits for a reservation.
    holders: Vec<u64>,
    due_at: Instant,
    barrier: Option<u64>,
}

/// Keeps a caller's ordered commands behind one that is parked or handed over.
struct Barrier {
    id: u64,
    caller: Option<Caller>,
    behind: Vec<Envelope>,
}

impl Parking {
    /// Returns the command, unless it must stay behind another one.
    #[inline]
    pub(crate) fn pass(&mut self, envelope: Envelope) -> Option<Envelope> {
        match self.barriers.iter_mut().find(|barrier| envelope.is_ordered && barrier.caller == envelope.command.caller)
        {
            Some(barrier) => {
                barrier.behind.push(envelope);
                None
            }
            None => Some(envelope),
        }
    }

    /// If the command is ordered, keeps its caller's later ones back until [`Self::unblock`] is called with the result.
    pub(super) fn block(&mut self, envelope: &Envelope) -> Option<u64> {
        envelope.is_ordered.then(|| {
            self.last_barrier += 1;
            let (id, caller) = (self.last_barrier, envelope.command.caller.clone());
            self.barriers.push(Barrier { id, caller, behind: Vec::new() });
            id
        })
    }

    /// Returns the commands behind a barrier, in order.
    pub(crate) fn unblock(&mut self, id: u64) -> Vec<Envelope> {
        self.barriers.extract_if(.., |barrier| barrier.id == id).flat_map(|barrier| barrier.behind).collect()
    }

    /// Parks a command until all `holders` have released their locks, but not beyond `due_at`.
    pub(super) fn park(&mut self, envelope: Envelope, holders: Vec<u64>, due_at: Instant) {
        let barrier = self.block(&envelope);
        self.due_at = Some(self.due_at.map_or(due_at, |other| other.min(due_at)));
        self.parked.push(Parked { envelope, holders, due_at, barrier });
    }

    /// Whether an older command waits for something in this footprint.
    pub(super) fn is_reserved(&self, age: Age, footprint: &Footprint) -> bool {
        self.parked.iter().any(|Parked { envelope, .. }| {
            envelope.reservation.as_ref().is_some_and(|other| {
                order(other.age) < order(age)
                    && other.footprint.overlaps(footprint)
                    && !envelope.claimed.load(Ordering::Acquire)
                    && !envelope.reply_to.is_closed()
            })
        })
    }

    /// Returns when [`Self::take_due`] may have something.
    #[inline]
    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    /// Returns the commands that have been parked for as long as they should.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<Envelope> {
        self.take(|parked| parked.due_at <= now)
    }

    /// Returns the commands that wait for nobody once this transaction has released its locks.
    pub(crate) fn take_released(&mut self, transaction_id: u64) -> Vec<Envelope> {
        self.take(|parked| {
            parked.holders.retain(|holder| *holder != transaction_id);
            parked.holders.is_empty()
        })
    }

    /// Returns the command whose wait has ended, followed by those behind it.
    pub(crate) fn take_waited(&mut self, id: u64) -> Vec<Envelope> {
        self.take(|parked| parked.holders == [id])
    }

    /// Returns the chosen commands, the oldest first, each followed by those behind it.
    fn take(&mut self, is_chosen: impl FnMut(&mut Parked) -> bool) -> Vec<Envelope> {
        let mut chosen: Vec<Parked> = self.parked.extract_if(.., is_chosen).collect();
        self.due_at = self.parked.iter().map(|parked| parked.due_at).min();
        chosen.sort_by_key(|parked| parked.envelope.reservation.as_ref().map(|reservation| order(reservation.age)));
        let mut envelopes = Vec::with_capacity(chosen.len());
        for Parked { envelope, barrier, .. } in chosen {
            envelopes.push(envelope);
            envelopes.extend(barrier.into_iter().flat_map(|id| self.unblock(id)));
        }
        envelopes
    }

    /// Takes all commands.
    pub(crate) fn take_all(&mut self) -> Vec<Envelope> {
        let mut envelopes = self.take(|_| true);
        envelopes.extend(self.barriers.drain(..).flat_map(|barrier| barrier.behind));
        envelopes
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use cirrus_proto::internal::v1::Command;
    use cirrus_proto::internal::v1::command::Kind;
    use cirrus_proto::v1::PutRequest;

    use super::*;
    use crate::shard::Submitted;

    fn age(began_at_ms: u64) -> Age {
        Age { began_at_ms, tie_breaker: 0 }
    }

    /// Returns a put that has waited for its key. A key that ends with `!` comes from the pipeline.
    fn put(key: &'static str, began_at_ms: u64) -> (Envelope, Submitted) {
        let command = Arc::new(Command::own(Kind::Put(PutRequest { key: key.into(), ..Default::default() })));
        let (mut envelope, client) = Envelope::new(1, command, Instant::now(), key.ends_with('!'));
        let (age, footprint) = (age(began_at_ms), Footprint::of_key(key.as_bytes()));
        envelope.reservation = Some(Box::new(Reservation { age, footprint, since: Instant::now() }));
        (envelope, client)
    }

    fn keys(envelopes: Vec<Envelope>) -> Vec<String> {
        let key =
            |envelope: Envelope| cirrus_engine::describe(&envelope.command).scope().user().escape_ascii().to_string();
        envelopes.into_iter().map(key).collect()
    }

    #[test]
    fn a_release_wakes_the_oldest_first_and_pipelines_keep_their_order() {
        let (mut parking, later) = (Parking::default(), Instant::now() + Duration::from_secs(60));
        parking.park(put("young!", 2).0, vec![7], later);
        parking.park(put("old", 1).0, vec![7], later);
        parking.park(put("both", 0).0, vec![7, 8], later);
        assert!(parking.pass(put("next!", 3).0).is_none() && parking.pass(put("other", 3).0).is_some());
        assert_eq!(keys(parking.take_released(7)), ["old", "young!", "next!"]);
        assert!(parking.pass(put("last!", 4).0).is_some());
        assert_eq!((keys(parking.take_due(later)), parking.due_at()), (vec!["both".to_owned()], None));
    }

    #[test]
    fn a_parked_command_keeps_younger_transactions_from_its_users_until_it_gives_up() {
        let (mut parking, (envelope, client)) = (Parking::default(), put("ada", 5));
        parking.park(envelope, vec![7], Instant::now());
        let [ada, bob] = [b"ada", b"bob"].map(|user| Footprint::of_key(user));
        assert!(parking.is_reserved(age(6), &ada) && parking.is_reserved(age(6), &Footprint::everything()));
        assert!(!parking.is_reserved(age(4), &ada) && !parking.is_reserved(age(6), &bob));
        drop(client);
        assert!(!parking.is_reserved(age(6), &ada));
    }
}
