//! What works on a file with libSQL works on a client's connection, or fails without harm.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_proto::v1::SqlConnection;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::text::statements;
use cirrus_sql::{Cell, Parameters, PrivateCopy, Statement};
use proptest::prelude::*;

use crate::shard::{AMPLE, Shard, book, text};

/// A stream of libSQL's protocol, on a database of its own.
struct Stream {
    shard: Shard,
    connection: SqlConnection,
}

impl Stream {
    fn new(script: &str) -> Stream {
        let mut stream = Stream {
            shard: Shard::new(),
            connection: SqlConnection::default(),
        };
        stream.reconnect();
        for sql in statements(script) {
            stream.rows(sql);
        }
        stream
    }

    /// Takes a new stream, as libSQL's native driver does after a write.
    fn reconnect(&mut self) {
        self.connection = SqlConnection {
            pragmas: [("foreign_keys".to_owned(), 1)].into(),
            assumes_foreign_keys: true,
            ..Default::default()
        };
    }

    fn run(&mut self, sql: &str) -> Result<Vec<Vec<Cell>>, Failure> {
        let statement = Statement::new(sql);
        let result = self
            .shard
            .on_connection(&book(), &mut self.connection, &statement)?;
        Ok(result.rows)
    }

    #[track_caller]
    fn rows(&mut self, sql: &str) -> Vec<Vec<Cell>> {
        match self.run(sql) {
            Ok(rows) => rows,
            Err(failure) => panic!("{sql}: {failure}"),
        }
    }
}

/// Returns a stream whose table `child` has one row, with a foreign key that has this action.
fn with_child(action: &str, parent_id: &str) -> Stream {
    Stream::new(&format!(
        r#"CREATE TABLE "the""parent" (id INTEGER PRIMARY KEY);
           CREATE TABLE child (id REFERENCES "THE""PARENT" ON DELETE {action});
           INSERT INTO "the""parent" VALUES (1);
           INSERT INTO child VALUES ({parent_id})"#
    ))
}

#[test]
fn a_drop_changes_no_other_table_if_a_pragma_may_have_been_lost() {
    let actions = ["CASCADE", "SET NULL", "SET DEFAULT", "NO ACTION"];
    let drops = [
        r#"DROP TABLE "the""parent""#,
        r#"; /* rebuild */ drop table if exists main.[The"Parent];"#,
    ];
    for action in actions {
        for drop in drops {
            let mut stream = with_child(action, "1");
            stream.rows("PRAGMA foreign_keys = OFF");
            stream.reconnect();

            let failure = stream.run(drop).unwrap_err();
            assert_eq!(failure.reason, Reason::SqlConstraint, "{action}: {failure}");
            assert_eq!(stream.rows("SELECT * FROM child"), [[Cell::Integer(1)]]);

            // Nothing is at stake if no row refers to the table.
            with_child(action, "NULL").rows(drop);
        }
    }
}

#[test]
fn a_drop_follows_a_pragma_on_its_own_stream() {
    for (setting, children) in [("ON", 0), ("OFF", 1)] {
        let mut stream = with_child("CASCADE", "1");
        stream.rows(&format!("PRAGMA foreign_keys = {setting}"));
        stream.rows(r#"DROP TABLE "the""parent""#);
        assert_eq!(stream.rows("SELECT * FROM child").len(), children);
    }
}

#[test]
fn the_rebuilds_of_known_orms_keep_the_rows_that_refer_to_their_table() {
    for copy in [
        r#"[_alembic_tmp_the"parent]"#,
        r#"[the"parent__temp_alter]"#,
    ] {
        let mut stream = with_child("CASCADE", "1");
        stream.rows(&format!("CREATE TABLE {copy} (id INTEGER PRIMARY KEY)"));
        stream.rows(r#"DROP TABLE "the""parent""#);
        assert_eq!(stream.rows("SELECT * FROM child"), [[Cell::Integer(1)]]);
        assert_eq!(stream.rows("PRAGMA foreign_keys"), [[Cell::Integer(1)]]);
    }
}

/// Objects that name the table `t`, or depend on it.
const DEPENDENTS: &[&str] = &[
    r#"CREATE UNIQUE INDEX partial ON t (mail) WHERE "t"."age" > 20"#,
    "CREATE INDEX on_expression ON t (lower(mail))",
    "CREATE VIEW adults AS SELECT t.mail FROM t",
    "CREATE TRIGGER kept BEFORE DELETE ON t BEGIN SELECT RAISE(ABORT, 'kept'); END",
    "CREATE TRIGGER once BEFORE INSERT ON t BEGIN SELECT RAISE(ABORT, 'once'); END",
    "CREATE TABLE child (id REFERENCES t ON DELETE CASCADE); INSERT INTO child VALUES (7)",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn alter_column_changes_nothing_but_its_column(
        key in proptest::sample::select(vec![
            "INTEGER PRIMARY KEY",
            "INTEGER PRIMARY KEY AUTOINCREMENT",
            "INT PRIMARY KEY",
        ]),
        checked in proptest::sample::select(vec!["age", r#""t"."age""#, "main.t.age"]),
        dependents in proptest::sample::subsequence(DEPENDENTS, 0..=DEPENDENTS.len()),
    ) {
        let mut stream = Stream::new(&format!(
            "CREATE TABLE t (id {key}, mail TEXT NOT NULL, age, rowid, CHECK ({checked} > 17));
             INSERT INTO t VALUES (9, 'gone', 18, 0), (7, '007', 30.0, '1'), (3, 'b', '40', x'00');
             DELETE FROM t WHERE id = 9;
             {}",
            dependents.join(";")
        ));
        let contents = |stream: &mut Stream| {
            let mut rows = stream.rows("SELECT name, sql FROM sqlite_schema WHERE name <> 't' ORDER BY 1");
            for table in stream.rows("SELECT name FROM sqlite_schema WHERE type = 'table' ORDER BY 1") {
                let Cell::Text(name) = &table[0] else { panic!("{table:?}") };
                let rowid = if name == "sqlite_sequence" { "0" } else { "_rowid_" };
                rows.extend(stream.rows(&format!("SELECT {rowid}, * FROM {name} ORDER BY 1")));
            }
            rows
        };
        let before = contents(&mut stream);

        stream.rows(r#"ALTER TABLE `t` ALTER COLUMN "mail" TO "mail" text"#);

        prop_assert_eq!(contents(&mut stream), before);
        stream.rows("UPDATE t SET mail = NULL");
        let unchecked = stream.run("UPDATE t SET age = 3").unwrap_err();
        prop_assert_eq!(unchecked.reason, Reason::SqlConstraint);
    }
}

#[test]
fn a_column_that_stops_being_generated_keeps_its_values() {
    let mut stream = Stream::new("CREATE TABLE t (a, b AS (a * 2)); INSERT INTO t VALUES (2)");
    stream.rows("ALTER TABLE t ALTER COLUMN b TO b AS (a * 3) STORED");
    stream.rows("ALTER TABLE t ALTER COLUMN b TO b CHECK (CAST(b AS INTEGER) > 0)");
    assert_eq!(stream.rows("SELECT b FROM t"), [[Cell::Integer(6)]]);
}

#[test]
fn alter_column_refuses_a_table_whose_rebuild_temporary_objects_would_disturb() {
    let stream = Stream::new("CREATE TABLE t (a, b); CREATE UNIQUE INDEX i ON t (a)");
    let alteration = "ALTER TABLE main.t ALTER COLUMN b TO b TEXT";
    for temporary in [
        "CREATE TEMP TABLE T (a, b)",
        "CREATE TEMP TRIGGER noted AFTER INSERT ON t BEGIN SELECT 1; END",
    ] {
        let script = ["BEGIN", temporary, alteration];
        let failure = stream.shard.on_one_copy(&book(), &script).unwrap_err();
        assert!(failure.message.contains("first drop"), "{failure}");
    }
}

#[test]
fn alter_column_reads_names_as_sqlite_does() {
    let mut stream = Stream::new(r#"CREATE TABLE [a"b] ([c`d] NOT NULL)"#);
    stream.rows(r#"ALTER TABLE main."a""b" ALTER COLUMN `c``d` TO "c`d" TEXT"#);
    stream.rows(r#"INSERT INTO [a"b] VALUES (NULL)"#);
}

#[test]
fn a_byte_order_mark_does_not_hide_a_first_word() {
    let statements =
        ["\u{feff}PRAGMA foreign_keys = ON", "PRAGMA foreign_keys"].map(Statement::new);
    let executed = Shard::new().execute(&book(), &statements).unwrap();
    assert_eq!(executed.results[1].rows, [[Cell::Integer(1)]]);
}

#[test]
fn what_a_connection_runs_can_be_described() {
    let mut stream = Stream::new("CREATE TABLE t (a)");
    let snapshot = Arc::new(stream.shard.memory.view.clone());
    let mut copy = PrivateCopy::open(snapshot, book(), AMPLE, 0).unwrap();

    for (sql, is_read_only) in [
        ("ALTER TABLE t ALTER COLUMN a TO a DECIMAL(9, 2)", false),
        ("; ALTER TABLE t ALTER COLUMN a TO a TEXT;; -- done", false),
        ("ALTER TABLE t ALTER COLUMN a TO a INT /* open", false),
        ("BEGIN READONLY", true),
        ("-- nothing\n;", true),
        ("/* open", true),
    ] {
        let described = copy.describe(sql, &AtomicBool::new(false));
        assert_eq!(described.unwrap().is_read_only, is_read_only, "{sql}");
        stream.rows(sql);
    }
}

#[test]
fn alter_column_defines_one_column() {
    let mut stream = Stream::new("CREATE TABLE t (a, b)");
    for definition in ["a INT, c", "a INT, CHECK (b > 0)", "a INT; DROP TABLE t"] {
        let sql = format!("ALTER TABLE t ALTER COLUMN a TO {definition}");
        let failure = stream.run(&sql).unwrap_err();
        assert_eq!(failure.reason, Reason::SqlInvalid, "{sql}: {failure}");
    }
}

#[test]
fn alter_column_converts_only_values_that_can_be_had_back() {
    for (old_type, value, new_type, converted) in [
        ("TEXT", "'7'", "INTEGER", Some("7")),
        ("TEXT", "'7'", "REAL", Some("7.0")),
        ("TEXT", "'7.0'", "INTEGER", Some("7")),
        ("TEXT", "'0.1'", "REAL", Some("0.1")),
        ("TEXT", "'seven'", "INTEGER", Some("'seven'")),
        ("TEXT", "NULL", "INTEGER", Some("NULL")),
        ("INTEGER", "7", "TEXT", Some("'7'")),
        ("REAL", "7.0", "INTEGER", Some("7")),
        ("TEXT", "'007'", "INTEGER", None),
        ("", "'+4930123'", "NUMERIC", None),
        ("TEXT", "'12345678901234567890123'", "INTEGER", None),
        ("INTEGER", "9007199254740993", "REAL", None),
    ] {
        for options in ["", "WITHOUT ROWID"] {
            let mut stream = Stream::new(&format!(
                "CREATE TABLE t (id PRIMARY KEY, twice AS (id * 2), v {old_type}) {options};
                 INSERT INTO t VALUES (1, {value})"
            ));
            let sql = format!("ALTER TABLE t ALTER COLUMN v TO v {new_type}");

            let refusal = stream.run(&sql).err().map(|failure| failure.reason);

            let expected_refusal = converted.is_none().then_some(Reason::SqlConstraint);
            assert_eq!(refusal, expected_refusal, "{value}: {sql}");
            let expected = text(converted.unwrap_or(value));
            assert_eq!(stream.rows("SELECT quote(v) FROM t"), [[expected]], "{sql}");
        }
    }
}

#[test]
fn alter_column_loses_neither_uniqueness_nor_statistics() {
    let mut stream =
        Stream::new("CREATE TABLE t (mail TEXT UNIQUE); INSERT INTO t VALUES ('a'); ANALYZE");
    let statistics = stream.rows("SELECT * FROM sqlite_stat1");

    let alteration = "ALTER TABLE t ALTER COLUMN mail TO mail TEXT NOT NULL";
    let failure = stream.run(alteration).unwrap_err();
    assert!(failure.message.contains("UNIQUE"), "{failure}");

    stream.rows(&format!("{alteration} UNIQUE"));
    assert_eq!(stream.rows("SELECT * FROM sqlite_stat1"), statistics);
}

#[test]
fn a_connection_counts_the_changes_of_its_client_and_no_others() {
    let mut stream = Stream::new("CREATE TABLE t (a); INSERT INTO t (rowid) VALUES (9), (4), (5)");
    for (sql, counts) in [
        ("DELETE FROM t WHERE rowid = 5", [1, 4, 5]),
        ("ALTER TABLE t ALTER COLUMN a TO a TEXT", [1, 4, 5]),
        ("WITH replace(x) AS (SELECT 1) SELECT 2", [1, 4, 5]),
        ("WITH n(x) AS (SELECT 1) DELETE FROM t WHERE a", [0, 4, 5]),
    ] {
        stream.rows(sql);
        let seen = stream.rows("SELECT changes(), total_changes(), last_insert_rowid()");
        assert_eq!(seen, [counts.map(Cell::Integer)], "{sql}");
    }
}

#[test]
fn views_and_triggers_may_do_what_statements_may_do() {
    let mut stream = Stream::new(
        "CREATE VIRTUAL TABLE f5 USING fts5(body); INSERT INTO f5 VALUES ('red fox');
         CREATE VIRTUAL TABLE f4 USING fts4(body); INSERT INTO f4 VALUES ('red fox');
         CREATE VIRTUAL TABLE terms5 USING fts5vocab(f5, row);
         CREATE VIRTUAL TABLE terms4 USING fts4aux(f4);
         CREATE TABLE events (a); CREATE TABLE seen (value)",
    );
    for query in [
        "SELECT snippet(f5, 0, '[', ']', '', 3) FROM f5 WHERE body MATCH 'fox'",
        "SELECT bm25(f5) FROM f5('fox')",
        "SELECT offsets(f4) || hex(matchinfo(f4)) FROM f4 WHERE f4 MATCH 'fox'",
        "SELECT term FROM terms5",
        "SELECT term FROM terms4",
        "SELECT name FROM pragma_table_info('events')",
    ] {
        let expected = stream.rows(query);
        assert!(!expected.is_empty(), "{query}");

        stream.rows(&format!("CREATE VIEW v AS {query}"));
        stream.rows(&format!(
            "CREATE TRIGGER g AFTER INSERT ON events BEGIN INSERT INTO seen {query}; END"
        ));
        stream.rows("INSERT INTO events VALUES (1)");
        assert_eq!(stream.rows("SELECT * FROM v"), expected);
        assert_eq!(stream.rows("SELECT * FROM seen"), expected);

        for cleanup in ["DROP VIEW v", "DROP TRIGGER g", "DELETE FROM seen"] {
            stream.rows(cleanup);
        }
    }
}

#[test]
fn a_view_may_not_do_what_statements_may_not_do() {
    for (query, problem) in [
        (
            "SELECT * FROM pragma_optimize",
            "pragma_optimize is not allowed",
        ),
        ("SELECT * FROM pragma_writable_schema", "is not allowed"),
        ("SELECT load_extension('library')", "load_extension"),
        ("SELECT fts3_tokenizer('simple')", "fts3_tokenizer"),
    ] {
        let mut stream = Stream::new(&format!("CREATE VIEW v AS {query}"));
        let failure = stream.run("SELECT * FROM v").unwrap_err();
        assert!(failure.message.contains(problem), "{query}: {failure}");
    }
}

#[test]
fn a_value_may_be_as_large_as_a_result_but_no_stored_row_may() {
    let mut stream =
        Stream::new("CREATE TABLE t (v); CREATE TABLE k (v PRIMARY KEY) WITHOUT ROWID");
    let large = format!("hex(zeroblob({}))", AMPLE.value_bytes);

    let rows = stream.rows(&format!(
        "SELECT DISTINCT replace({large}, '0', 'x') ORDER BY 1"
    ));
    assert!(rows == [[text(&"x".repeat(2 * AMPLE.value_bytes))]]);

    for sql in [
        format!("INSERT INTO t VALUES ({large})"),
        format!("INSERT INTO t VALUES (zeroblob({}))", AMPLE.value_bytes),
        format!("INSERT INTO k VALUES ({large})"),
        format!("CREATE TABLE copy AS SELECT {large}"),
        format!("CREATE TEMP TABLE staged AS SELECT {large}"),
        format!("SELECT length(zeroblob({}))", AMPLE.reply_bytes + 1),
    ] {
        let failure = stream.run(&sql).unwrap_err();
        assert_eq!(failure.reason, Reason::SqlTooLarge, "{sql}: {failure}");
    }
}

#[test]
fn a_name_without_a_sign_gives_its_value_to_each_parameter_that_has_none_of_its_own() {
    let cells = [
        ("$a", "exact"),
        ("a", "any"),
        ("1", "first"),
        ("unused", ""),
    ];
    let named = cells.map(|(name, value)| (name.to_owned(), text(value)));
    let statement = Statement {
        parameters: Parameters::Named(named.into()),
        ..Statement::new("SELECT ?1, :a, @a, $a")
    };
    let executed = Shard::new().execute(&book(), &[statement]).unwrap();
    assert_eq!(
        executed.results[0].rows,
        [["first", "any", "any", "exact"].map(text)]
    );
}

#[test]
fn pragmas_that_tune_a_file_are_accepted_and_change_nothing() {
    let mut stream = Stream::new("CREATE TABLE t (v)");
    for name in [
        "automatic_index",
        "cell_size_check",
        "hard_heap_limit",
        "incremental_vacuum",
        "shrink_memory",
        "soft_heap_limit",
    ] {
        let before = stream.rows(&format!("PRAGMA {name}"));
        for value in [0, 1] {
            assert_eq!(stream.rows(&format!("PRAGMA {name} = {value}")), before);
        }
    }
}
