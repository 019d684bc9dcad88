//! Tests that deleted keys cost neither time nor space, and that no scan misses a key for that.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_storage::{Coverage, ScanBudget, ShardState, StorageError, Visit, WriteLoad};
use proptest::prelude::*;
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use crate::fixture::*;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(number: u32) -> Vec<u8> {
    number.to_be_bytes().to_vec()
}

/// Returns the first `most` pairs that a scan visits.
fn first(
    most: usize,
    scan: impl FnOnce(&mut Visit<'_>) -> Result<(), StorageError>,
) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut pairs = Vec::new();
    let scanned = scan(&mut |key, value| {
        pairs.push((key.to_vec(), value.to_vec()));
        if pairs.len() == most {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    scanned.unwrap();
    pairs
}

/// Returns the first `most` pairs of a brief scan whose budget is `pairs`; `None` if it gives up.
fn first_briefly(
    state: &ShardState,
    direction: Direction,
    range: Range<u32>,
    most: usize,
    pairs: usize,
) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let budget = ScanBudget::new(pairs, usize::MAX);
    let start = key(range.start);
    let end = key(range.end);

    let mut coverage = Coverage::GaveUp;
    let found = first(most, |visit| {
        coverage =
            state.scan_briefly(direction, Table::Data, &start, Some(&end), &budget, visit)?;
        Ok(())
    });
    (coverage == Coverage::Complete).then_some(found)
}

#[test]
fn a_brief_scan_leaves_all_slow_work_to_an_ordinary_one() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    let brief = || first_briefly(&state, Direction::Ascending, 0..1000, 10, 20);
    let check_is_brief_after_ordinary_scan = |obstacle: &str| {
        assert_eq!(brief(), None, "{obstacle}");
        let found = first(10, |visit| {
            state.scan(Direction::Ascending, Table::Data, b"", None, visit)
        });
        assert_eq!(brief(), Some(found), "{obstacle}");
    };

    let puts = (0..400).map(|number| put(Table::Data, key(number), "value"));
    state.apply(&batch(1, puts.collect())).unwrap();
    check_is_brief_after_ordinary_scan("a buffer that is not sorted");

    state.write_back().unwrap();
    let deletions = (0..50).map(|number| delete(Table::Data, key(number)));
    state.apply(&batch(2, deletions.collect())).unwrap();
    check_is_brief_after_ordinary_scan("deletions in the buffer");

    let deletions = (50..100).map(|number| delete(Table::Data, key(number)));
    state.apply(&batch(3, deletions.collect())).unwrap();
    state.write_back().unwrap();
    check_is_brief_after_ordinary_scan("tombstones in RocksDB");

    // RocksDB may compact the new file at any moment, and its successor is not cached either.
    state.flush().unwrap();
    assert_eq!(brief(), None, "blocks that are not cached");
    eventually(|| {
        let found = first(10, |visit| {
            state.scan(Direction::Ascending, Table::Data, b"", None, visit)
        });
        brief() == Some(found)
    });
}

#[test]
fn brief_scans_share_their_budget_of_pairs_and_bytes() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    // Each pair has 10 bytes.
    let puts = (0..10).map(|number| put(Table::Data, key(number), "abcdef"));
    state.apply(&batch(1, puts.collect())).unwrap();
    let scan = |budget: &ScanBudget| {
        let mut visit = |_: &[u8], _: &[u8]| ControlFlow::Continue(());
        let scanned = state.scan_briefly(
            Direction::Ascending,
            Table::Data,
            b"",
            None,
            budget,
            &mut visit,
        );
        scanned.unwrap()
    };

    assert_eq!(scan(&ScanBudget::new(9, 100)), Coverage::GaveUp);
    assert_eq!(scan(&ScanBudget::new(10, 99)), Coverage::GaveUp);
    let budget = ScanBudget::new(10, 100);
    assert_eq!(scan(&budget), Coverage::Complete);
    assert_eq!(scan(&budget), Coverage::GaveUp);
}

#[test]
fn the_first_job_of_a_queue_is_found_without_stepping_over_the_earlier_ones() {
    // The jobs' keys rise or fall, and the queue is empty after each job or has a backlog.
    for (rises, backlog) in [(true, 0), (true, 500), (false, 0)] {
        let directory = scratch();
        let state = ShardState::open(directory.path(), &resources()).unwrap();
        let job = |number: u32| key(if rises { number } else { u32::MAX - number });
        state
            .apply(&batch(
                1,
                (0..backlog)
                    .map(|number| put(Table::Data, job(number), ""))
                    .collect(),
            ))
            .unwrap();
        set_perf_stats(PerfStatsLevel::EnableCount);
        let mut counts = PerfContext::default();
        counts.reset();
        let jobs = 10_000;
        for number in 0..jobs {
            let index = 2 * u64::from(number) + 2;
            state
                .apply(&batch(
                    index,
                    vec![put(Table::Data, job(number + backlog), "")],
                ))
                .unwrap();
            assert_eq!(
                first(1, |visit| state.scan(
                    Direction::Ascending,
                    Table::Data,
                    b"",
                    None,
                    visit
                ))[0]
                    .0,
                job(number)
            );
            state
                .apply(&batch(index + 1, vec![delete(Table::Data, job(number))]))
                .unwrap();
            if number % 20 == 0 {
                state.write_back().unwrap();
            }
        }
        let skipped = counts.metric(PerfMetric::InternalDeleteSkippedCount) / u64::from(jobs);
        assert!(
            (1..200).contains(&skipped),
            "a scan stepped over {skipped} tombstones on average ({rises}, {backlog})"
        );
    }
}

#[test]
fn urgent_jobs_do_not_bring_back_the_cost_of_earlier_deletions() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    state
        .apply(&batch(
            1,
            (1000..11_000)
                .map(|number| delete(Table::Data, key(number)))
                .collect(),
        ))
        .unwrap();
    state.write_back().unwrap();
    let scan = || {
        assert_eq!(
            first(1, |visit| state.scan(
                Direction::Ascending,
                Table::Data,
                b"",
                None,
                visit
            )),
            []
        )
    };
    scan();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counts = PerfContext::default();
    counts.reset();
    for round in 0..100 {
        let jobs = [key(20_000 + round), key(round)];
        let index = 2 * u64::from(round) + 2;
        state
            .apply(&batch(
                index,
                jobs.iter()
                    .map(|job| put(Table::Data, job.clone(), ""))
                    .collect(),
            ))
            .unwrap();
        state
            .apply(&batch(
                index + 1,
                jobs.iter()
                    .map(|job| delete(Table::Data, job.clone()))
                    .collect(),
            ))
            .unwrap();
        scan();
    }
    assert!(counts.metric(PerfMetric::InternalDeleteSkippedCount) < 10_000);
}

#[derive(Clone, Debug)]
enum Step {
    Put(Range<u32>),
    Delete(Range<u32>),
    Scan(Range<u32>, usize, Direction),
    WriteBack,
    Flush,
    /// Replaces the snapshot that each scan also reads.
    Snapshot,
}

fn step() -> impl Strategy<Value = Step> {
    let range =
        |most: u32| (0..300_u32, 1..=most).prop_map(|(start, length)| start..start + length);
    prop_oneof![
        4 => prop_oneof![range(1), range(80)].prop_map(Step::Put),
        3 => range(200).prop_map(Step::Delete),
        8 => (range(400), prop_oneof![Just(1), Just(usize::MAX)], any::<bool>())
            .prop_map(|(range, most, reverse)| Step::Scan(range, most, Direction::from_reverse(reverse))),
        2 => Just(Step::WriteBack),
        1 => Just(Step::Flush),
        1 => Just(Step::Snapshot),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn scans_among_tombstones_give_exactly_the_live_keys(steps in prop::collection::vec(step(), 1..60)) {
        let directory = scratch();
        let state = ShardState::open(directory.path(), &resources()).unwrap();
        let mut model = Model::new();
        let pinned = state.pin();
        let mut earlier = (pinned.snapshot(), Model::new());
        for (index, step) in (1_u64..).zip(steps.into_iter().chain([Step::Scan(0..1000, usize::MAX, Direction::Ascending)])) {
            match step {
                Step::Put(range) => {
                    let value = index.to_be_bytes().to_vec();
                    model.extend(range.clone().map(|number| (key(number), value.clone())));
                    state.apply(&batch(index, range.map(|at| put(Table::Data, key(at), value.clone())).collect())).unwrap();
                }
                Step::Delete(range) => {
                    range.clone().for_each(|number| drop(model.remove(&key(number))));
                    state.apply(&batch(index, range.map(|at| delete(Table::Data, key(at))).collect())).unwrap();
                }
                Step::Scan(range, most, direction) => {
                    let start = key(range.start);
                    let end = key(range.end);
                    let of = |model: &Model| -> Vec<_> {
                        direction.arrange(model.range(start.clone()..end.clone())).take(most).map(|(k, v)| (k.clone(), v.clone())).collect()
                    };
                    // A brief scan may give up, but it never gives another answer.
                    for budget in [3, 60, 10_000] {
                        if let Some(found) = first_briefly(&state, direction, range.clone(), most, budget) {
                            prop_assert_eq!(found, of(&model));
                        }
                    }
                    let then = first(most, |visit| earlier.0.scan(direction, Table::Data, &start, Some(&end), visit));
                    prop_assert_eq!(then, of(&earlier.1));
                    prop_assert_eq!(first(most, |visit| state.scan(direction, Table::Data, &start, Some(&end), visit)), of(&model));
                }
                Step::WriteBack => state.write_back().unwrap(),
                Step::Flush => state.flush().unwrap(),
                Step::Snapshot => earlier = (pinned.snapshot(), model.clone()),
            }
        }
    }
}

#[test]
fn deleted_keys_without_values_free_their_space() {
    let directory = scratch();
    let state = ShardState::open(directory.path(), &resources()).unwrap();
    let keys: Vec<Vec<u8>> = (0..20_000).map(|_| noise(100)).collect();
    let puts = keys.iter().map(|key| put(Table::Data, key.clone(), ""));
    state.apply(&batch(1, puts.collect())).unwrap();
    state.flush().unwrap();
    let before = state.statistics().disk_bytes;

    let deletions = keys.into_iter().map(|key| delete(Table::Data, key));
    state.apply(&batch(2, deletions.collect())).unwrap();
    assert_eq!(state.unflushed_deletions(), 20_000);
    state.flush().unwrap();
    assert_eq!(state.unflushed_deletions(), 0);

    while state.reclaim_space(WriteLoad::Quiet).unwrap() {}
    assert!(state.statistics().disk_bytes < before / 10);
}

#[test]
fn a_few_large_values_free_their_space_among_many_small_ones() {
    for replacement in [None, Some("x")] {
        let directory = scratch();
        let state = ShardState::open(directory.path(), &resources()).unwrap();
        let large = |number: u32| {
            (0..50_000)
                .flat_map(|word| crc32c::crc32c(&key(number << 16 | word)).to_le_bytes())
                .collect::<Vec<_>>()
        };
        let value = |number| {
            if number % 400 == 0 {
                large(number)
            } else {
                Vec::new()
            }
        };
        state
            .apply(&batch(
                1,
                (0..4000)
                    .map(|number| put(Table::Data, key(number), value(number)))
                    .collect(),
            ))
            .unwrap();
        state.flush().unwrap();
        let before = state.statistics().disk_bytes;
        assert!(
            !state.reclaim_space(WriteLoad::Quiet).unwrap(),
            "nothing was deleted"
        );
        let change = |at| {
            replacement.map_or_else(
                || delete(Table::Data, key(at)),
                |new| put(Table::Data, key(at), new),
            )
        };
        state
            .apply(&batch(2, (0..4000).step_by(400).map(change).collect()))
            .unwrap();
        while state.reclaim_space(WriteLoad::Quiet).unwrap() {}
        assert!(
            state.statistics().disk_bytes < before / 10,
            "{replacement:?}"
        );
        assert_eq!(state.get(Table::Data, &key(1)).unwrap().unwrap(), "");
    }
}

/// A state with values of 200 KB that no compression shrinks.
struct LargeValues {
    state: ShardState,
    applied_index: u64,
}

impl LargeValues {
    /// Stores the values with these numbers, in a file of their own.
    fn store(&mut self, numbers: Range<u32>) {
        let value = |number: u32| {
            (0..50_000)
                .flat_map(|word| crc32c::crc32c(&key(number << 16 | word)).to_le_bytes())
                .collect::<Vec<_>>()
        };
        let puts = numbers.map(|number| put(Table::Data, key(number), value(number)));
        self.applied_index += 1;
        let puts = batch(self.applied_index, puts.collect());
        self.state.apply(&puts).unwrap();
        self.state.flush().unwrap();
    }

    /// Deletes the values with these numbers. The tombstones stay in memory.
    fn delete(&mut self, numbers: Range<u32>) {
        let deletions = numbers.map(|number| delete(Table::Data, key(number)));
        self.applied_index += 1;
        let deletions = batch(self.applied_index, deletions.collect());
        self.state.apply(&deletions).unwrap();
        self.state.write_back().unwrap();
    }

    /// Replaces a key with the next higher one, as the index of expiries does for a renewed value.
    fn move_up(&mut self, number: u32) {
        let changes = vec![
            delete(Table::Data, key(number)),
            put(Table::Data, key(number + 1), ""),
        ];
        self.applied_index += 1;
        let changes = batch(self.applied_index, changes);
        self.state.apply(&changes).unwrap();
    }
}

#[test]
fn a_busy_state_is_compacted_once_it_has_shrunk_by_a_third() {
    let directory = scratch();
    let mut values = LargeValues {
        state: ShardState::open(directory.path(), &resources()).unwrap(),
        applied_index: 0,
    };
    values.store(0..200);
    let before = values.state.statistics().disk_bytes;

    values.delete(0..50);
    assert!(!values.state.reclaim_space(WriteLoad::Busy).unwrap());

    values.delete(50..120);
    while values.state.reclaim_space(WriteLoad::Busy).unwrap() {}
    assert!(values.state.statistics().disk_bytes < before / 2);
    assert!(values.state.get(Table::Data, &key(120)).unwrap().is_some());
}

#[test]
fn a_compaction_ends_although_the_last_key_of_a_table_keeps_moving_up() {
    let directory = scratch();
    let mut values = LargeValues {
        state: ShardState::open(directory.path(), &resources()).unwrap(),
        applied_index: 0,
    };
    values.store(0..100);
    let before = values.state.statistics().disk_bytes;
    values.delete(0..70);

    let has_ended = (99..200).any(|last| {
        values.move_up(last);
        !values.state.reclaim_space(WriteLoad::Busy).unwrap()
    });
    assert!(has_ended);
    assert!(values.state.statistics().disk_bytes < before / 2);
}

#[test]
fn a_busy_state_that_writes_as_much_as_it_deletes_needs_no_compaction_of_ours() {
    let directory = scratch();
    let mut values = LargeValues {
        state: ShardState::open(directory.path(), &resources()).unwrap(),
        applied_index: 0,
    };
    values.store(0..80);
    values.delete(0..80);
    values.store(80..160);

    assert!(!values.state.reclaim_space(WriteLoad::Busy).unwrap());
    assert!(values.state.reclaim_space(WriteLoad::Quiet).unwrap());
}
