//! A private copy changes its database all at once, or not at all.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_proto::internal::v1::SqlChange;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{Cell, PrivateCopy, Statement, sweep_page_sets};

use crate::shard::{AMPLE, Shard, book, text};

const FILL: &str = "CREATE TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 \
                    FROM n LIMIT 500) SELECT i, randomblob(300) FROM n";

/// Runs a statement on a copy, and stages its pages unless they fit into a write set of this size.
fn prepare(shard: &mut Shard, sql: &str, write_set_bytes: usize) -> SqlChange {
    let mut copy =
        PrivateCopy::open(Arc::new(shard.memory.view.clone()), book(), AMPLE, 0).unwrap();
    copy.run(&Statement::new(sql), false, &AtomicBool::new(false))
        .unwrap();
    let mut change = copy.finish().0.unwrap();
    let set = rand::random();
    let is_staged = !change.fits(write_set_bytes);
    while is_staged && let Some(part) = change.next_part(write_set_bytes).unwrap() {
        shard
            .commit(|databases, transaction| {
                databases.stage(transaction, (&book(), set), part.first_page, &part.pages)
            })
            .unwrap();
    }
    change.into_message(set)
}

fn commit(shard: &mut Shard, change: &SqlChange) -> Result<(), Failure> {
    shard.commit(|databases, transaction| databases.commit(transaction, &book(), change))
}

#[test]
fn a_change_shows_with_its_last_entry_and_only_if_nobody_else_has_written() {
    for write_set_bytes in [10_000, 1 << 20] {
        let mut shard = Shard::new();
        let created = prepare(&mut shard, FILL, write_set_bytes);
        assert_eq!(
            shard.query(&book(), "SELECT 1").unwrap_err().reason,
            Reason::DatabaseNotFound
        );
        commit(&mut shard, &created).unwrap();
        let [first, second] = ["UPDATE t SET i = 2", "UPDATE t SET i = 3"]
            .map(|sql| prepare(&mut shard, sql, write_set_bytes));
        assert_eq!(
            shard.query(&book(), "SELECT max(i) FROM t").unwrap().rows,
            [[Cell::Integer(500)]]
        );
        commit(&mut shard, &first).unwrap();
        for outdated in [second, first, created] {
            assert_eq!(
                commit(&mut shard, &outdated).unwrap_err().reason,
                Reason::TransactionAborted
            );
        }
        assert_eq!(
            shard.query(&book(), "SELECT sum(i) FROM t").unwrap().rows,
            [[Cell::Integer(1000)]]
        );
        assert_eq!(
            shard.query(&book(), "PRAGMA integrity_check").unwrap().rows,
            [[text("ok")]]
        );
    }
}

#[test]
fn a_dropped_table_takes_no_space_and_vacuum_removes_its_pages() {
    for write_set_bytes in [10_000, 1 << 20] {
        let mut shard = Shard::new();
        shard.sql(&book(), FILL).unwrap();
        shard.sql(&book(), "DROP TABLE t").unwrap();
        let info = shard
            .databases
            .describe(&shard.memory.view, &book())
            .unwrap()
            .info
            .unwrap();
        assert!(info.stored_bytes < info.size_bytes / 50, "{info:?}");
        let vacuumed = prepare(&mut shard, "VACUUM", write_set_bytes);
        commit(&mut shard, &vacuumed).unwrap();
        shard
            .commit(|_, transaction| sweep_page_sets(transaction))
            .unwrap();
        assert_eq!(shard.stored_keys(), 2, "the entry and the first page");
    }
}
