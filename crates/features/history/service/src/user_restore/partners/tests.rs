use cirrus_proto::v1::ChangeAddress;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::super::timelines::{HandlerRuns, Position, RestoredTo};
use super::*;

const USERS: [&str; 6] = ["ada", "bob", "dan", "eve", "fay", "gus"];

/// The moment before the entry with this index.
fn before(index: usize) -> Moment {
    position(index).moment_before()
}

fn position(index: usize) -> Position {
    let address = ChangeAddress {
        shard_id: 1,
        index: index as u64,
        number: 0,
    };
    Position {
        address,
        at_ms: index as u64 + 1,
        committed_at_ms: index as u64 + 1,
    }
}

fn index_of(moment: Moment) -> usize {
    moment.before.unwrap().index as usize
}

fn goal(moments: &[(&'static str, usize)]) -> Goal {
    let moments = moments
        .iter()
        .map(|(user, index)| (Bytes::from(*user), before(*index)));
    Goal {
        moments: moments.collect(),
        ..Goal::default()
    }
}

enum Entry {
    Transfer([Bytes; 2]),
    Restore { id: u64, user: Bytes, to: usize },
}

/// A log of transfers and restores. It keeps a copy of all data before each entry, and so knows
/// what a restore does without the help of timelines.
struct Bank {
    log: Vec<Entry>,
    /// The transfers that each user's data contains, before each entry and at the end.
    states: Vec<BTreeMap<Bytes, BTreeSet<usize>>>,
    restore_count: u64,
}

impl Bank {
    fn new() -> Bank {
        let empty = USERS.map(|user| (Bytes::from(user), BTreeSet::new()));
        Bank {
            log: Vec::new(),
            states: vec![empty.into()],
            restore_count: 0,
        }
    }

    fn transfer(&mut self, from: &'static str, to: &'static str) {
        let users = [Bytes::from(from), Bytes::from(to)];
        let mut state = self.states[self.log.len()].clone();
        for user in &users {
            state.get_mut(user).unwrap().insert(self.log.len());
        }
        self.states.push(state);
        self.log.push(Entry::Transfer(users));
    }

    /// Restores exactly these users, in this order. Returns the restore's id.
    fn publish(&mut self, moments: impl IntoIterator<Item = (Bytes, Moment)>) -> u64 {
        self.restore_count += 1;
        let id = self.restore_count;
        for (user, moment) in moments {
            let to = index_of(moment);
            let mut state = self.states[self.log.len()].clone();
            state.insert(user.clone(), self.states[to][&user].clone());
            self.states.push(state);
            self.log.push(Entry::Restore { id, user, to });
        }
        id
    }

    /// Returns the timelines of the entries from an index on.
    fn timelines(&self, first_index: usize) -> Timelines {
        let mut timelines = Timelines::default();
        for (index, entry) in self.log.iter().enumerate().skip(first_index) {
            let added = match entry {
                Entry::Transfer(users) => {
                    timelines.add_write(0, users.clone(), position(index), None)
                }
                Entry::Restore { id, user, to } => {
                    let restored_to = if *to >= first_index {
                        RestoredTo::Known(before(*to))
                    } else {
                        RestoredTo::Unknown { at_ms: 0 }
                    };
                    // An odd id stands for a restore with partners.
                    timelines.add_restore(2 * id + 1, user.clone(), position(index), restored_to)
                }
            };
            added.unwrap();
        }
        timelines
    }

    /// Returns the moments of a goal's users and of their partners.
    fn plan(&self, goal: &Goal, first_index: usize) -> Vec<(Bytes, Moment)> {
        let mut moments = goal.moments.clone();
        let timelines = self.timelines(first_index);
        for partner in find_partners(&timelines, goal, Treatment::Restored).partners {
            moments.insert(partner.user, partner.moment.unwrap());
        }
        moments.into_iter().collect()
    }

    fn restore_with_partners(&mut self, goal: &Goal) -> u64 {
        self.publish(self.plan(goal, 0))
    }

    fn goal_to_undo(&self, restore_id: u64) -> Goal {
        let mut goal = Goal::default();
        for (index, entry) in self.log.iter().enumerate() {
            if let Entry::Restore { id, user, .. } = entry
                && *id == restore_id
            {
                goal.moments.insert(user.clone(), before(index));
            }
        }
        goal
    }

    /// Returns each partner with its number of transactions, and the index before which it ends.
    fn partners(&self, goal: &Goal, treatment: Treatment) -> Vec<String> {
        let text = |partner: Partner| {
            let user = partner.user.escape_ascii();
            let index = index_of(partner.moment.unwrap());
            format!("{user} {} {index}", partner.transaction_count)
        };
        let findings = find_partners(&self.timelines(0), goal, treatment);
        findings.partners.into_iter().map(text).collect()
    }

    /// Returns the transfers that only one of their users has.
    fn split_transfers(&self) -> Vec<usize> {
        let state = &self.states[self.log.len()];
        let is_split = |index: &usize| match &self.log[*index] {
            Entry::Transfer([from, to]) => state[from].contains(index) != state[to].contains(index),
            Entry::Restore { .. } => false,
        };
        (0..self.log.len()).filter(is_split).collect()
    }

    fn transfer_at_random(&mut self, random: &mut StdRng) {
        for _ in 0..random.random_range(0..4) {
            let users: Vec<&'static str> = USERS.sample(random, 2).copied().collect();
            self.transfer(users[0], users[1]);
        }
    }

    /// Returns a goal that undoes some restore, or takes a few users to any moments.
    fn random_goal(&self, random: &mut StdRng) -> Goal {
        if self.restore_count > 0 && random.random_bool(0.3) {
            return self.goal_to_undo(random.random_range(1..=self.restore_count));
        }
        let mut moments = Vec::new();
        for _ in 0..random.random_range(1..3) {
            let user = *USERS.choose(random).unwrap();
            moments.push((user, random.random_range(0..=self.log.len())));
        }
        goal(&moments)
    }
}

fn six_transfers() -> Bank {
    let mut bank = Bank::new();
    bank.transfer("bob", "dan");
    bank.transfer("ada", "bob");
    bank.transfer("bob", "eve");
    bank.transfer("bob", "ada");
    bank.transfer("eve", "fay");
    bank.transfer("dan", "gus");
    bank
}

#[test]
fn partners_are_those_who_keep_a_part_of_an_undone_transaction() {
    let bank = six_transfers();
    let named = |moments| bank.partners(&goal(moments), Treatment::Named);
    assert_eq!(named(&[("ada", 1)]), ["bob 2 1"]);
    assert_eq!(named(&[("ada", 4)]), [""; 0]);
    assert_eq!(
        named(&[("ada", 1), ("bob", 3)]),
        ["bob 1 1"],
        "named, but with a later moment"
    );
}

#[test]
fn taking_partners_along_undoes_their_later_transactions_and_no_earlier_ones() {
    let bank = six_transfers();
    let restored = |moments| bank.partners(&goal(moments), Treatment::Restored);
    assert_eq!(restored(&[("ada", 1)]), ["bob 3 1", "eve 2 2", "fay 1 4"]);
    assert_eq!(restored(&[("ada", 3)]), ["bob 1 3"]);
}

#[test]
fn a_partner_regains_a_transaction_that_a_restore_brings_back() {
    let mut bank = Bank::new();
    bank.transfer("ada", "bob");
    bank.restore_with_partners(&goal(&[("ada", 0)]));
    bank.transfer("bob", "eve");

    let after_payment = goal(&[("ada", 1)]);
    let findings = find_partners(&bank.timelines(0), &after_payment, Treatment::Named);
    assert_eq!(findings.partners[0].lacking_count, 1);
    assert_eq!(
        bank.partners(&after_payment, Treatment::Restored),
        ["bob 2 2", "eve 1 3"]
    );
}

#[test]
fn users_who_were_only_restored_together_are_no_partners() {
    let mut bank = Bank::new();
    bank.transfer("ada", "bob");
    bank.transfer("dan", "eve");
    bank.restore_with_partners(&goal(&[("ada", 0), ("dan", 0)]));

    let restored = |moments| bank.partners(&goal(moments), Treatment::Restored);
    assert_eq!(restored(&[("ada", 2)]), ["bob 1 3"]);
    assert_eq!(restored(&[("ada", 0)]), [""; 0], "bob agrees already");
}

#[test]
fn a_delivery_is_repeated_if_its_sender_goes_back_alone_and_lost_if_its_receiver_does() {
    let handler = HandlerRuns {
        user: "ada".into(),
        record_keys: [("bob".into(), vec!["message".into()])].into(),
    };
    let mut timelines = Timelines::default();
    timelines
        .add_write(9, ["ada".into()], position(5), Some(handler))
        .unwrap();
    timelines
        .add_write(9, ["bob".into()], position(6), None)
        .unwrap();

    let of_sender = find_partners(&timelines, &goal(&[("ada", 0)]), Treatment::Named);
    assert_eq!(of_sender.partners[0].handler_count, 1);
    assert_eq!(of_sender.partners[0].lost_handler_count, 0);
    assert!(of_sender.repeated_runs[&b"ada"[..]].contains(&b"message"[..]));

    let of_receiver = find_partners(&timelines, &goal(&[("bob", 0)]), Treatment::Named);
    assert_eq!(of_receiver.partners[0].lost_handler_count, 1);
    assert!(of_receiver.repeated_runs.is_empty());
}

#[test]
fn each_message_of_a_batch_counts_for_its_own_receiver() {
    let to_bob = vec!["first".into(), "second".into(), "third".into()];
    let to_eve = vec!["fourth".into(), "fifth".into()];
    let handlers = HandlerRuns {
        user: "ada".into(),
        record_keys: [("bob".into(), to_bob), ("eve".into(), to_eve)].into(),
    };
    let mut timelines = Timelines::default();
    timelines
        .add_write(9, ["bob".into(), "eve".into()], position(5), None)
        .unwrap();
    timelines
        .add_write(9, ["ada".into()], position(6), Some(handlers))
        .unwrap();
    let partners = |moments| find_partners(&timelines, &goal(moments), Treatment::Named).partners;

    assert_eq!(partners(&[("bob", 0)])[0].lost_handler_count, 3);
    assert_eq!(partners(&[("bob", 0), ("eve", 0)])[0].lost_handler_count, 5);

    let of_sender = partners(&[("ada", 0)]);
    assert_eq!(of_sender[0].handler_count, 3);
    assert_eq!(of_sender[1].handler_count, 2);
}

/// The timelines begin anywhere before the goal's moments, as they do after a backup was pruned.
#[test]
fn no_sequence_of_restores_with_partners_splits_a_transfer() {
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut bank = Bank::new();
        // The places at which no restore is under way.
        let mut beginnings = vec![0];
        for _ in 0..8 {
            bank.transfer_at_random(&mut random);
            beginnings.push(bank.log.len());

            let goal = bank.random_goal(&mut random);
            let indexes = goal.moments.values().map(|moment| index_of(*moment));
            let earliest_index = indexes.min().unwrap_or(0);
            let early_enough = beginnings.partition_point(|index| *index <= earliest_index);
            let first_index = *beginnings[..early_enough].choose(&mut random).unwrap();

            bank.publish(bank.plan(&goal, first_index));
            assert_eq!(bank.split_transfers(), [0; 0], "seed {seed}");
        }
    }
}

#[test]
fn a_restore_that_was_interrupted_or_disturbed_can_be_finished_or_undone() {
    // The last seed has once found a split transfer.
    for seed in (0..300).chain([1246]) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut bank = Bank::new();
        for _ in 0..6 {
            bank.transfer_at_random(&mut random);
            let goal = bank.random_goal(&mut random);
            let mut plan = bank.plan(&goal, 0);
            plan.shuffle(&mut random);

            let done_count = random.random_range(0..=plan.len());
            let restore_id = bank.publish(plan[..done_count].to_vec());
            bank.transfer_at_random(&mut random);

            let repair = match random.random_range(0..3) {
                0 => goal,
                1 => bank.goal_to_undo(restore_id),
                // The restore goes on, and then checks what has happened meanwhile.
                _ => {
                    bank.publish(plan[done_count..].to_vec());
                    Goal {
                        restored: plan.into_iter().collect(),
                        ..Goal::default()
                    }
                }
            };
            bank.restore_with_partners(&repair);
            assert_eq!(bank.split_transfers(), [0; 0], "seed {seed}");
        }
    }
}

#[test]
fn interrupted_restores_take_nobody_further_back_than_a_later_one_asks() {
    for seed in 0..150 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut bank = Bank::new();
        // The places at which no restore is under way.
        let mut places = Vec::new();
        for _ in 0..12 {
            bank.transfer_at_random(&mut random);
            places.push(bank.log.len());

            let user = *USERS.choose(&mut random).unwrap();
            let place = *places.choose(&mut random).unwrap();
            let goal = goal(&[(user, place)]);
            let mut plan = bank.plan(&goal, 0);
            for (_, moment) in &plan {
                assert!(index_of(*moment) >= place, "seed {seed}: {plan:?}");
            }

            plan.shuffle(&mut random);
            let done_count = random.random_range(0..=plan.len());
            let restore_id = bank.publish(plan[..done_count].to_vec());
            let repair = if random.random_bool(0.5) {
                goal
            } else {
                bank.goal_to_undo(restore_id)
            };
            bank.restore_with_partners(&repair);
        }
    }
}

#[test]
fn a_repeated_restore_finds_a_user_whom_it_took_along_even_if_no_transaction_leads_there() {
    let mut bank = Bank::new();
    bank.transfer("ada", "bob");
    // It is interrupted before it reaches bob.
    bank.publish(goal(&[("ada", 0), ("dan", 0)]).moments);

    bank.restore_with_partners(&goal(&[("dan", 0)]));
    assert_eq!(bank.split_transfers(), [0; 0]);
}

#[test]
fn a_transaction_that_has_changed_no_user_takes_no_memory() {
    let mut timelines = Timelines::default();
    let no_users: Vec<Bytes> = Vec::new();
    timelines.add_write(9, no_users, position(1), None).unwrap();
    assert!(timelines.transactions.is_empty());
}
