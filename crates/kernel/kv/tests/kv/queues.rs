//! Scans that begin where the transaction itself has deleted keys.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::transactions::Reach;
use cirrus_kv::{MemoryShard, Transaction, View, ViewError, Visit};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use proptest::collection::vec;
use proptest::prelude::*;

/// Counts the pairs that scans pass.
struct Counting<'v> {
    view: &'v dyn View,
    steps: Cell<usize>,
}

impl View for Counting<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.view.get(table, key)
    }

    fn scan_in(
        &self,
        direction: Direction,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), ViewError> {
        self.view
            .scan_in(direction, table, start, end, &mut |key, value| {
                self.steps.set(self.steps.get() + 1);
                visit(key, value)
            })
    }
}

fn key(queue: u8, number: u16) -> Bytes {
    [&[queue][..], &number.to_be_bytes()].concat().into()
}

fn shard_with(keys: impl IntoIterator<Item = Bytes>) -> MemoryShard {
    let mut shard = MemoryShard::default();
    shard.run(|transaction| {
        for key in keys {
            transaction.put(key, "job".into(), 0, 0).unwrap();
        }
    });
    shard
}

/// Deletes and returns the first key of a queue.
fn take(transaction: &mut Transaction<'_>, queue: u8, direction: Direction) -> Option<Bytes> {
    let mut first = None;
    let mut keep = |key: &[u8], _| {
        first = Some(Bytes::copy_from_slice(key));
        ControlFlow::Break(())
    };
    transaction
        .scan_within(
            direction,
            Reach::Cluster,
            &[queue],
            Some(&[queue + 1]),
            &mut keep,
        )
        .unwrap();

    transaction.delete(first.as_ref()?).unwrap();
    first
}

#[test]
fn taking_the_first_key_again_and_again_costs_the_same_each_time() {
    const JOBS: u16 = 1000;
    let shard = shard_with((0..JOBS).flat_map(|number| [key(1, number), key(2, number)]));
    let counting = Counting {
        view: &shard.view,
        steps: Cell::new(0),
    };

    let mut transaction = shard.begin_over(&counting);
    for number in 0..JOBS {
        let oldest = take(&mut transaction, 1, Direction::Ascending);
        let newest = take(&mut transaction, 2, Direction::Descending);
        assert_eq!(oldest, Some(key(1, number)));
        assert_eq!(newest, Some(key(2, JOBS - 1 - number)));
    }
    assert!(
        counting.steps.get() < 5 * usize::from(JOBS),
        "{:?}",
        counting.steps
    );
}

#[derive(Clone, Debug)]
enum Step {
    Take(u8, Direction),
    Put(Bytes),
    Save,
    RollBack,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (1u8..3, any::<bool>()).prop_map(|(queue, reverse)| Step::Take(queue, Direction::from_reverse(reverse))),
        4 => (0u8..4, 0u16..30).prop_map(|(queue, number)| Step::Put(key(queue, number))),
        1 => Just(Step::Save),
        1 => Just(Step::RollBack),
    ]
}

proptest! {
    #[test]
    fn a_scan_finds_the_first_key_after_any_puts_and_rollbacks(steps in vec(step(), 0..120)) {
        let numbers = 0..30;
        let mut model: BTreeSet<Bytes> = numbers.flat_map(|n| [key(1, n), key(2, n)]).collect();
        let shard = shard_with(model.clone());
        let mut transaction = shard.begin();
        let mut saved = (transaction.savepoint(), model.clone());

        for step in steps {
            match step {
                Step::Take(queue, direction) => {
                    let in_queue = model.iter().filter(|key| key[0] == queue);
                    let expected = direction.arrange(in_queue).next().cloned();
                    prop_assert_eq!(&take(&mut transaction, queue, direction), &expected);
                    model.retain(|key| Some(key) != expected.as_ref());
                }
                Step::Put(key) => {
                    transaction.put(key.clone(), "job".into(), 0, 0).unwrap();
                    model.insert(key);
                }
                Step::Save => saved = (transaction.savepoint(), model.clone()),
                Step::RollBack => {
                    transaction.rollback_to(saved.0);
                    model = saved.1.clone();
                }
            }
        }
    }
}
