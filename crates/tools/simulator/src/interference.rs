//! The faults that are aimed at transactions across shards: they strike when a transaction's
//! message passes, or deliver it once more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::faults::{Ambush, Blow, Fault, FaultKind};
use crate::randomness::Dice;
use crate::wiretap::Overheard;

/// The messages of one in this many transactions are copied. Each late copy of Lock holds its users
/// up for a second.
const COPIES_ONE_IN: u64 = 8;

/// What the world must do.
pub(crate) enum Action {
    /// An ambush has found its victim.
    Strike(Fault),
    Deliver(Box<Overheard>),
}

/// The aimed faults that are in force.
#[derive(Default)]
pub(crate) struct Interference {
    /// Each with the time for which its blow lasts.
    ambushes: Vec<(Ambush, Duration)>,
    copies_until: Duration,
    /// By the time when they are due, and the order in which they were planned.
    actions: BTreeMap<(Duration, u64), Action>,
    planned: u64,
}

impl Interference {
    pub(crate) fn lay(&mut self, ambush: Ambush, lasts: Duration) {
        self.ambushes.push((ambush, lasts));
    }

    pub(crate) fn copy_until(&mut self, until: Duration) {
        self.copies_until = self.copies_until.max(until);
    }

    /// Takes the messages that were sent since the last call, and returns what is due.
    pub(crate) fn step(&mut self, now: Duration, overheard: Vec<Overheard>) -> Vec<Action> {
        for overheard in overheard {
            self.spring_ambush(now, &overheard);
            self.plan_copy(now, overheard);
        }

        let mut due_actions = Vec::new();
        while let Some(first) = self.actions.first_entry() {
            let (due_at, _) = *first.key();
            if due_at > now {
                break;
            }
            due_actions.push(first.remove());
        }
        due_actions
    }

    /// Triggers the oldest ambush that waits for this kind of message, if there is one: schedules
    /// its fault for the message's sender or receiver.
    fn spring_ambush(&mut self, now: Duration, overheard: &Overheard) {
        let waiting = self
            .ambushes
            .iter()
            .position(|(ambush, _)| ambush.message == overheard.message);
        let Some(index) = waiting else {
            return;
        };
        let (ambush, lasts) = self.ambushes.remove(index);

        let victim = if ambush.hits_sender {
            overheard.sender
        } else {
            overheard.receiver
        };
        let kind = fault_of_blow(ambush.blow, victim);
        let at = now + Duration::from_millis(ambush.delay_ms);
        self.plan(at, Action::Strike(Fault { at, kind, lasts }));
    }

    /// Plans a late copy of the message, if its transaction is one of those that are copied.
    fn plan_copy(&mut self, now: Duration, overheard: Overheard) {
        // All messages of a transaction are about equally late, so that a copy of Unlock often
        // follows that of Lock.
        let mut dice = Dice::new(overheard.transaction_id, "copies");
        if now >= self.copies_until || !dice.once_in(COPIES_ONE_IN) {
            return;
        }

        let delay_ms_max = dice.one_of(&[20, 300, 2_000]);
        let delay_ms = dice.within(0..=delay_ms_max);
        let jitter_ms: u64 = rand::random_range(0..=40);
        let at = now + Duration::from_millis(delay_ms + jitter_ms);
        self.plan(at, Action::Deliver(Box::new(overheard)));
    }

    fn plan(&mut self, at: Duration, action: Action) {
        self.planned += 1;
        self.actions.insert((at, self.planned), action);
    }
}

fn fault_of_blow(blow: Blow, node: usize) -> FaultKind {
    match blow {
        Blow::Kill => FaultKind::Kill { node },
        Blow::PowerCut => FaultKind::PowerCut {
            nodes: BTreeSet::from([node]),
        },
        Blow::Pause => FaultKind::Pause { node },
        Blow::Isolate | Blow::Mute => FaultKind::Partition {
            hosts: BTreeSet::from([node]),
            one_way: blow == Blow::Mute,
        },
    }
}
