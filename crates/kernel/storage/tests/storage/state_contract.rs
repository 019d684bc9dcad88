//! Tests the state's methods. `state_power_cut.rs` tests power cuts.

use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Effect, MemberNode, Membership, StoredMembership, Table};
use cirrus_proto::merge::Direction;
use cirrus_storage::{
    ApplyBatch, Checkpoint, InMemory, Miss, ShardState, SharedResources, StorageConfig,
    StorageError,
};

use crate::fixture::*;

type Pairs = Vec<(Bytes, Bytes)>;

fn scan(state: &ShardState, table: Table, start: &[u8], end: Option<&[u8]>) -> Pairs {
    let mut pairs = Pairs::new();
    state
        .scan(
            Direction::Ascending,
            table,
            start,
            end,
            &mut |key, value| {
                pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                ControlFlow::Continue(())
            },
        )
        .unwrap();
    pairs
}

fn keys(pairs: &Pairs) -> Vec<&[u8]> {
    pairs.iter().map(|(key, _)| key.as_ref()).collect()
}

fn membership(index: u64) -> StoredMembership {
    let nodes = [(
        1,
        MemberNode {
            address: "a:1".to_owned(),
            http_address: "a:2".to_owned(),
            ..Default::default()
        },
    )]
    .into();
    StoredMembership {
        log_id: Some(id(1, index)),
        membership: Some(Membership {
            configurations: Vec::new(),
            nodes,
        }),
    }
}

#[test]
fn effects_applied_id_and_membership_are_read_back() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    assert_eq!(state.applied(), Default::default());
    let effects = vec![
        put(Table::Data, "a", "1"),
        put(Table::Data, "b", "2"),
        put(Table::Expiry, "b", ""),
        put(Table::Sessions, "s", "reply"),
        put(Table::Meta, "head", "h"),
        put(Table::Catalog, "c", "facts"),
        put(Table::Data, "a", "3"),
    ];
    state
        .apply(&ApplyBatch {
            effects,
            applied: id(1, 4),
            membership: Some(membership(3)),
        })
        .unwrap();
    state
        .apply(&batch(
            6,
            vec![delete(Table::Data, "b"), delete(Table::Data, "never there")],
        ))
        .unwrap();

    assert_eq!(state.get(Table::Data, b"a").unwrap(), Some("3".into()));
    assert_eq!(state.get(Table::Data, b"b").unwrap(), None);
    assert_eq!(state.get(Table::Expiry, b"b").unwrap(), Some("".into()));
    assert_eq!(
        state.get(Table::Sessions, b"s").unwrap(),
        Some("reply".into())
    );
    assert_eq!(state.get(Table::Meta, b"head").unwrap(), Some("h".into()));
    assert_eq!(
        state.get(Table::Catalog, b"c").unwrap(),
        Some("facts".into())
    );
    assert_eq!(state.applied().log_id, Some(id(1, 6)));
    assert_eq!(state.applied().membership, membership(3));
    drop(state);
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    assert_eq!(state.applied().log_id, Some(id(1, 6)));
    assert_eq!(state.applied().membership, membership(3));
    assert_eq!(state.get(Table::Data, b"a").unwrap(), Some("3".into()));
}

#[test]
fn a_scan_gives_the_range_in_byte_order_until_told_to_stop() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    let all: [&[u8]; 6] = [b"", b"a", b"a\0", b"ab", b"b", b"\xff\xff"];
    let effects = all
        .iter()
        .rev()
        .map(|key| put(Table::Data, key.to_vec(), "v"))
        .collect();
    state.apply(&batch(1, effects)).unwrap();
    for flushed in [false, true] {
        if flushed {
            state.flush().unwrap();
        }
        assert_eq!(keys(&scan(&state, Table::Data, b"", None)), all);
        assert_eq!(
            keys(&scan(&state, Table::Data, b"a", Some(b"b"))),
            [&b"a"[..], b"a\0", b"ab"]
        );
        assert_eq!(
            keys(&scan(&state, Table::Data, b"aa", Some(b"ab\0"))),
            [b"ab"]
        );
        assert!(scan(&state, Table::Data, b"b", Some(b"a")).is_empty());
        assert!(scan(&state, Table::Data, b"b", Some(b"b")).is_empty());
        assert!(scan(&state, Table::Expiry, b"", None).is_empty());
        let mut visited = 0;
        state
            .scan(Direction::Ascending, Table::Data, b"", None, &mut |_, _| {
                visited += 1;
                if visited == 2 {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            })
            .unwrap();
        assert_eq!(visited, 2);
    }
}

#[test]
fn a_snapshot_does_not_see_what_comes_later() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    state
        .apply(&batch(1, vec![put(Table::Data, "k", "old")]))
        .unwrap();
    let pinned = state.pin();
    let snapshot = pinned.snapshot();
    state
        .apply(&batch(
            2,
            vec![put(Table::Data, "k", "new"), put(Table::Data, "l", "new")],
        ))
        .unwrap();
    state.flush().unwrap();
    assert_eq!(snapshot.get(Table::Data, b"k").unwrap(), Some("old".into()));
    assert_eq!(snapshot.applied().unwrap().log_id, Some(id(1, 1)));
    let mut seen = 0;
    snapshot
        .scan(Direction::Ascending, Table::Data, b"", None, &mut |_, _| {
            seen += 1;
            ControlFlow::Continue(())
        })
        .unwrap();
    assert_eq!(seen, 1);
    assert_eq!(state.get(Table::Data, b"k").unwrap(), Some("new".into()));
}

#[test]
fn a_refused_batch_changes_nothing() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    state
        .apply(&batch(5, vec![put(Table::Data, "k", "v")]))
        .unwrap();
    let no_change = Effect {
        table: Table::Data.into(),
        key: "k".into(),
        change: None,
    };
    let unknown_table = Effect {
        table: 77,
        ..put(Table::Data, "k", "x")
    };
    for wrong in [no_change, unknown_table, put(Table::Unspecified, "k", "x")] {
        let effects = vec![put(Table::Data, "k", "changed"), wrong];
        assert!(matches!(
            state.apply(&batch(6, effects)),
            Err(StorageError::Refused(_))
        ));
    }
    for index in [4, 5] {
        let again = batch(index, vec![put(Table::Data, "k", "changed")]);
        assert!(matches!(state.apply(&again), Err(StorageError::Refused(_))));
    }
    assert_eq!(state.get(Table::Data, b"k").unwrap(), Some("v".into()));
    assert_eq!(state.applied().log_id, Some(id(1, 5)));
    assert!(matches!(
        state.get(Table::Unspecified, b"k"),
        Err(StorageError::Refused(_))
    ));
}

#[test]
fn flushed_is_what_a_flush_has_covered() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    state
        .apply(&batch(1, vec![put(Table::Data, "k", "v")]))
        .unwrap();
    assert_eq!(state.flushed().unwrap(), None);
    state.flush().unwrap();
    assert_eq!(state.flushed().unwrap(), Some(id(1, 1)));
    state
        .apply(&batch(2, vec![put(Table::Expiry, "k", "v")]))
        .unwrap();
    assert_eq!(state.flushed().unwrap(), Some(id(1, 1)));
    drop(state);
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    assert_eq!(state.flushed().unwrap(), state.applied().log_id);
}

#[test]
fn a_full_memtable_advances_flushed_by_itself() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    let mut index = 0;
    eventually(|| {
        index += 1;
        state
            .apply(&batch(
                index,
                vec![put(
                    Table::Data,
                    index.to_be_bytes().to_vec(),
                    vec![1; 50_000],
                )],
            ))
            .unwrap();
        state.flushed().unwrap().is_some()
    });
    assert!(state.flushed().unwrap().unwrap().index <= index);
}

#[test]
fn a_checkpoint_holds_everything_applied_so_far() {
    let directory = scratch();
    let state = ShardState::open(&directory.path().join("a"), &resources()).unwrap();
    let effects = (0..100u8)
        .map(|key| put(Table::Data, vec![key], vec![key; 100]))
        .collect();
    state
        .apply(&ApplyBatch {
            effects,
            applied: id(3, 9),
            membership: Some(membership(2)),
        })
        .unwrap();
    let checkpoint = state
        .checkpoint(&directory.path().join("checkpoints/9"))
        .unwrap();
    assert_eq!(checkpoint.applied, state.applied());
    assert_eq!(state.flushed().unwrap(), Some(id(3, 9)));
    assert!(checkpoint.directory.join("CURRENT").is_file());
    assert!(matches!(
        state.checkpoint(&checkpoint.directory),
        Err(StorageError::Refused(_))
    ));

    // Copy the checkpoint file by file, as a transfer does, and install the copy elsewhere.
    let received = directory.path().join("received");
    std::fs::create_dir(&received).unwrap();
    for file in std::fs::read_dir(&checkpoint.directory).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), received.join(file.file_name())).unwrap();
    }
    let other = ShardState::open(&directory.path().join("b"), &resources()).unwrap();
    other.install(&received).unwrap();
    assert_eq!(other.applied(), state.applied());
    assert_eq!(other.flushed().unwrap(), Some(id(3, 9)));
    assert_eq!(
        scan(&other, Table::Data, b"", None),
        scan(&state, Table::Data, b"", None)
    );
    other
        .apply(&batch(10, vec![put(Table::Data, "more", "x")]))
        .unwrap();
}

#[test]
fn checkpoints_taken_while_effects_are_applied_stand_at_exactly_one_index() {
    let directory = scratch();
    let state = ShardState::open(&directory.path().join("state"), &resources()).unwrap();
    let stop = std::sync::atomic::AtomicBool::new(false);
    let checkpoints: Vec<_> = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut index = 0u64;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                index += 1;
                let value = index.to_string();
                let effects = vec![
                    put(Table::Data, (index % 50).to_string(), value.clone()),
                    put(Table::Expiry, index.to_be_bytes().to_vec(), ""),
                    delete(
                        Table::Expiry,
                        index.saturating_sub(10).to_be_bytes().to_vec(),
                    ),
                    put(Table::Meta, "last", value),
                ];
                state.apply(&batch(index, effects)).unwrap();
            }
        });
        let mut checkpoints = Vec::new();
        for number in 0..6 {
            let before = state.applied().log_id.unwrap_or_default().index;
            eventually(|| state.applied().log_id.unwrap_or_default().index > before + 100);
            checkpoints.push(
                state
                    .checkpoint(&directory.path().join(format!("checkpoint-{number}")))
                    .unwrap(),
            );
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
        checkpoints
    });
    for (number, checkpoint) in checkpoints.into_iter().enumerate() {
        let index = checkpoint.applied.log_id.unwrap().index;
        let other = ShardState::open(
            &directory.path().join(format!("other-{number}")),
            &resources(),
        )
        .unwrap();
        other.install(&checkpoint.directory).unwrap();
        assert_eq!(
            other.get(Table::Meta, b"last").unwrap(),
            Some(index.to_string().into())
        );
        assert_eq!(
            other
                .get(Table::Data, (index % 50).to_string().as_bytes())
                .unwrap(),
            Some(index.to_string().into())
        );
        let expiry = scan(&other, Table::Expiry, b"", None);
        let expected: Vec<_> = (index - 9..=index)
            .map(|index| index.to_be_bytes())
            .collect();
        assert_eq!(keys(&expiry), expected);
    }
}

#[test]
fn an_install_replaces_everything_and_readers_keep_what_they_hold() {
    let directory = scratch();
    let source = ShardState::open(&directory.path().join("source"), &resources()).unwrap();
    source
        .apply(&batch(50, vec![put(Table::Data, "new", "1")]))
        .unwrap();
    let checkpoint = source
        .checkpoint(&directory.path().join("checkpoint"))
        .unwrap();

    let root = directory.path().join("target");
    let target = ShardState::open(&root, &resources()).unwrap();
    target
        .apply(&batch(7, vec![put(Table::Data, "old", "1")]))
        .unwrap();
    let pinned = target.pin();
    let snapshot = pinned.snapshot();
    target.install(&checkpoint.directory).unwrap();
    assert!(!checkpoint.directory.exists(), "the checkpoint was moved");
    assert_eq!(target.applied().log_id, Some(id(1, 50)));
    assert_eq!(target.get(Table::Data, b"old").unwrap(), None);
    assert_eq!(target.get(Table::Data, b"new").unwrap(), Some("1".into()));
    assert_eq!(snapshot.get(Table::Data, b"old").unwrap(), Some("1".into()));
    assert_eq!(snapshot.get(Table::Data, b"new").unwrap(), None);
    let generations = || {
        std::fs::read_dir(&root)
            .unwrap()
            .filter(|e| e.as_ref().unwrap().path().is_dir())
            .count()
    };
    assert_eq!(generations(), 2);
    drop(snapshot);
    drop(pinned);
    assert_eq!(
        generations(),
        1,
        "the replaced state goes with its last reader"
    );
    target
        .apply(&batch(51, vec![put(Table::Data, "more", "1")]))
        .unwrap();
    drop(target);
    let target = ShardState::open(&root, &resources()).unwrap();
    assert_eq!(target.applied().log_id, Some(id(1, 51)));
}

#[test]
fn readers_during_an_install_see_the_old_state_or_the_new() {
    let directory = scratch();
    let target = ShardState::open(&directory.path().join("target"), &resources()).unwrap();
    let effects = |value: &str| {
        (0..20u8)
            .map(|key| put(Table::Data, vec![key], value.to_owned()))
            .collect()
    };
    target.apply(&batch(1, effects("1"))).unwrap();
    let source = ShardState::open(&directory.path().join("source"), &resources()).unwrap();
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mut newest = 0;
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    let pairs = scan(&target, Table::Data, b"", None);
                    assert_eq!(pairs.len(), 20);
                    assert!(pairs.iter().all(|(_, value)| *value == pairs[0].1));
                    let version: u64 = std::str::from_utf8(&pairs[0].1).unwrap().parse().unwrap();
                    assert!(version >= newest);
                    newest = version;
                }
            });
        }
        for version in 2..8 {
            source
                .apply(&batch(version, effects(&version.to_string())))
                .unwrap();
            let checkpoint = source
                .checkpoint(&directory.path().join("checkpoint"))
                .unwrap();
            target.install(&checkpoint.directory).unwrap();
            assert_eq!(target.applied().log_id, Some(id(1, version)));
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}

#[test]
fn a_broken_checkpoint_is_refused_and_changes_nothing() {
    let directory = scratch();
    let state = ShardState::open(&directory.path().join("state"), &resources()).unwrap();
    let empty = state.checkpoint(&directory.path().join("empty"));
    assert!(
        matches!(empty, Err(StorageError::Refused(_))),
        "nothing is applied yet"
    );
    state
        .apply(&batch(3, vec![put(Table::Data, "k", vec![7; 2_000])]))
        .unwrap();
    let checkpoint = state.checkpoint(&directory.path().join("good")).unwrap();
    let good = DiskImage::capture(&checkpoint.directory);
    let broken = directory.path().join("broken");
    let refused = |what: &str| {
        let outcome = state.install(&broken);
        assert!(
            matches!(outcome, Err(StorageError::Refused(_))),
            "{what}: {outcome:?}"
        );
        assert_eq!(
            state.get(Table::Data, b"k").unwrap(),
            Some(vec![7; 2_000].into()),
            "{what}"
        );
        assert_eq!(state.applied().log_id, Some(id(1, 3)));
    };
    refused("no directory");
    assert!(!broken.exists(), "checking creates nothing");
    std::fs::create_dir(&broken).unwrap();
    refused("empty directory");
    for name in good.0.keys() {
        let shown = name.display().to_string();
        if shown.starts_with("OPTIONS") {
            continue;
        }
        let mut missing = good.clone();
        missing.0.remove(name);
        missing.restore(&broken);
        refused(&format!("without {shown}"));
        good.with(name, good.0[name][..good.0[name].len() / 2].to_vec())
            .restore(&broken);
        refused(&format!("with half of {shown}"));
    }
    good.restore(&broken);
    std::fs::create_dir(broken.join("directory")).unwrap();
    refused("with a directory");
    good.restore(&broken);
    std::os::unix::fs::symlink("/etc/passwd", broken.join("link")).unwrap();
    refused("with a link");
    good.with(std::path::Path::new("000099.log"), Vec::new())
        .restore(&broken);
    refused("with a write-ahead log");
    good.restore(&broken);
    state.install(&broken).unwrap();
}

#[tokio::test]
async fn a_prefetch_brings_keys_and_ranges_into_memory_and_leaves_the_others() {
    let directory = scratch();
    let state = std::sync::Arc::new(ShardState::open(directory.path(), &resources()).unwrap());
    // Without an older snapshot, RocksDB rewrites the file after a scan, and its blocks turn cold.
    let pinned = state.pin();
    let _snapshot = pinned.snapshot();

    // Each value fills a block.
    let keys = ["a", "b", "c", "d", "e"];
    let effects = keys.map(|key| put(Table::Data, key, key.repeat(10_000)));
    state.apply(&batch(1, effects.to_vec())).unwrap();
    state.flush().unwrap();

    let range = Miss::Range {
        table: Table::Data,
        direction: Direction::Ascending,
        start: "c".into(),
        end: None,
        pairs: 2,
    };
    let misses = vec![Miss::key(Table::Data, b"a"), range];
    state.prefetch(b"ada", misses).await.unwrap();

    let in_memory = keys.into_iter().filter(|key| {
        state.get_in_memory(Table::Data, key.as_bytes()).unwrap() != InMemory::Unknown
    });
    assert_eq!(Vec::from_iter(in_memory), ["a", "c", "d"]);
}

#[test]
fn a_small_cache_keeps_what_was_read_beside_a_large_index() {
    let config = StorageConfig {
        block_cache_bytes: 4 << 20,
        ..StorageConfig::default()
    };
    let directory = scratch();
    let state = ShardState::open(directory.path(), &SharedResources::new(config).unwrap()).unwrap();

    // Each value fills a block, so the file's index has all these keys, and takes 1 MB.
    let keys = Vec::from_iter((0..1_000).map(|number| format!("{number:01000}")));
    let effects = keys
        .iter()
        .map(|key| put(Table::Data, key.clone(), "v".repeat(9_000)));
    state.apply(&batch(1, effects.collect())).unwrap();
    state.flush().unwrap();

    let read_keys = &keys[..100];
    for key in read_keys {
        assert!(state.get(Table::Data, key.as_bytes()).unwrap().is_some());
    }
    let evicted = read_keys.iter().filter(|key| {
        state.get_in_memory(Table::Data, key.as_bytes()).unwrap() == InMemory::Unknown
    });
    assert_eq!(evicted.count(), 0);
}

#[test]
fn a_lookup_reads_only_a_part_of_a_filter_that_is_larger_than_the_cache() {
    const KEY_COUNT: u64 = 400_000;
    // So many new files begin a compaction. Until then, their filters are pinned in the cache.
    const FLUSH_COUNT: u64 = 4;
    // The flushed files take 3.5 MB, and the compacted one less than 1 MB.
    const COMPACTED_BYTES_MAX: u64 = 2 << 20;

    let config = StorageConfig {
        block_cache_bytes: 256 << 10,
        ..StorageConfig::default()
    };
    let directory = scratch();
    let resources = SharedResources::new(config).unwrap();
    let state = ShardState::open(directory.path(), &resources).unwrap();

    // With ten bits for each key, the compacted file's filter takes 500 kB.
    let key_of = |number: u64| format!("{number:06}");
    for flush in 0..FLUSH_COUNT {
        let numbers = (flush..KEY_COUNT).step_by(FLUSH_COUNT as usize);
        let effects = numbers.map(|number| put(Table::Data, key_of(number), "v"));
        state.apply(&batch(flush + 1, effects.collect())).unwrap();
        state.flush().unwrap();
    }

    // If a read overlaps the compaction's end, RocksDB keeps the old files open until its next
    // flush or compaction. So the state is opened again.
    eventually(|| state.statistics().disk_bytes < COMPACTED_BYTES_MAX);
    drop(state);
    let state = ShardState::open(directory.path(), &resources).unwrap();

    let first_key = key_of(0);
    for key in [&first_key, &key_of(KEY_COUNT - 1)] {
        assert!(state.get(Table::Data, key.as_bytes()).unwrap().is_some());
    }
    let first = state.get_in_memory(Table::Data, first_key.as_bytes());
    assert_ne!(first.unwrap(), InMemory::Unknown);
}

#[test]
fn reads_in_memory_never_reach_the_disk() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    let read =
        |state: &ShardState, key: &str| state.get_in_memory(Table::Data, key.as_bytes()).unwrap();
    state
        .apply(&batch(1, vec![put(Table::Data, "k", "v")]))
        .unwrap();
    assert_eq!(
        read(&state, "k"),
        InMemory::Found(Some("v".into())),
        "from the buffer"
    );
    state.write_back().unwrap();
    assert_eq!(
        read(&state, "k"),
        InMemory::Found(Some("v".into())),
        "from a memtable"
    );
    assert_eq!(read(&state, "other"), InMemory::Found(None));
    state.flush().unwrap();
    drop(state);
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    assert_eq!(read(&state, "k"), InMemory::Unknown);
    assert_eq!(state.get(Table::Data, b"k").unwrap(), Some("v".into()));
    assert_eq!(
        read(&state, "k"),
        InMemory::Found(Some("v".into())),
        "from the cache"
    );
}

#[test]
fn reads_see_what_was_applied_wherever_it_is_on_its_way_to_rocksdb() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    let stop = std::sync::atomic::AtomicBool::new(false);
    let mut model = std::collections::BTreeMap::new();
    std::thread::scope(|scope| {
        // Buffers may be written to RocksDB at any moment, not only when they are full.
        scope.spawn(|| {
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                state.write_back().unwrap();
                std::thread::yield_now();
            }
        });
        for index in 1..=4_000u64 {
            let key = (index * index % 61).to_be_bytes().to_vec();
            let effect = if index % 5 == 0 {
                model.remove(&key);
                delete(Table::Data, key.clone())
            } else {
                let value = vec![index as u8; (index % 1_500) as usize];
                model.insert(key.clone(), value.clone());
                put(Table::Data, key.clone(), value)
            };
            state.apply(&batch(index, vec![effect])).unwrap();
            assert_eq!(
                state.get(Table::Data, &key).unwrap().as_deref(),
                model.get(&key).map(Vec::as_slice)
            );
            if index % 97 == 0 {
                let scanned = scan(&state, Table::Data, b"", None);
                assert!(
                    scanned
                        .iter()
                        .map(|(key, value)| (key.as_ref(), value.as_ref()))
                        .eq(model
                            .iter()
                            .map(|(key, value)| (key.as_slice(), value.as_slice())))
                );
            }
        }
        stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    state.flush().unwrap();
    assert_eq!(state.flushed().unwrap(), Some(id(1, 4_000)));
}

#[test]
fn a_buffer_that_nobody_writes_back_stays_bounded() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    let buffer_bytes = resources().config().state_buffer_bytes as u64;
    let mut was_due = false;
    let mut largest = 0;
    for index in 1..=2_000u64 {
        state
            .apply(&batch(
                index,
                vec![put(Table::Data, index.to_be_bytes().to_vec(), vec![1; 500])],
            ))
            .unwrap();
        was_due |= state.is_write_back_due();
        largest = largest.max(state.buffered_bytes());
    }
    assert!(was_due, "a full buffer says so");
    assert!(
        (buffer_bytes..3 * buffer_bytes).contains(&largest),
        "{largest} of {buffer_bytes}"
    );
    let buffered = state.buffered_bytes();
    assert_eq!(scan(&state, Table::Data, b"", None).len(), 2_000);
    drop(state.pin().snapshot());
    assert!(
        buffered > 0 && state.buffered_bytes() == buffered,
        "scans and snapshots write nothing"
    );
}

#[test]
fn statistics_grow_with_the_state() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    let effects = (0..1_000u32)
        .map(|key| put(Table::Data, key.to_be_bytes().to_vec(), vec![1; 20]))
        .collect();
    state.apply(&batch(1, effects)).unwrap();
    assert_eq!(state.statistics().disk_bytes, 0);
    state.flush().unwrap();
    assert!(state.statistics().disk_bytes > 0);
    // The applied id is a key, too.
    assert_eq!(state.statistics().entries_estimate, 1_001);
}

/// Converts a state or a checkpoint to the format of an older version, which had no SQL databases.
fn without_databases(directory: &Path) {
    let options = rocksdb::Options::default();
    let families = rocksdb::DB::list_cf(&options, directory).unwrap();
    let mut db = rocksdb::DB::open_cf(&options, directory, families).unwrap();
    db.drop_cf("sql").unwrap();
    drop(db);
    assert!(
        !rocksdb::DB::list_cf(&options, directory)
            .unwrap()
            .contains(&"sql".to_owned())
    );
    // Opening the directory here has created an empty write-ahead log, which a state must not have.
    for path in std::fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.extension().is_some_and(|extension| extension == "log") {
            std::fs::remove_file(path).unwrap();
        }
    }
}

#[test]
fn a_state_of_before_there_were_databases_opens() {
    let directory = scratch();
    let live = |directory: &Path| {
        let mut entries = std::fs::read_dir(directory)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        entries.find(|path| path.is_dir()).unwrap()
    };
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    state
        .apply(&batch(3, vec![put(Table::Data, "a", "1")]))
        .unwrap();
    let checkpoint = directory.path().join("checkpoint");
    state.flush().unwrap();
    drop(state);
    without_databases(&live(directory.path()));

    let state = ShardState::open(directory.path(), &resources()).unwrap();
    assert_eq!(state.get(Table::Data, b"a").unwrap(), Some("1".into()));
    state
        .apply(&batch(4, vec![put(Table::Objects, "page", "2")]))
        .unwrap();
    state.checkpoint(&checkpoint).unwrap();
    assert_eq!(
        state.get(Table::Objects, b"page").unwrap(),
        Some("2".into())
    );

    // A checkpoint from an older node can be opened, too.
    without_databases(&checkpoint);
    assert_eq!(
        Checkpoint::open(&checkpoint, &resources())
            .unwrap()
            .applied
            .log_id,
        Some(id(1, 4))
    );
}
