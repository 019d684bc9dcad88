//! Double quotes name columns. Where they were allowed to stand for strings, what was stored keeps
//! working.

use cirrus_proto::internal::v1::StoredSchema;
use cirrus_proto::v1::{SqlConnection, SqlMigration, SqlPutSchemaRequest};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{
    Cell, DatabaseId, DoubleQuotes, Request, Schema, SphivedbConfig, Statement, next_version,
};

use crate::shard::{AMPLE, Shard, book, declare_schema, schemas_of, text};
use crate::whole::{exported, imported, made};

/// Has a double-quoted string in each place where a database can store one.
const WITH_STRINGS: &str = r#"
    CREATE TABLE tasks (
        id INTEGER PRIMARY KEY,
        state DEFAULT "new" CHECK (state IN ("new", "done")),
        note,
        spare,
        label AS (state || "!")
    );
    CREATE TABLE log (what);
    CREATE INDEX open_tasks ON tasks (id || "x") WHERE state = "new";
    CREATE VIEW open AS SELECT "note", label, "task" AS kind FROM tasks WHERE state = "new";
    CREATE TRIGGER logged AFTER INSERT ON tasks WHEN new.state <> "done"
        BEGIN INSERT INTO log VALUES ("added"); END;"#;

const PART_BYTES: usize = 1 << 20;

fn execute(
    shard: &mut Shard,
    schema: Option<&Schema>,
    double_quotes: DoubleQuotes,
    statement: Statement,
) -> Result<Vec<Vec<Cell>>, Failure> {
    let id = book();
    let statements = [statement];
    let request = Request {
        schema,
        double_quotes,
        ..Request::new(&id, &statements)
    };
    let mut executed =
        shard.commit(|databases, transaction| databases.execute(transaction, request))?;
    Ok(executed.results.remove(0).rows)
}

#[track_caller]
fn assert_no_such_column<R: std::fmt::Debug>(outcome: Result<R, Failure>) {
    let failure = outcome.unwrap_err();
    assert!(failure.message.contains("no such column"), "{failure}");
}

/// Checks a database with the objects of [`WITH_STRINGS`]. Each change runs on a new connection.
fn check_stored_strings(shard: &mut Shard, id: &DatabaseId) {
    for change in [
        "SELECT 1",
        "VACUUM",
        "REINDEX",
        "ALTER TABLE tasks ADD COLUMN due",
        // To rename one table, SQLite compiles the whole schema.
        "CREATE TABLE other (a)",
        "ALTER TABLE other RENAME TO renamed",
        "ALTER TABLE tasks ALTER COLUMN note TO note TEXT NOT NULL",
        "ALTER TABLE tasks DROP COLUMN spare",
        "ALTER TABLE tasks RENAME COLUMN due TO deadline",
    ] {
        let mut connection = SqlConnection::default();
        let outcome = shard.on_connection(id, &mut connection, &Statement::new(change));
        assert!(outcome.is_ok(), "{change}: {outcome:?}");

        let script = "DELETE FROM tasks; DELETE FROM log; INSERT INTO tasks (note) VALUES ('tea')";
        shard.execute(id, &[Statement::script(script)]).unwrap();
        let rows = shard.query(id, "SELECT * FROM open, log").unwrap().rows;
        let expected = ["tea", "new!", "task", "added"].map(text);
        assert_eq!(rows, [expected], "after {change}");

        let unchecked = shard.sql(id, "INSERT INTO tasks (state, note) VALUES ('other', '')");
        assert_eq!(unchecked.unwrap_err().reason, Reason::SqlConstraint);

        // Statements get no strings, and a column that a view uses never becomes one.
        assert_no_such_column(shard.query(id, r#"SELECT "missing" FROM open"#));
        assert_no_such_column(shard.sql(id, "ALTER TABLE tasks DROP COLUMN note"));
    }
}

#[test]
fn strings_that_a_request_was_allowed_to_store_keep_working() {
    let mut shard = Shard::new();
    shard.sql(&book(), "CREATE TABLE earlier (a)").unwrap();
    let script = Statement::script(WITH_STRINGS);
    execute(&mut shard, None, DoubleQuotes::NamesOrStrings, script).unwrap();
    let file = exported(&shard, &book());
    check_stored_strings(&mut shard, &book());

    let copy = DatabaseId::new(0, "other", "addrbook");
    imported(&mut shard, &copy, &file, PART_BYTES);
    check_stored_strings(&mut shard, &copy);
}

/// An import's entry has no `strict_quotes`, just like one that Cirrus 0.2 has written.
#[test]
fn strings_in_an_imported_file_keep_working() {
    let mut shard = Shard::new();
    imported(&mut shard, &book(), &made(WITH_STRINGS), PART_BYTES);
    check_stored_strings(&mut shard, &book());
}

#[test]
fn strings_in_sphivedbs_configuration_keep_working() {
    let ddl = WITH_STRINGS.replace('\n', " ");
    let ini = format!("[database]\nDBFileBegin = 0\nDBFileEnd = 9\n[ddl.addrbook]\n{ddl}\n");
    let config = SphivedbConfig::parse(&ini).unwrap();
    let schemas = schemas_of(&config, &AMPLE);

    let mut shard = Shard::new();
    let first = Statement::new("SELECT 1");
    execute(
        &mut shard,
        schemas.get("addrbook"),
        DoubleQuotes::Names,
        first,
    )
    .unwrap();
    check_stored_strings(&mut shard, &book());
}

#[test]
fn an_open_database_does_not_remember_that_a_request_was_allowed_strings() {
    let mut shard = Shard::new();
    let objects = r#"CREATE TABLE t (a); CREATE VIEW v AS SELECT "missing" FROM t"#;
    shard
        .execute(&book(), &[Statement::script(objects)])
        .unwrap();

    for sql in [r#"SELECT "missing" FROM t"#, "SELECT * FROM v"] {
        for _ in 0..2 {
            execute(
                &mut shard,
                None,
                DoubleQuotes::NamesOrStrings,
                Statement::new(sql),
            )
            .unwrap();
            assert_no_such_column(shard.sql(&book(), sql));
        }
    }
    assert_eq!(shard.databases.statistics().opened, 1);
}

fn migration(number: u64, sql: &str) -> SqlMigration {
    SqlMigration {
        number,
        sql: sql.to_owned(),
        on_new: true,
        ..Default::default()
    }
}

#[test]
fn a_schema_from_version_0_2_keeps_its_strings_and_its_new_migrations_get_none() {
    let old = StoredSchema {
        version: 1,
        ddl: WITH_STRINGS.to_owned(),
        migrations: vec![migration(1, r#"INSERT INTO log VALUES ("seed")"#)],
        ..Default::default()
    };
    let with_migration = |sql: &str| {
        let request = SqlPutSchemaRequest {
            ddl: format!("{WITH_STRINGS} CREATE TABLE more (a);"),
            migrations: vec![old.migrations[0].clone(), migration(2, sql)],
            ..Default::default()
        };
        next_version(Some(&old), &request, 2, &AMPLE)
    };
    assert_no_such_column(with_migration(r#"INSERT INTO more VALUES ("text")"#));
    let next = with_migration("INSERT INTO more VALUES ('text')").unwrap();

    for versions in [vec![&old], vec![&next], vec![&old, &next]] {
        let mut shard = Shard::new();
        for stored in versions {
            let schema = Schema::load(stored.clone(), &AMPLE).unwrap();
            let select = Statement::new("SELECT * FROM log");
            let rows = execute(&mut shard, Some(&schema), DoubleQuotes::Names, select).unwrap();
            assert_eq!(rows, [[text("seed")]]);
        }
        check_stored_strings(&mut shard, &book());
    }
}

#[test]
fn a_new_schema_gets_no_strings_even_from_a_request_that_may_have_them() {
    let ddl = r#"CREATE TABLE t (a CHECK ("missing" > 0))"#;
    assert_no_such_column(declare_schema(1, ddl, Vec::new(), &AMPLE));

    // This works on a new database, but not on one that had the table before it had a schema.
    let script = r#"CREATE TABLE IF NOT EXISTS t (a, b); UPDATE t SET a = "b""#;
    let schema = declare_schema(1, "", vec![migration(1, script)], &AMPLE).unwrap();

    let mut shard = Shard::new();
    let lenient = DoubleQuotes::NamesOrStrings;
    execute(
        &mut shard,
        None,
        lenient,
        Statement::new("CREATE TABLE t (a)"),
    )
    .unwrap();
    assert_no_such_column(execute(
        &mut shard,
        Some(&schema),
        lenient,
        Statement::new("SELECT 1"),
    ));
}
