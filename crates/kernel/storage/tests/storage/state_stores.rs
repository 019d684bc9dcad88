//! Simulations keep the tables of a state in memory. This module checks that the state then behaves
//! as with RocksDB.

use std::ops::ControlFlow;
use std::sync::Arc;

use cirrus_platform::SystemDisk;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_storage::{ShardState, SharedResources, StorageConfig};
use proptest::prelude::*;

use crate::fixture::*;

#[derive(Clone, Debug)]
enum Step {
    /// Stores a value under each of these keys, or deletes the key.
    Apply(Vec<(Table, u8, Option<u8>)>),
    WriteBack,
    Flush,
    /// Flushes the state, closes it, and opens it again.
    Reopen,
    Checkpoint,
    /// Replaces the state by the last checkpoint.
    Install,
}

fn step() -> impl Strategy<Value = Step> {
    let table = prop::sample::select(vec![Table::Data, Table::Expiry, Table::Objects]);
    let change = (table, 0..12_u8, prop::option::of(any::<u8>()));
    prop_oneof![
        8 => prop::collection::vec(change, 1..6).prop_map(Step::Apply),
        2 => Just(Step::WriteBack),
        1 => Just(Step::Flush),
        1 => Just(Step::Reopen),
        1 => Just(Step::Checkpoint),
        1 => Just(Step::Install),
    ]
}

/// Returns everything that a state contains, read in one way and another.
fn contents(state: &ShardState) -> String {
    let mut read = format!("{:?}", state.applied());
    for table in [Table::Data, Table::Expiry, Table::Objects] {
        for (start, end) in [(&b""[..], None), (&[3], Some(&[9][..]))] {
            let mut add = |key: &[u8], value: &[u8]| {
                read += &format!(" {table:?} {key:?}: {value:?}");
                ControlFlow::Continue(())
            };
            state
                .scan(Direction::Ascending, table, start, end, &mut add)
                .unwrap();
        }
        for key in 0..12 {
            read += &format!(" {:?}", state.get(table, &[key]).unwrap());
        }
    }
    read
}

/// Carries out the steps, and returns what could be read after each of them.
fn run(steps: &[Step], resources: &SharedResources) -> Vec<String> {
    let directory = scratch();
    let path = directory.path().join("state");
    let mut state = ShardState::open(&path, resources).unwrap();
    // An empty state has no checkpoints.
    state.apply(&batch(1, vec![])).unwrap();
    let mut checkpoint = None;
    let mut seen = Vec::new();
    for (index, step) in (2..).zip(steps) {
        match step {
            Step::Apply(changes) => {
                let effect = |(table, key, value): &(Table, u8, Option<u8>)| match value {
                    Some(value) => put(*table, vec![*key], vec![*value]),
                    None => delete(*table, vec![*key]),
                };
                state
                    .apply(&batch(index, changes.iter().map(effect).collect()))
                    .unwrap();
            }
            Step::WriteBack => state.write_back().unwrap(),
            Step::Flush => {
                state.flush().unwrap();
                seen.push(format!("{:?}", state.flushed().unwrap()));
            }
            Step::Reopen => {
                state.flush().unwrap();
                drop(state);
                state = ShardState::open(&path, resources).unwrap();
            }
            Step::Checkpoint => {
                let taken = directory.path().join(format!("checkpoint-{index}"));
                state.checkpoint(&taken).unwrap();
                checkpoint = Some(taken);
            }
            Step::Install => {
                if let Some(taken) = checkpoint.take() {
                    state.install(&taken).unwrap();
                }
            }
        }
        seen.push(contents(&state));
    }
    seen
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn a_state_behaves_the_same_in_memory_as_in_rocksdb(steps in prop::collection::vec(step(), 1..30)) {
        let in_memory = SharedResources::on(Arc::new(SystemDisk), StorageConfig::default()).unwrap();
        prop_assert_eq!(run(&steps, &in_memory), run(&steps, &resources()));
    }
}
