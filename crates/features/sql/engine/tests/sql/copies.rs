//! A private copy changes its database all at once, or not at all.

use cirrus_proto::Reason;
use cirrus_proto::internal::v1::SweepPages;
use cirrus_sql::{Cell, sweep_page_sets};

use crate::shard::{Shard, book, text};

const FILL: &str = "CREATE TABLE t AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 \
                    FROM n LIMIT 500) SELECT i, randomblob(300) FROM n";

#[test]
fn a_change_shows_with_its_last_entry_and_only_if_nobody_else_has_written() {
    for write_set_bytes in [10_000, 1 << 20] {
        let mut shard = Shard::new();
        let created = shard.prepare(FILL, write_set_bytes);
        assert_eq!(
            shard.query(&book(), "SELECT 1").unwrap_err().reason,
            Reason::DatabaseNotFound
        );
        shard.commit_change(&created).unwrap();
        let [first, second] = ["UPDATE t SET i = 2", "UPDATE t SET i = 3"]
            .map(|sql| shard.prepare(sql, write_set_bytes));
        assert_eq!(
            shard.query(&book(), "SELECT max(i) FROM t").unwrap().rows,
            [[Cell::Integer(500)]]
        );
        shard.commit_change(&first).unwrap();
        for outdated in [second, first, created] {
            assert_eq!(
                shard.commit_change(&outdated).unwrap_err().reason,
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
        let vacuumed = shard.prepare("VACUUM", write_set_bytes);
        shard.commit_change(&vacuumed).unwrap();
        shard
            .commit(|_, transaction| sweep_page_sets(SweepPages { merges: true }, transaction))
            .unwrap();
        assert_eq!(shard.stored_keys(), 2, "the entry and the first page");
    }
}
