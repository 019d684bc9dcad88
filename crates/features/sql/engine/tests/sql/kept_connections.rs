//! A connection that outlives other connections' changes answers like a new one.

use cirrus_proto::internal::v1::Table;
use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{
    Cell, CommandChanges, DatabaseId, Databases, Request, ResultSet, Statement, decode_entry,
    entry_key,
};
use proptest::prelude::*;
use proptest::sample::select;

use crate::shard::{AMPLE, Shard, book};

/// Some grow or shrink the file, and some give one name to different tables.
const CHANGES: &[&str] = &[
    "INSERT INTO t (v) VALUES (1)",
    "INSERT INTO t (v) VALUES (zeroblob(9000))",
    "UPDATE t SET v = id * 3 WHERE id % 2",
    "DELETE FROM t WHERE id % 3",
    "INSERT INTO words SELECT 'fox ' || count(*) FROM t",
    "DELETE FROM words WHERE rowid % 2",
    "INSERT INTO words (words, rank) VALUES ('rank', 'bm25(5.0)')",
    "INSERT INTO boxes SELECT NULL, count(*), 99 FROM t",
    "CREATE TABLE other AS SELECT 1 AS a",
    "CREATE TABLE other AS SELECT 2 AS b, 3 AS c",
    "CREATE VIEW other AS SELECT count(*) AS d FROM t",
    "DROP TABLE other",
    "ALTER TABLE t ADD COLUMN added DEFAULT 7",
    "CREATE INDEX IF NOT EXISTS by_value ON t (v)",
    "ANALYZE",
    "VACUUM",
];

const QUERIES: &[&str] = &[
    "SELECT * FROM t",
    "SELECT * FROM other",
    "SELECT body, rank FROM words('fox')",
    "SELECT * FROM boxes WHERE low >= 0",
    "EXPLAIN QUERY PLAN SELECT * FROM t WHERE v > 1 AND id > 1",
    "PRAGMA page_count",
    "SELECT changes(), total_changes(), last_insert_rowid()",
];

#[derive(Clone, Debug)]
enum Step {
    Execute(&'static str),
    /// The executor runs it, and its effects are dropped.
    Abandon(&'static str),
    OnCopy(&'static str),
    /// Queries by a reader and by the executor.
    Read,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => select(CHANGES).prop_map(Step::Execute),
        1 => select(CHANGES).prop_map(Step::Abandon),
        2 => select(CHANGES).prop_map(Step::OnCopy),
        3 => Just(Step::Read),
    ]
}

fn with_tables() -> Shard {
    let mut shard = Shard::new();
    for sql in [
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v)",
        "CREATE VIRTUAL TABLE words USING fts5(body)",
        "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)",
    ] {
        shard.sql(&book(), sql).unwrap();
    }
    shard
}

fn read(reader: &mut Databases, shard: &Shard, sql: &str) -> Result<ResultSet, Failure> {
    let id = book();
    let statements = [Statement::new(sql)];
    let mut results = reader.query(&shard.memory.view, 0, Request::new(&id, &statements))?;
    Ok(results.remove(0))
}

fn on_copy(shard: &mut Shard, sql: &str) -> Result<ResultSet, Failure> {
    shard.on_connection(&book(), &mut SqlConnection::default(), &Statement::new(sql))
}

/// Returns a result, or else the reason of its failure. Some failures come from compiling on a new
/// connection, and from compiling again on a kept one, so their details differ.
fn answer(outcome: Result<ResultSet, Failure>) -> Result<ResultSet, Reason> {
    outcome.map_err(|failure| failure.reason)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn a_kept_connection_answers_like_a_new_one(steps in proptest::collection::vec(step(), 1..30)) {
        let mut shard = with_tables();
        let mut reader = Databases::new(AMPLE).unwrap();

        // Many of the changes fail, such as a DROP of a missing table.
        for step in steps {
            match step {
                Step::Execute(sql) => drop(shard.sql(&book(), sql)),
                Step::OnCopy(sql) => drop(on_copy(&mut shard, sql)),
                Step::Abandon(sql) => {
                    let id = book();
                    let statements = [Statement::new(sql)];
                    let request = Request::new(&id, &statements);
                    drop(shard.databases.execute(&mut shard.memory.begin(), request));
                }
                Step::Read => {
                    for sql in QUERIES {
                        let mut fresh = Databases::new(AMPLE).unwrap();
                        let expected = answer(read(&mut fresh, &shard, sql));
                        prop_assert_eq!(&answer(read(&mut reader, &shard, sql)), &expected, "{}", sql);
                        prop_assert_eq!(&answer(shard.sql(&book(), sql)), &expected, "{}", sql);
                    }
                }
            }
        }

        let checked = read(&mut Databases::new(AMPLE).unwrap(), &shard, "PRAGMA integrity_check");
        prop_assert_eq!(checked.unwrap().rows, [[Cell::Text("ok".to_owned())]]);
    }
}

#[test]
fn changes_of_rows_make_nobody_open_a_connection() {
    let mut shard = with_tables();
    let mut reader = Databases::new(AMPLE).unwrap();
    let growing = "INSERT INTO t (v) VALUES (zeroblob(5000))";

    for round in 1..=5 {
        shard.sql(&book(), growing).unwrap();
        on_copy(&mut shard, growing).unwrap();

        let found = read(&mut reader, &shard, "SELECT sum(length(hex(v))) FROM t");
        assert_eq!(found.unwrap().rows, [[Cell::Integer(round * 20_000)]]);
    }
    assert_eq!(reader.statistics().opened, 1);
    assert_eq!(shard.databases.statistics().opened, 1);
}

#[test]
fn a_repeated_schema_cookie_deceives_no_connection() {
    let mut reader = Databases::new(AMPLE).unwrap();

    // These are like one database before and after a restore: both have had one change of schema.
    for column in ["before", "after"] {
        let mut shard = Shard::new();
        let create = format!("CREATE TABLE t AS SELECT 1 AS \"{column}\"");
        shard.sql(&book(), &create).unwrap();

        let found = read(&mut reader, &shard, "SELECT * FROM t").unwrap();
        assert_eq!(found.columns[0].name, column);
    }
}

#[test]
fn a_write_by_the_previous_version_makes_readers_open_a_connection() {
    let mut shard = with_tables();
    let mut reader = Databases::new(AMPLE).unwrap();

    for opened in 1..=2 {
        shard.sql(&book(), "INSERT INTO t (v) VALUES (1)").unwrap();
        let drop_unknown_field =
            |_: &mut Databases, transaction: &mut cirrus_kv::Transaction<'_>| {
                let key = entry_key(&book());
                let mut entry = decode_entry(&transaction.read(Table::Objects, &key)?.unwrap())?;
                entry.schema_generation = 0;
                let encoded = prost::Message::encode_to_vec(&entry);
                transaction.write(Table::Objects, key.into(), encoded.into())
            };
        shard.commit(drop_unknown_field).unwrap();

        read(&mut reader, &shard, "SELECT * FROM t").unwrap();
        assert_eq!(reader.statistics().opened, opened);
    }
}

proptest! {
    /// A command writes to two databases, and may lose its connections after each write. It runs
    /// once on a snapshot, and then reuses the outcomes of that run, as far as it got.
    #[test]
    fn a_command_sees_its_own_counts_of_changes_and_no_others(
        writes in prop::collection::vec(counted_write(), 1..8),
        prepared_count in 0..8_usize,
    ) {
        let mut shard = Shard::new();
        for id in counted_databases() {
            shard.sql(&id, "CREATE TABLE t (n)").unwrap();
            shard.sql(&id, "INSERT INTO t VALUES (1), (2), (3)").unwrap();
        }

        let mut preparing = Databases::new(AMPLE).unwrap();
        preparing.begin_preparing();
        let prepared = &writes[..prepared_count.min(writes.len())];
        check_counts(prepared, &mut preparing, &mut shard.memory.begin()).unwrap();

        shard.databases.begin_command(None, Some(preparing.take_prepared()));
        shard
            .commit(|databases, transaction| check_counts(&writes, databases, transaction))
            .unwrap();
    }
}

#[derive(Clone, Debug)]
struct CountedWrite {
    /// An index into [`counted_databases`].
    database: usize,
    rows: i64,
    loses_connection: bool,
}

prop_compose! {
    fn counted_write()(
        database in 0..2_usize,
        rows in 0..=3_i64,
        loses_connection in any::<bool>(),
    ) -> CountedWrite {
        CountedWrite { database, rows, loses_connection }
    }
}

fn counted_databases() -> [DatabaseId; 2] {
    let other = DatabaseId {
        dbname: "other".into(),
        ..book()
    };
    [book(), other]
}

/// Makes the writes as one command, and checks the counts after each.
fn check_counts(
    writes: &[CountedWrite],
    databases: &mut Databases,
    transaction: &mut cirrus_kv::Transaction<'_>,
) -> Result<(), Failure> {
    let ids = counted_databases();
    let select = [Statement::new("SELECT changes(), total_changes()")];
    let changes = CommandChanges::default();
    let mut totals = [0; 2];

    for write in writes {
        let query = Request {
            changes: Some(&changes),
            ..Request::new(&ids[write.database], &select)
        };
        let sql = format!("INSERT INTO t SELECT n FROM t LIMIT {}", write.rows);
        let insert = [Statement::new(sql.as_str())];
        databases.execute(
            transaction,
            Request {
                statements: &insert,
                ..query
            },
        )?;
        totals[write.database] += write.rows;
        if write.loses_connection {
            databases.close_all();
        }

        let results = databases.query_within(transaction, query)?;
        let expected = [write.rows, totals[write.database]].map(Cell::Integer);
        assert_eq!(results[0].rows, [expected]);
    }
    Ok(())
}

#[test]
fn a_trigger_sees_no_other_commands_count_of_changes() {
    let mut shard = with_tables();
    for sql in [
        "CREATE TABLE audit (changed)",
        "CREATE TRIGGER audits AFTER UPDATE ON t BEGIN INSERT INTO audit VALUES (changes()); END",
        "INSERT INTO t (v) VALUES (1), (2), (3)",
        "UPDATE t SET v = 0",
    ] {
        shard.sql(&book(), sql).unwrap();
    }

    let seen = shard.sql(&book(), "SELECT count(*), max(changed) FROM audit");
    assert_eq!(seen.unwrap().rows, [[Cell::Integer(3), Cell::Integer(0)]]);
}
