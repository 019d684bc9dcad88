//! Tests what a state does about a damaged block in one of RocksDB's files.

use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_platform::FaultyDisk;
use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_storage::{Checkpoint, ShardState, SharedResources, StorageConfig, StorageError};

use crate::fixture::*;

const KEYS: u32 = 100;
const VALUE_BYTES: usize = 4000;

fn key(nth: u32) -> String {
    format!("key{nth:03}")
}

/// Writes all keys with values that cannot be compressed, as the entry `index`, and flushes.
fn fill(state: &ShardState, index: u64) -> Result<(), StorageError> {
    let value = || Vec::from_iter((0..VALUE_BYTES).map(|_| rand::random::<u8>()));
    let effects = (0..KEYS).map(|nth| put(Table::Data, key(nth), value()));
    state.apply(&batch(index, effects.collect()))?;
    state.flush()
}

fn open(directory: &Path) -> Arc<ShardState> {
    Arc::new(ShardState::open(&directory.join("state"), &resources()).unwrap())
}

fn filled(directory: &Path) -> Arc<ShardState> {
    let state = open(directory);
    fill(&state, 1).unwrap();
    state
}

/// Flips a byte in the middle of the largest file of a new state. A second call repairs it.
fn flip_byte(directory: &Path) {
    let entries = std::fs::read_dir(directory.join("state/state-000001")).unwrap();
    let size = |path: &PathBuf| std::fs::metadata(path).unwrap().len();
    let paths = entries.map(|entry| entry.unwrap().path());
    let tables = paths.filter(|path| path.extension().is_some_and(|it| it == "sst"));
    let path = tables.max_by_key(size).unwrap();

    let mut options = std::fs::File::options();
    let file = options.read(true).write(true).open(&path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, size(&path) / 2).unwrap();
    file.write_all_at(&[!byte[0]], size(&path) / 2).unwrap();
}

fn unreadable_keys(state: &ShardState) -> usize {
    let read = |nth| state.get(Table::Data, key(nth).as_bytes());
    (0..KEYS).filter(|nth| read(*nth).is_err()).count()
}

/// Scrubs one copy of the state's files, and returns how much it has read.
fn scrub(state: &ShardState, directory: &Path, bytes_max: u64) -> Result<u64, StorageError> {
    let copies = tempfile::tempdir_in(directory).unwrap();
    let mut scrub = state.begin_scrub(&copies.path().join("copy"), 1000)?;
    let bytes = state.scrub(&mut scrub, bytes_max)?;
    state.end_scrub(scrub)?;
    Ok(bytes)
}

#[test]
fn a_reader_marks_the_state_for_good_and_the_rest_stays_readable() {
    let directory = scratch();
    let state = filled(directory.path());
    flip_byte(directory.path());
    assert!(!state.is_damaged());

    assert!((1..5).contains(&unreadable_keys(&state)));
    assert!(state.is_damaged());

    let child = directory.path().join("child");
    let forked = state.fork(&child, 1, &batch(2, Vec::new())).unwrap();
    assert!(forked.is_damaged(), "it has the same files");

    drop(state);
    assert!(open(directory.path()).is_damaged());
}

#[test]
fn the_scrub_finds_what_the_cache_hides_and_clears_a_mark_that_is_wrong() {
    let directory = scratch();
    let state = filled(directory.path());
    assert_eq!(unreadable_keys(&state), 0);
    flip_byte(directory.path());
    assert_eq!(unreadable_keys(&state), 0, "all blocks are cached");

    let scrubbed = scrub(&state, directory.path(), u64::MAX);
    assert!(matches!(scrubbed, Err(StorageError::Damaged(_))));
    assert!(state.is_damaged());

    flip_byte(directory.path());
    scrub(&state, directory.path(), u64::MAX).unwrap();
    assert!(!state.is_damaged());
    drop(state);
    assert!(!open(directory.path()).is_damaged());
}

#[test]
fn a_pass_of_the_scrub_goes_on_after_each_restart() {
    let directory = scratch();
    let state = filled(directory.path());
    let total_bytes = scrub(&state, directory.path(), u64::MAX).unwrap();
    assert_eq!(state.scrub_progress().finished_at_ms, 1000);
    drop(state);

    let mut parts = Vec::new();
    for _ in 0..3 {
        let state = open(directory.path());
        parts.push(scrub(&state, directory.path(), total_bytes * 2 / 5).unwrap());
    }
    assert_eq!(parts.iter().sum::<u64>(), total_bytes, "{parts:?}");
    assert_eq!(open(directory.path()).scrub_progress().pass, None);
}

#[test]
fn a_state_takes_writes_again_after_a_compaction_has_met_the_damage() {
    let directory = scratch();
    let state = filled(directory.path());
    flip_byte(directory.path());

    // Each flush adds a file, and a few of them start a compaction.
    let mut index = 1;
    eventually(|| {
        index += 1;
        let effects = [0, KEYS].map(|nth| put(Table::Data, key(nth), "new"));
        state.apply(&batch(index, effects.to_vec())).unwrap();
        state.flush().is_err()
    });
    assert!(state.is_damaged());

    state.reopen().unwrap();
    let reopened = state.newest();
    drop(state);
    assert!(reopened.is_damaged());
    for later in 1..=10 {
        fill(&reopened, index + later).unwrap();
    }
}

#[test]
fn a_state_that_is_reopened_again_and_again_keeps_only_the_newest_copy_open() {
    let directory = scratch();
    let state = filled(directory.path());
    let first_value = state.get(Table::Data, key(0).as_bytes()).unwrap();

    state.reopen().unwrap();
    let first_copy = Arc::downgrade(&state.newest());
    state.reopen().unwrap();

    assert!(first_copy.upgrade().is_none());
    assert!(first_value.is_some());
    assert_eq!(
        state.get(Table::Data, key(0).as_bytes()).unwrap(),
        first_value
    );
    assert_eq!(
        state.newest().get(Table::Data, key(0).as_bytes()).unwrap(),
        first_value
    );
    fill(&state.newest(), 2).unwrap();
}

#[test]
fn a_reopening_that_finds_no_space_leaves_no_copy_behind() {
    let directory = scratch();
    let root = directory.path().join("state");
    let is_full = Arc::new(AtomicBool::new(false));
    let fails = is_full.clone();
    let disk = FaultyDisk::new(move || match fails.load(Ordering::Relaxed) {
        true => Err(std::io::ErrorKind::StorageFull.into()),
        false => Ok(()),
    });
    let resources = SharedResources::on(Arc::new(disk), StorageConfig::default()).unwrap();
    let state = Arc::new(ShardState::open(&root, &resources).unwrap());
    fill(&state, 1).unwrap();

    is_full.store(true, Ordering::Relaxed);
    for _ in 0..3 {
        state.reopen().unwrap_err();
    }
    let entries = std::fs::read_dir(&root).unwrap();
    let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name()));
    names.sort();
    assert_eq!(names, ["LIVE", "state-000001"]);

    is_full.store(false, Ordering::Relaxed);
    state.reopen().unwrap();
    let first = state.newest().get(Table::Data, key(0).as_bytes());
    assert!(first.unwrap().is_some());
}

#[test]
fn scans_of_a_state_without_compactions_take_no_more_descriptors_than_it_can_borrow() {
    let directory = scratch();
    let state = filled(directory.path());
    flip_byte(directory.path());
    assert!(unreadable_keys(&state) > 0);
    drop(state);

    // A scan may open ten files, and borrow half of these descriptors for ten more.
    let few_files = SharedResources::new(StorageConfig {
        spare_files: 20,
        ..resources().config().clone()
    })
    .unwrap();
    let state = ShardState::open(&directory.path().join("state"), &few_files).unwrap();
    let reserved_at_first = few_files.reserved_files();
    let add_file = |index| {
        let effects = vec![put(Table::Data, "later", "value")];
        state.apply(&batch(index, effects)).unwrap();
        state.flush().unwrap();
    };
    let scan = |state: &ShardState, table| {
        state.scan(Direction::Ascending, table, b"later", None, &mut |_, _| {
            ControlFlow::Continue(())
        })
    };

    (2..=15).for_each(add_file);
    scan(&state, Table::Data).unwrap();
    assert!(few_files.reserved_files() > reserved_at_first);

    (16..=30).for_each(add_file);
    let scanned = scan(&state, Table::Data);
    assert!(matches!(scanned, Err(StorageError::Damaged(_))));
    assert!(few_files.reserved_files() <= reserved_at_first + 10);
    assert!(state.get(Table::Data, b"later").unwrap().is_some());
    scan(&state, Table::Meta).unwrap();

    drop(state);
    assert_eq!(few_files.reserved_files(), 0);
    let with_higher_limit = open(directory.path());
    scan(&with_higher_limit, Table::Data).unwrap();
}

#[test]
fn a_rebuild_replaces_the_damage_and_earlier_readers_see_nothing_go_back() {
    let directory = scratch();
    let state = filled(directory.path());
    let source_directory = scratch();
    let intact = directory.path().join("intact");
    let source = filled(source_directory.path());
    source.checkpoint(&intact).unwrap();
    Checkpoint::verify(&intact, &resources()).unwrap();

    flip_byte(directory.path());
    let damaged = directory.path().join("damaged");
    state.checkpoint(&damaged).unwrap();
    assert!(state.verify_own_checkpoint(&damaged).is_err());
    assert!(state.is_damaged());

    state.apply(&batch(2, Vec::new())).unwrap();
    state.rebuild(&intact).unwrap();
    assert_eq!(state.applied_log_id().unwrap().index, 2);
    assert_eq!(state.newest().applied_log_id().unwrap().index, 1);

    let late = directory.path().join("late");
    source.checkpoint(&late).unwrap();
    let installed = state.install(&late);
    assert!(matches!(installed, Err(StorageError::Refused(_))));

    drop(state);
    let state = open(directory.path());
    assert_eq!(unreadable_keys(&state), 0);
    assert!(!state.is_damaged());
}
