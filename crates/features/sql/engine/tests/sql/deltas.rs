//! A large change stages only its own pages, and nobody notices while they are merged.

use std::ops::ControlFlow;

use bytes::Bytes;
use cirrus_kv::transactions::participant;
use cirrus_kv::{Transaction, View as _};
use cirrus_proto::internal::v1::{Lock, StagedPages, StoredDatabase, SweepPages, Table, Unlock};
use cirrus_sql::{
    Databases, Removal, database_of_page, decode_entry, discard_page_set, entry_key, export,
    sweep_page_sets,
};
use proptest::prelude::*;

use crate::shard::{AMPLE, Shard, book, text};

/// Changes of more than a few pages are staged.
const SMALL_WRITE_SET_BYTES: usize = 10_000;
const LARGE_WRITE_SET_BYTES: usize = 1 << 20;
/// Each row takes a page.
const FILL: &str = "CREATE TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 \
                    FROM n LIMIT 200) SELECT 0 AS changes, printf('%.800c', 'x') AS body FROM n";
const ROWS: &str = "SELECT changes, body FROM t ORDER BY rowid";

/// Returns a shard whose database has 200 rows, and which merges about 30 pages at a time.
fn filled_shard() -> Shard {
    let mut shard = Shard::new();
    shard.sql(&book(), FILL).unwrap();
    shard.memory.limits.write_set_bytes = 64 << 10;
    shard
}

fn update_every(nth: u32) -> String {
    format!("UPDATE t SET changes = changes + 1, body = substr(body, 2) WHERE rowid % {nth} = 1")
}

fn change_on_copy(shard: &mut Shard, sql: &str) {
    let change = shard.prepare(sql, SMALL_WRITE_SET_BYTES);
    shard.commit_change(&change).unwrap();
}

/// Returns whether the sweep has found any work.
fn sweep(shard: &mut Shard) -> bool {
    sweep_with(shard, SweepPages { merges: true })
}

fn sweep_with(shard: &mut Shard, request: SweepPages) -> bool {
    let outcome = shard.commit(|_, transaction| sweep_page_sets(request, transaction));
    outcome.unwrap().removed > 0
}

fn entry(shard: &Shard) -> StoredDatabase {
    let stored = shard.memory.view.get(Table::Objects, &entry_key(&book()));
    decode_entry(&stored.unwrap().unwrap()).unwrap()
}

fn file(shard: &Shard) -> Vec<u8> {
    let mut file = Vec::new();
    let mut append = |page: &[u8]| {
        file.extend_from_slice(page);
        ControlFlow::Continue(())
    };
    export(&shard.memory.view, &book(), &AMPLE, &mut append).unwrap();
    file
}

/// Sweeps to the end, and checks that exactly the pages are left which the entry describes.
fn check_nothing_is_left_over(shard: &mut Shard) {
    while sweep(shard) {}

    let entry = entry(shard);
    let objects = shard.memory.view.table(Table::Objects).iter();
    let pages = objects.filter(|(key, _)| database_of_page(key).is_some());
    let stored_bytes: usize = pages.map(|(_, page)| page.len()).sum();
    assert_eq!(entry.delta, None);
    assert_eq!(shard.stored_keys(), 1 + entry.page_count as usize);
    assert_eq!(stored_bytes as u64, entry.stored_bytes);
}

#[test]
fn a_large_change_stages_only_its_pages_unless_that_would_cost_more() {
    for (sql, expected_pages) in [
        (update_every(4), 50..55),
        ("UPDATE t SET changes = 1".to_owned(), 200..210),
    ] {
        let mut shard = filled_shard();
        let keys_before = shard.stored_keys();
        shard.prepare(&sql, SMALL_WRITE_SET_BYTES);

        let staged_pages = shard.stored_keys() - keys_before;
        assert!(expected_pages.contains(&staged_pages), "{staged_pages}");
    }
}

#[test]
fn a_merge_changes_neither_the_file_nor_its_generation_nor_its_time() {
    let mut shard = filled_shard();
    change_on_copy(&mut shard, &update_every(3));
    let before = entry(&shard);
    let file_before = file(&shard);
    assert!(before.delta.is_some() && !before.is_from_merge);

    let mut sweeps = 0;
    while sweep(&mut shard) {
        sweeps += 1;
        shard.memory.head.clock_ms += 1;
        assert!(file(&shard) == file_before);
    }
    assert!(sweeps > 3, "{sweeps}");
    let expected = StoredDatabase {
        delta: None,
        is_from_merge: true,
        ..before
    };
    assert_eq!(entry(&shard), expected);

    shard.sql(&book(), &update_every(100)).unwrap();
    assert!(!entry(&shard).is_from_merge);
}

#[test]
fn a_sweep_without_merges_leaves_a_delta_alone_but_deletes_the_sets_behind_it() {
    let mut shard = filled_shard();
    change_on_copy(&mut shard, &update_every(3));
    let entry_before = entry(&shard);
    let keys_before = shard.stored_keys();

    let last_set = (&book(), u64::MAX);
    let part = StagedPages {
        first_page: 1,
        pages: vec![Bytes::from_static(b"page")],
        ..StagedPages::default()
    };
    let abandon = |databases: &mut Databases, transaction: &mut Transaction<'_>| {
        databases.stage(transaction, last_set, &part)?;
        discard_page_set(transaction, last_set.0, last_set.1)
    };
    shard.commit(abandon).unwrap();
    assert!(shard.stored_keys() > keys_before);

    while sweep_with(&mut shard, SweepPages { merges: false }) {}
    assert_eq!(entry(&shard), entry_before);
    assert_eq!(shard.stored_keys(), keys_before);
}

#[test]
fn no_page_moves_while_another_shard_has_locked_the_user() {
    let mut shard = filled_shard();
    change_on_copy(&mut shard, &update_every(3));
    let lock = Lock {
        transaction_id: 7,
        users: vec![book().user],
        ..Lock::default()
    };
    let locked = shard.commit(|_, transaction| participant::lock(&lock, 1, transaction));
    let receipt = locked.unwrap().receipt.unwrap();

    let entry_before = entry(&shard);
    assert!(!sweep(&mut shard));
    assert_eq!(entry(&shard), entry_before);

    let unlock = Unlock {
        transaction_id: lock.transaction_id,
        buckets: receipt.buckets,
        ..Unlock::default()
    };
    shard
        .commit(|_, transaction| participant::unlock(&unlock, |_| Ok(None), transaction))
        .unwrap();
    check_nothing_is_left_over(&mut shard);
}

#[test]
fn a_database_that_is_removed_during_a_merge_leaves_no_pages_and_can_begin_anew() {
    let mut shard = filled_shard();
    change_on_copy(&mut shard, &update_every(3));
    sweep(&mut shard);
    assert!(entry(&shard).delta.is_some());

    let removal = shard.commit(|databases, transaction| databases.remove(transaction, &book()));
    assert_eq!(removal.unwrap(), Removal::Done);
    shard.sql(&book(), "CREATE TABLE t (a)").unwrap();
    check_nothing_is_left_over(&mut shard);
    assert_eq!(entry(&shard).page_count, 2);
}

#[test]
fn a_database_may_shrink_and_grow_again_during_a_merge() {
    let mut shard = filled_shard();
    change_on_copy(&mut shard, &update_every(3));
    shard.memory.limits.write_set_bytes = LARGE_WRITE_SET_BYTES;
    shard
        .sql(&book(), "DELETE FROM t WHERE rowid > 20")
        .unwrap();
    let vacuum = shard.prepare("VACUUM", LARGE_WRITE_SET_BYTES);
    shard.commit_change(&vacuum).unwrap();
    shard.sql(&book(), "INSERT INTO t SELECT * FROM t").unwrap();
    assert!(entry(&shard).delta.is_some());

    let file_before = file(&shard);
    check_nothing_is_left_over(&mut shard);
    assert!(file(&shard) == file_before);
}

/// A statement, and how it is mixed with the parts of a merge.
#[derive(Clone, Debug)]
struct Step {
    sql: String,
    /// The sweeps between the statement and its commit.
    sweeps: usize,
    /// Whether a small write by the executor follows.
    has_small_write: bool,
}

fn any_step() -> impl Strategy<Value = Step> {
    let sql = prop_oneof![
        4 => (3..10u32).prop_map(update_every),
        2 => (100..200u32).prop_map(update_every),
        2 => (1..60).prop_map(|rows| format!("INSERT INTO t SELECT * FROM t LIMIT {rows}")),
        1 => Just("DELETE FROM t WHERE rowid > (SELECT max(rowid) - 15 FROM t)".to_owned()),
        1 => Just("VACUUM".to_owned()),
    ];
    (sql, 0..3usize, any::<bool>()).prop_map(|(sql, sweeps, has_small_write)| Step {
        sql,
        sweeps,
        has_small_write,
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn staged_changes_give_the_rows_that_direct_ones_give(
        steps in proptest::collection::vec(any_step(), 1..10),
    ) {
        let mut shard = filled_shard();
        let mut control = filled_shard();
        control.memory.limits.write_set_bytes = LARGE_WRITE_SET_BYTES;

        for step in steps {
            let direct = control.prepare(&step.sql, LARGE_WRITE_SET_BYTES);
            control.commit_change(&direct).unwrap();
            let change = shard.prepare(&step.sql, SMALL_WRITE_SET_BYTES);
            for _ in 0..step.sweeps {
                sweep(&mut shard);
            }
            shard.commit_change(&change).unwrap();

            for shard in [&mut shard, &mut control] {
                if step.has_small_write {
                    shard.sql(&book(), &update_every(30)).unwrap();
                }
            }
            let expected = control.query(&book(), ROWS).unwrap().rows;
            prop_assert!(shard.query(&book(), ROWS).unwrap().rows == expected);
            prop_assert_eq!(file(&shard).len(), file(&control).len());
        }

        let file_before = file(&shard);
        check_nothing_is_left_over(&mut shard);
        prop_assert!(file(&shard) == file_before);
        let check = shard.query(&book(), "PRAGMA integrity_check").unwrap();
        prop_assert_eq!(check.rows, [[text("ok")]]);
    }
}
