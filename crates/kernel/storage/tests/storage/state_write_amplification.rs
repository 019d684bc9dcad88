//! A state's compactions write in proportion to what they achieve, although clients keep changing
//! keys all over a table.
//!
//! The files are 256 times smaller than by default, so this state stands for a shard of 4 GiB.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cirrus_proto::internal::v1::{Effect, Table};
use cirrus_proto::v1::SlotRange;
use cirrus_storage::{
    DropProgress, Leftovers, ShardState, SharedResources, StorageConfig, WriteLoad,
};
use tempfile::TempDir;

use crate::fixture::*;

const FILE_BYTES: usize = 256 << 10;
const VALUE_BYTES: usize = 1 << 10;
const KEYS: u32 = 16 << 10;
const STATE_BYTES: u64 = KEYS as u64 * VALUE_BYTES as u64;
/// A quarter of the disk's default reserve.
const WORKING_SPACE_BYTES: u64 = 2 * FILE_BYTES as u64;

/// The keys with even numbers stay.
const ODD_KEYS: Leftovers = Leftovers {
    kept_slots: SlotRange { first: 0, last: 0 },
    is_outside: |_, table, key| table == Table::Data && key[3] % 2 == 1,
};

/// The other shard of that split.
const EVEN_KEYS: Leftovers = Leftovers {
    kept_slots: SlotRange { first: 1, last: 1 },
    is_outside: |_, table, key| table == Table::Data && key[3] % 2 == 0,
};

fn key(number: u32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

struct LargeState {
    state: ShardState,
    directory: TempDir,
    applied_index: u64,
    /// The sizes of all table files that were seen, by their names.
    seen_files: BTreeMap<OsString, u64>,
}

impl LargeState {
    /// Creates a state in which nearly all data is in the deepest level.
    fn new() -> LargeState {
        let resources = SharedResources::new(StorageConfig {
            table_file_bytes: FILE_BYTES,
            ..StorageConfig::default()
        });
        let directory = scratch();
        let mut large = LargeState {
            state: ShardState::open(directory.path(), &resources.unwrap()).unwrap(),
            directory,
            applied_index: 0,
            seen_files: BTreeMap::new(),
        };

        // The deletion makes a compaction worthwhile, which writes files of the configured size.
        let values = (0..2 * KEYS).map(|number| put(Table::Data, key(number), noise(VALUE_BYTES)));
        large.apply(values);
        large.state.flush().unwrap();
        large.apply((KEYS..2 * KEYS).map(|number| delete(Table::Data, key(number))));
        while large.state.reclaim_space(WriteLoad::Quiet).unwrap() {}
        large
    }

    fn apply(&mut self, effects: impl Iterator<Item = Effect>) {
        self.applied_index += 1;
        let effects = batch(self.applied_index, effects.collect());
        self.state.apply(&effects).unwrap();
    }

    /// Overwrites a few even keys, from the table's beginning to its end.
    fn write_scattered_keys(&mut self) {
        let numbers = (0..KEYS).step_by(128);
        self.apply(numbers.map(|number| put(Table::Data, key(number), "new")));
        self.state.write_back().unwrap();
    }

    fn note_files(&mut self) {
        for (name, metadata) in table_files(self.directory.path()) {
            self.seen_files.insert(name, metadata.len());
        }
    }

    /// Returns the size of all table files that exist now, or that were noted earlier.
    fn written_bytes(&mut self) -> u64 {
        self.note_files();
        self.seen_files.values().sum()
    }

    /// Repeats `step` until it returns false, with writes in between. Returns the bytes written.
    fn bytes_written_by(&mut self, step: impl Fn(&ShardState) -> bool) -> u64 {
        let before = self.written_bytes();
        loop {
            self.write_scattered_keys();
            let has_more = step(&self.state);
            let written = self.written_bytes() - before;
            if !has_more {
                return written;
            }
        }
    }
}

/// Returns the table files that no running compaction has removed yet.
fn table_files(directory: &Path) -> BTreeMap<OsString, Metadata> {
    let mut files = BTreeMap::new();
    for generation in std::fs::read_dir(directory).unwrap() {
        let generation = generation.unwrap().path();
        if !generation.is_dir() {
            continue;
        }
        for entry in std::fs::read_dir(generation).unwrap() {
            let entry = entry.unwrap();
            let is_table = entry.path().extension().is_some_and(|found| found == "sst");
            if is_table && let Ok(metadata) = entry.metadata() {
                files.insert(entry.file_name(), metadata);
            }
        }
    }
    files
}

/// Both halves of a split do this, and together they may write twice the shard's size.
#[test]
fn dropping_half_of_a_state_writes_little_more_than_the_other_half() {
    let mut large = LargeState::new();

    let written = large.bytes_written_by(|state| {
        state
            .pin()
            .drop_leftovers(ODD_KEYS, AMPLE_ROOM_BYTES)
            .unwrap()
            != DropProgress::Complete
    });

    assert!(written > STATE_BYTES / 2, "{written} bytes");
    assert!(written < STATE_BYTES * 3 / 4, "{written} bytes");
}

#[test]
fn freeing_half_of_a_state_rewrites_it_at_most_about_once() {
    let mut large = LargeState::new();
    let odd_numbers = (1..KEYS).step_by(2);
    large.apply(odd_numbers.map(|number| delete(Table::Data, key(number))));

    let written = large.bytes_written_by(|state| state.reclaim_space(WriteLoad::Quiet).unwrap());

    assert!(large.state.statistics().disk_bytes < STATE_BYTES * 6 / 10);
    assert!(written < STATE_BYTES * 5 / 4, "{written} bytes");
}

#[test]
fn a_few_scattered_deletions_rewrite_no_file_of_the_deepest_level() {
    let mut large = LargeState::new();
    let before = large.written_bytes();

    // Only the last rounds may end before the compactions that they cause.
    for round in 0..200 {
        let numbers = (round..KEYS).step_by(4096);
        large.apply(numbers.map(|number| delete(Table::Data, key(number))));
        large.state.flush().unwrap();
        large.note_files();
    }

    let written = large.written_bytes() - before;
    assert!(written < STATE_BYTES / 4, "{written} bytes");
}

/// Returns the space that table files take on the disk, on which linked files count once.
fn used_bytes(directories: &[&Path]) -> u64 {
    let mut sizes_by_inode = BTreeMap::new();
    for directory in directories {
        for metadata in table_files(directory).into_values() {
            sizes_by_inode.insert(metadata.ino(), metadata.len());
        }
    }
    sizes_by_inode.values().sum()
}

/// Takes steps until one does not advance. Returns that step's result.
fn drop_while_possible(
    state: &ShardState,
    leftovers: Leftovers,
    free_bytes: &impl Fn() -> u64,
) -> DropProgress {
    loop {
        let room_bytes = free_bytes().saturating_sub(WORKING_SPACE_BYTES);
        let progress = state.pin().drop_leftovers(leftovers, room_bytes).unwrap();
        if progress != DropProgress::Advanced {
            return progress;
        }
    }
}

/// Each shard runs as far ahead as it can, as it would while the other one waits for a reader.
#[test]
fn both_shards_of_a_split_get_clean_on_a_disk_with_room_for_a_few_files() {
    let mut large = LargeState::new();
    large.write_scattered_keys();
    let child_directory = scratch();
    let child_path = child_directory.path().join("child");
    let split = batch(large.applied_index + 1, vec![]);
    let child = large.state.fork(&child_path, 1, &split).unwrap();

    let used = || used_bytes(&[large.directory.path(), &child_path]);
    let disk_bytes = used() + WORKING_SPACE_BYTES + 6 * FILE_BYTES as u64;
    let free_bytes = || disk_bytes.checked_sub(used()).expect("the disk is full");

    let file_count = STATE_BYTES / FILE_BYTES as u64;
    for _ in 0..file_count {
        let of_parent = drop_while_possible(&large.state, ODD_KEYS, &free_bytes);
        let of_child = drop_while_possible(&child, EVEN_KEYS, &free_bytes);
        if of_parent == DropProgress::Complete && of_child == DropProgress::Complete {
            return;
        }
    }
    panic!(
        "the shards wait for each other, with {} bytes free",
        free_bytes()
    );
}
