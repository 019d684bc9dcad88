//! A state drops the leftovers of a split, and nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use cirrus_platform::SystemDisk;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::SlotRange;
use cirrus_storage::{DropProgress, Leftovers, ShardState, SharedResources, StorageConfig};
use proptest::prelude::*;

use crate::fixture::*;

const TABLES: [Table; 4] = [Table::Data, Table::Expiry, Table::Meta, Table::Objects];

/// The entries of a state, by their tables and keys.
type Contents = BTreeMap<(Table, Vec<u8>), Vec<u8>>;

/// Here, a key's slot is its last byte, so that leftovers lie all over a table.
fn is_outside(slots: SlotRange, table: Table, key: &[u8]) -> bool {
    let slot = u32::from(key[key.len() - 1]);
    table != Table::Meta && !(slots.first..=slots.last).contains(&slot)
}

fn keeping_up_to(last: u32) -> Leftovers {
    Leftovers {
        kept_slots: SlotRange { first: 0, last },
        is_outside,
    }
}

fn contents(state: &ShardState) -> Contents {
    let mut contents = Contents::new();
    for table in TABLES {
        let mut add = |key: &[u8], value: &[u8]| {
            contents.insert((table, key.to_vec()), value.to_vec());
            ControlFlow::Continue(())
        };
        state
            .scan(Direction::Ascending, table, &[], None, &mut add)
            .unwrap();
    }
    contents
}

fn kept_part(mut contents: Contents, slots: SlotRange) -> Contents {
    contents.retain(|(table, key), _| !is_outside(slots, *table, key));
    contents
}

fn hash(state: &ShardState, leftovers: Leftovers) -> [u8; 32] {
    let pinned = state.pin();
    let hashed = pinned
        .snapshot()
        .hash(Some(leftovers), &mut |_| ControlFlow::Continue(()));
    hashed.unwrap().unwrap().hash
}

fn drop_all(state: &ShardState, leftovers: Leftovers) {
    while state
        .pin()
        .drop_leftovers(leftovers, AMPLE_ROOM_BYTES)
        .unwrap()
        != DropProgress::Complete
    {}
}

/// Applies entry 1, which stores a kilobyte of noise under 8 keys in each of 256 slots.
fn fill(state: &ShardState) {
    let mut effects = Vec::new();
    for number in 0..2048_u16 {
        effects.push(put(Table::Data, number.to_be_bytes().to_vec(), noise(1024)));
    }
    state.apply(&batch(1, effects)).unwrap();
    state.flush().unwrap();
}

#[test]
fn dropping_half_of_the_slots_frees_half_of_the_space_and_spares_a_fork() {
    let directory = scratch();
    let state = ShardState::open(&directory.path().join("parent"), &resources()).unwrap();
    fill(&state);
    let before = contents(&state);
    let bytes_before = state.statistics().disk_bytes;
    let child_path = directory.path().join("child");
    let child = state.fork(&child_path, 1, &batch(2, vec![])).unwrap();

    let leftovers = keeping_up_to(127);
    drop_all(&state, leftovers);

    assert!(state.statistics().disk_bytes < bytes_before * 6 / 10);
    assert!(contents(&child) == before);
    assert!(contents(&state) == kept_part(before, leftovers.kept_slots));
}

#[test]
fn a_step_waits_for_room_as_long_as_a_fork_shares_its_files() {
    let directory = scratch();
    let state = ShardState::open(&directory.path().join("parent"), &resources()).unwrap();
    fill(&state);
    // RocksDB may rewrite a freshly flushed file by itself, which would end the sharing.
    drop_all(&state, keeping_up_to(191));
    let before = contents(&state);
    let child_path = directory.path().join("child");
    let _child = state.fork(&child_path, 1, &batch(2, vec![])).unwrap();

    let leftovers = keeping_up_to(127);
    for _ in 0..10 {
        let progress = state.pin().drop_leftovers(leftovers, 1024).unwrap();
        assert!(
            matches!(progress, DropProgress::NoRoom { .. }),
            "{progress:?}"
        );
    }
    assert!(contents(&state) == before);

    drop_all(&state, leftovers);
    assert!(contents(&state) == kept_part(before, leftovers.kept_slots));
}

#[test]
fn a_snapshot_from_before_the_split_keeps_its_keys() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    fill(&state);
    let pinned = state.pin();
    let older = pinned.snapshot();
    state.apply(&batch(2, vec![])).unwrap();

    let leftovers = keeping_up_to(127);
    for _ in 0..3 {
        assert_eq!(
            pinned.drop_leftovers(leftovers, AMPLE_ROOM_BYTES),
            Ok(DropProgress::Blocked)
        );
    }
    assert!(older.get(Table::Data, &[0, 200]).unwrap().is_some());

    // A newer snapshot holds nothing up.
    let _newer = pinned.snapshot();
    drop(older);
    drop_all(&state, leftovers);
    assert_eq!(state.get(Table::Data, &[0, 200]), Ok(None));
}

#[test]
fn a_crash_never_returns_to_before_the_split_once_a_key_is_dropped() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    fill(&state);
    state.apply(&batch(2, vec![])).unwrap();
    assert_eq!(state.flushed(), Ok(Some(id(1, 1))));

    let progress = state
        .pin()
        .drop_leftovers(keeping_up_to(127), AMPLE_ROOM_BYTES);

    assert_eq!(progress, Ok(DropProgress::Advanced));
    assert_eq!(state.flushed(), Ok(Some(id(1, 2))));
}

#[test]
fn the_filter_causes_no_periodic_rewrite_of_a_state() {
    let directory = scratch();
    let state = ShardState::open(&directory.path().join("state"), &resources()).unwrap();
    fill(&state);
    let copy = directory.path().join("copy");
    state.checkpoint(&copy).unwrap();

    let mut options = String::new();
    for entry in std::fs::read_dir(&copy).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name().to_string_lossy().starts_with("OPTIONS") {
            options += &std::fs::read_to_string(entry.path()).unwrap();
        }
    }

    let periods: BTreeSet<&str> = options
        .lines()
        .filter_map(|line| line.trim().strip_prefix("periodic_compaction_seconds="))
        .collect();
    assert_eq!(periods, BTreeSet::from(["0"]));
}

#[derive(Clone, Debug)]
enum Step {
    /// Stores a value under each of these keys, or deletes the key.
    Apply(Vec<(Table, [u8; 2], Option<u8>)>),
    Flush,
    /// Gives up the upper half of the slots.
    Split,
    DropSome,
    DropAll,
    Reopen,
    /// Replaces the state by a checkpoint of itself, as if that had gone to another node.
    Transfer,
}

fn step() -> impl Strategy<Value = Step> {
    let key = (0..4_u8, 0..16_u8).prop_map(|(name, slot)| [name, slot]);
    let value = prop::option::weighted(0.8, any::<u8>());
    let change = (prop::sample::select(TABLES.to_vec()), key, value);
    prop_oneof![
        6 => prop::collection::vec(change, 1..40).prop_map(Step::Apply),
        2 => Just(Step::Flush),
        2 => Just(Step::Split),
        3 => Just(Step::DropSome),
        1 => Just(Step::DropAll),
        1 => Just(Step::Reopen),
        1 => Just(Step::Transfer),
    ]
}

/// Takes the steps in one replica, and compares it with one that never drops anything.
fn check(steps: &[Step], resources: &SharedResources) {
    let directory = scratch();
    let path = directory.path().join("state");
    let mut state = ShardState::open(&path, resources).unwrap();
    let lagging = ShardState::open(&directory.path().join("lagging"), resources).unwrap();
    // An empty state has no checkpoints.
    state.apply(&batch(1, vec![])).unwrap();
    let mut leftovers = keeping_up_to(15);

    for (index, step) in (2..).zip(steps) {
        let slots = leftovers.kept_slots;
        let cleaned_before = state.cleaned_slots();
        match step {
            Step::Apply(changes) => {
                let mut effects = Vec::new();
                for (table, key, value) in changes {
                    match value {
                        Some(_) if is_outside(slots, *table, key) => {}
                        Some(value) => effects.push(put(*table, key.to_vec(), vec![*value])),
                        None => effects.push(delete(*table, key.to_vec())),
                    }
                }
                let entry = batch(index, effects);
                state.apply(&entry).unwrap();
                lagging.apply(&entry).unwrap();
            }
            Step::Flush => state.flush().unwrap(),
            Step::Split => leftovers = keeping_up_to(slots.last / 2),
            Step::DropSome => {
                state
                    .pin()
                    .drop_leftovers(leftovers, AMPLE_ROOM_BYTES)
                    .unwrap();
            }
            Step::DropAll => {
                drop_all(&state, leftovers);
                assert_eq!(state.cleaned_slots(), Some(slots));
            }
            Step::Reopen => {
                state.flush().unwrap();
                drop(state);
                state = ShardState::open(&path, resources).unwrap();
                assert_eq!(state.cleaned_slots(), cleaned_before);
            }
            Step::Transfer => {
                let checkpoint = directory.path().join(format!("checkpoint-{index}"));
                state.checkpoint(&checkpoint).unwrap();
                state.install(&checkpoint).unwrap();
                assert_eq!(state.cleaned_slots(), cleaned_before);
            }
        }

        let stored = contents(&state);
        assert_eq!(
            kept_part(stored.clone(), leftovers.kept_slots),
            kept_part(contents(&lagging), leftovers.kept_slots)
        );
        assert_eq!(hash(&state, leftovers), hash(&lagging, leftovers));
        if let Some(cleaned_slots) = state.cleaned_slots() {
            assert_eq!(kept_part(stored.clone(), cleaned_slots), stored);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn dropping_leftovers_changes_no_kept_entry_and_no_hash(
        steps in prop::collection::vec(step(), 1..30),
    ) {
        let in_memory = SharedResources::on(Arc::new(SystemDisk), StorageConfig::default());
        check(&steps, &in_memory.unwrap());
        check(&steps, &resources());
    }
}
