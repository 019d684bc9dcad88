//! A table can be rebuilt if the result fits, and a database can always get below its limit.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{Databases, PrivateCopy, Statement};
use proptest::prelude::*;

use crate::shard::AMPLE;
use crate::versioned::{Versioned, database_of};

const LIMITS: SqlLimits = SqlLimits {
    database_bytes: 200 * 1024,
    ..AMPLE
};
const TABLE: &str = "CREATE TABLE t (a)";
const COPY: [&str; 2] = [
    "CREATE TABLE new_t (a NOT NULL)",
    "INSERT INTO new_t SELECT * FROM t",
];
const REPLACE: [&str; 2] = ["DROP TABLE t", "ALTER TABLE new_t RENAME TO t"];
/// Takes a page of its own.
const INSERT: &str = "INSERT INTO t VALUES (zeroblob(900))";
const COUNT: &str = "SELECT count(*) FROM t";

fn rebuild() -> String {
    [COPY, REPLACE].concat().join(";")
}

/// Returns a dbname in which Ada's database takes no further row.
fn with_full_database() -> Versioned {
    let mut dbname = Versioned::with_limits(LIMITS);
    dbname.store("", &[TABLE]).unwrap();
    fill(&mut dbname);
    dbname
}

fn fill(dbname: &mut Versioned) {
    for _ in 0..200 {
        if let Err(failure) = dbname.execute("ada", INSERT) {
            assert_eq!(failure.reason, Reason::DatabaseTooLarge, "{failure}");
            return;
        }
    }
    panic!("200 pages of rows have fitted");
}

/// Runs statements as a connection's transaction, without storing it.
fn on_connection(dbname: &Versioned, statements: &[&str]) -> Result<(), Failure> {
    let snapshot = Arc::new(dbname.shard.memory.view.clone());
    let mut copy = PrivateCopy::open(snapshot, database_of("ada"), LIMITS, 0)?;
    for sql in [&["BEGIN"][..], statements, &["COMMIT"][..]].concat() {
        copy.run(&Statement::new(sql), false, &AtomicBool::new(false))?;
    }
    Ok(())
}

#[test]
fn a_full_database_survives_rebuilds_and_gains_no_room_by_them() {
    let mut dbname = with_full_database();
    let rows = dbname.number("ada", COUNT);

    on_connection(&dbname, &[COPY, REPLACE].concat()).unwrap();
    dbname.execute("ada", &rebuild()).unwrap();
    dbname.store("", &[TABLE, &rebuild(), &rebuild()]).unwrap();
    fill(&mut dbname);

    assert_eq!(dbname.number("ada", COUNT), rows);
    assert!(dbname.number("ada", "PRAGMA page_count") <= 400);
}

#[test]
fn a_result_that_does_not_fit_is_refused_whole() {
    let mut dbname = with_full_database();
    dbname
        .execute("ada", "DELETE FROM t WHERE rowid > 150")
        .unwrap();

    let failure = on_connection(&dbname, &COPY).unwrap_err();
    assert_eq!(failure.reason, Reason::DatabaseTooLarge, "{failure}");
    let failure = dbname.execute("ada", &COPY.join(";")).unwrap_err();
    assert_eq!(failure.reason, Reason::DatabaseTooLarge, "{failure}");
    assert_eq!(
        dbname.number("ada", "SELECT count(*) FROM sqlite_schema"),
        1
    );

    dbname.store("", &[TABLE, &COPY.join(";")]).unwrap();
    let failure = dbname.execute("ada", "DELETE FROM t").unwrap_err();
    assert_eq!(failure.reason, Reason::SchemaUpgradeFailed, "{failure}");
    assert_eq!(failure.metadata["cause"], "DATABASE_TOO_LARGE");
}

#[test]
fn the_room_of_a_transaction_has_a_bound() {
    let dbname = with_full_database();
    let twice = "CREATE TABLE big AS SELECT * FROM t UNION ALL SELECT * FROM t";
    let failure = on_connection(&dbname, &[twice, "DROP TABLE big"]).unwrap_err();
    assert_eq!(failure.reason, Reason::DatabaseTooLarge, "{failure}");
}

#[test]
fn a_database_at_or_above_its_limit_gets_out() {
    let mut dbname = with_full_database();
    dbname.shard.databases = Databases::new(SqlLimits {
        database_bytes: 50 * 1024,
        ..LIMITS
    })
    .unwrap();

    dbname.store("", &[TABLE, "CREATE TABLE more (a)"]).unwrap();
    dbname
        .execute("ada", "DELETE FROM t WHERE rowid = 1")
        .unwrap();
    dbname.execute("ada", &rebuild()).unwrap();
    let failure = dbname.execute("ada", INSERT).unwrap_err();
    assert_eq!(failure.reason, Reason::DatabaseTooLarge, "{failure}");

    dbname
        .execute("ada", "DELETE FROM t WHERE rowid > 10")
        .unwrap();
    dbname.execute("ada", INSERT).unwrap();
}

#[test]
fn a_delete_may_need_room_but_gains_little() {
    let mut dbname = with_full_database();
    let logging = "CREATE TABLE log (a); CREATE TRIGGER gone AFTER DELETE ON t BEGIN INSERT INTO log \
                   VALUES (old.a), (old.a); END";
    dbname.store("", &[TABLE, logging]).unwrap();

    let delete_few = "DELETE FROM t WHERE rowid <= 5";
    dbname.execute("ada", delete_few).unwrap();
    on_connection(&dbname, &["DELETE FROM t WHERE rowid <= 10"]).unwrap();
    let failure = dbname
        .execute("ada", "DELETE FROM t WHERE rowid <= 50")
        .unwrap_err();
    assert_eq!(failure.reason, Reason::DatabaseTooLarge, "{failure}");
}

#[test]
fn the_rebuild_of_a_full_database_may_end_above_the_limit() {
    let mut dbname = with_full_database();
    let rows = dbname.number("ada", COUNT);

    let more_rows = ["INSERT INTO new_t SELECT * FROM t LIMIT 15"];
    let growing = [&COPY[..], &more_rows[..], &REPLACE[..]].concat().join(";");
    dbname.store("", &[TABLE, &growing]).unwrap();
    assert_eq!(dbname.number("ada", COUNT), rows + 15);
}

#[test]
fn a_database_that_an_upgrade_took_above_the_limit_can_be_imported_again() {
    let mut dbname = with_full_database();
    let growth = "INSERT INTO t SELECT * FROM t LIMIT 15";
    dbname.store("", &[TABLE, growth]).unwrap();
    let rows = dbname.number("ada", COUNT);

    let file = dbname.export("ada");
    assert!(file.len() > LIMITS.database_bytes, "{}", file.len());
    dbname.import("bob", &file, 2);
    assert_eq!(dbname.number("bob", COUNT), rows);

    let failure = dbname.execute("bob", INSERT).unwrap_err();
    assert_eq!(failure.reason, Reason::DatabaseTooLarge, "{failure}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn no_series_of_upgrades_takes_a_database_past_its_ceiling(
        limit_kib in prop_oneof![Just(200_usize), 40..200_usize],
        rows_per_upgrade in 1..20_usize,
    ) {
        let mut dbname = with_full_database();
        let lowered = SqlLimits {
            database_bytes: limit_kib * 1024,
            ..LIMITS
        };
        dbname.shard.databases = Databases::new(lowered).unwrap();

        // Each row takes a page of 1 KiB, and no ceiling is more than a quarter of the limit away.
        let growth = format!("INSERT INTO t SELECT * FROM t LIMIT {rows_per_upgrade}");
        let mut migrations = vec![TABLE];
        let failure = loop {
            migrations.push(&growth);
            dbname.store("", &migrations).unwrap();
            if let Err(failure) = dbname.execute("ada", "SELECT 1") {
                break failure;
            }
            let added_kib = (migrations.len() - 1) * rows_per_upgrade;
            prop_assert!(added_kib <= limit_kib / 4 + 1, "{} KiB were added", added_kib);
        };
        prop_assert_eq!(failure.metadata["cause"].as_str(), "DATABASE_TOO_LARGE");
    }
}
