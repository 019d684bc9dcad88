#![allow(clippy::unwrap_used)]
use cirrus_kv::{MemoryShard, try_evaluate};
use cirrus_proto::internal::v1::{Command, StoredBackfillEnd, SweepBackfillMarks};

use super::*;

const ID: u64 = 1;

/// Returns a catalog with one running backfill, in which one user may fail.
fn catalog() -> MemoryShard {
    let mut catalog = MemoryShard::default();
    add(&mut catalog, ID, State::Running);
    catalog
}

fn add(catalog: &mut MemoryShard, id: u64, state: State) {
    let record = BackfillRecord {
        backfill: Backfill {
            id,
            state: state.into(),
            options: Some(BackfillOptions {
                failures_max: Some(1),
                ..DEFAULTS
            }),
            ..Backfill::default()
        },
        stored: StoredBackfill::default(),
    };
    catalog
        .try_run(|transaction| record.store(transaction))
        .unwrap();
}

fn record(catalog: &MemoryShard) -> BackfillRecord {
    require(&catalog.begin(), ID).unwrap()
}

fn failed_users(catalog: &MemoryShard) -> Vec<Bytes> {
    let request = ListBackfillsRequest { backfill_id: ID };
    let failures = list(&request, &catalog.begin()).unwrap().failures;
    failures.into_iter().map(|failure| failure.user).collect()
}

/// Returns the next page, which has changed ten users. An empty cursor makes it the last one.
fn page(catalog: &MemoryShard, failed: &[&'static str], cursor: &'static str) -> AdvanceBackfill {
    let failure = |user: &&'static str| BackfillFailure {
        user: Bytes::from(*user),
        ..BackfillFailure::default()
    };
    AdvanceBackfill {
        backfill_id: ID,
        revision: record(catalog).stored.revision,
        changed: 10,
        failures: failed.iter().map(failure).collect(),
        cursor: cursor.into(),
        is_at_end: cursor.is_empty(),
        ..AdvanceBackfill::default()
    }
}

fn apply(catalog: &mut MemoryShard, page: &AdvanceBackfill) {
    catalog
        .try_run(|transaction| advance(page, transaction))
        .unwrap();
}

fn run_page(catalog: &mut MemoryShard, failed: &[&'static str], cursor: &'static str) {
    let next = page(catalog, failed, cursor);
    apply(catalog, &next);
}

fn ask_for(catalog: &mut MemoryShard, state: State) -> Result<reply::Kind, Failure> {
    let request = ChangeBackfillRequest {
        backfill_id: ID,
        state: state.into(),
        ..ChangeBackfillRequest::default()
    };
    catalog.try_run(|transaction| change(&request, transaction))
}

fn erase(catalog: &mut MemoryShard, user: &'static str) {
    let erased = BTreeSet::from([user.as_bytes()]);
    catalog
        .try_run(|transaction| forget_users(&erased, transaction))
        .unwrap();
}

#[test]
fn a_page_that_two_leaders_have_run_counts_once() {
    let mut catalog = catalog();
    let first = page(&catalog, &[], "eve");
    apply(&mut catalog, &first);
    apply(&mut catalog, &first);
    run_page(&mut catalog, &[], "");

    let backfill = record(&catalog).backfill;
    assert_eq!(backfill.changed, 20);
    assert_eq!(backfill.state(), State::Done);
    assert!(ask_for(&mut catalog, State::Running).is_err());
    assert!(ask_for(&mut catalog, State::Cancelled).is_err());
}

#[test]
fn a_backfill_with_failures_stops_and_can_be_resumed() {
    let mut catalog = catalog();
    run_page(&mut catalog, &["ada"], "bob");
    assert_eq!(record(&catalog).backfill.state(), State::Running);
    run_page(&mut catalog, &["bob"], "eve");
    assert_eq!(record(&catalog).backfill.state(), State::Stopped);
    assert_eq!(failed_users(&catalog), ["ada", "bob"]);

    ask_for(&mut catalog, State::Running).unwrap();
    assert_eq!(record(&catalog).stored.attempt, 1);
    run_page(&mut catalog, &["bob"], "");
    let backfill = record(&catalog).backfill;
    assert_eq!(backfill.state(), State::Stopped);
    assert_eq!(backfill.changed, 10);
    assert_eq!(failed_users(&catalog), ["bob"]);
}

#[test]
fn a_cancelled_backfill_counts_its_last_page_and_never_runs_again() {
    let mut catalog = catalog();
    let under_way = page(&catalog, &[], "eve");
    ask_for(&mut catalog, State::Cancelled).unwrap();
    apply(&mut catalog, &under_way);

    let backfill = record(&catalog).backfill;
    assert_eq!(backfill.changed, 10);
    assert_eq!(backfill.state(), State::Cancelled);
    assert!(ask_for(&mut catalog, State::Running).is_err());
}

#[test]
fn after_a_recovery_a_backfill_does_not_rely_on_its_cursor() {
    let mut catalog = catalog();
    run_page(&mut catalog, &[], "eve");
    let under_way = page(&catalog, &[], "");
    catalog.try_run(stop_after_recovery).unwrap();
    apply(&mut catalog, &under_way);
    assert_eq!(record(&catalog).backfill.state(), State::Stopped);

    ask_for(&mut catalog, State::Running).unwrap();
    assert!(record(&catalog).stored.cursor.is_empty());
}

#[test]
fn no_backfill_keeps_the_name_of_an_erased_user() {
    let mut catalog = catalog();
    run_page(&mut catalog, &["ada"], "bob");
    let under_way = page(&catalog, &["eve"], "zoe");
    erase(&mut catalog, "ada");
    erase(&mut catalog, "eve");
    apply(&mut catalog, &under_way);
    assert!(failed_users(&catalog).is_empty());
    assert_eq!(record(&catalog).stored.cursor, "bob");

    erase(&mut catalog, "bob");
    let rewound = record(&catalog);
    assert!(rewound.stored.cursor.is_empty());
    assert_eq!(rewound.backfill.changed, 0);
}

#[test]
fn only_ended_backfills_make_room_for_new_ones() {
    let mut catalog = catalog();
    let make_room_in = |catalog: &mut MemoryShard| {
        catalog.try_run(|transaction| {
            let records = all(transaction)?;
            make_room(&records, transaction)
        })
    };
    for id in 2..=KEPT_MAX as u64 {
        add(&mut catalog, id, State::Done);
    }
    make_room_in(&mut catalog).unwrap();
    assert!(find(&catalog.begin(), ID).unwrap().is_some());
    assert!(find(&catalog.begin(), 2).unwrap().is_none());

    for id in 2..=UNFINISHED_MAX as u64 {
        add(&mut catalog, id, State::Stopped);
    }
    let refusal = make_room_in(&mut catalog).unwrap_err();
    assert_eq!(refusal.reason, Reason::ChangeRefused);
}

/// Restores a running backfill from two shards, each of which may have recorded its end.
fn restored(feature_level: u32, ends: [Option<StoredBackfillEnd>; 2]) -> Option<BackfillRecord> {
    let mut catalog = catalog();
    run_page(&mut catalog, &[], "eve");
    let mut running = record(&catalog);
    running.stored.has_marks = true;
    running.stored.feature_level = feature_level;
    catalog
        .try_run(|transaction| running.store(transaction))
        .unwrap();

    let states = ends.map(|end| {
        let sweep = SweepBackfillMarks {
            end,
            ..SweepBackfillMarks::default()
        };
        let mut shard = MemoryShard::default();
        shard
            .try_run(|transaction| try_evaluate(&Command::own(sweep.into()), transaction))
            .unwrap();
        shard.view
    });
    let halves = SlotRange::ALL.halves().unwrap();
    let shards = [0, 1].map(|index| RestoredShard {
        slots: halves[index],
        state: &states[index],
    });

    let effects = restore(&catalog.begin(), &shards, false).unwrap();
    let mut new_catalog = MemoryShard::default();
    new_catalog.view.apply(&effects);
    find(&new_catalog.begin(), ID).unwrap()
}

#[test]
fn a_restore_continues_a_backfill_only_where_no_shard_has_recorded_its_end() {
    let done = Some(StoredBackfillEnd::default());
    let cancelled = Some(StoredBackfillEnd { is_cancelled: true });

    let continued = restored(SAFE_DEFAULTS, [done, None]).unwrap();
    assert_eq!(continued.backfill.state(), State::Running);
    assert!(continued.stored.cursor.is_empty());
    let [first_half, _] = SlotRange::ALL.halves().unwrap();
    assert_eq!(continued.stored.finished_slots, [first_half]);

    assert_eq!(restored(SAFE_DEFAULTS, [done, done]), None);
    assert_eq!(restored(SAFE_DEFAULTS, [None, cancelled]), None);
    assert_eq!(restored(0, [None, None]), None);
}
