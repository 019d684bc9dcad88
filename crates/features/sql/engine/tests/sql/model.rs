//! Sends random requests to several databases, and compares the answers with those of plain SQLite.
//! They must be the same even if requests are rolled back, dropped after evaluation or evaluated by
//! another executor, or if databases are closed in between.

use cirrus_proto::limits::SqlLimits;
use cirrus_sql::{Cell, DatabaseId, Databases, Parameters, Request, Statement};
use proptest::prelude::*;
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use rusqlite::types::ValueRef;

use crate::shard::{AMPLE, Shard};

#[derive(Clone, Debug)]
enum Step {
    Request {
        database: usize,
        executor: usize,
        statements: Vec<Statement>,
        fate: Fate,
    },
    /// Closes all databases of an executor, as when its node stops leading the shard.
    Close { executor: usize },
}

/// What happens to an evaluated request.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Applied,
    /// The whole transaction is dropped, because its proposal was lost.
    Dropped,
    /// The caller returns to a savepoint and continues, like a procedure that has caught an error.
    RolledBack,
}

const DATABASES: usize = 4;
const EXECUTORS: usize = 2;

fn any_cell() -> impl Strategy<Value = Cell> {
    prop_oneof![
        Just(Cell::Null),
        (0i64..40).prop_map(Cell::Integer),
        (-2.0f64..2.0).prop_map(Cell::Real),
        "[a-d]{0,3}".prop_map(Cell::Text),
        // These are long enough for separate pages, and some exceed what SQLite keeps in memory.
        prop_oneof![8 => 1usize..5000, 1 => 100_000usize..400_000].prop_flat_map(|length| {
            any::<u8>().prop_map(move |byte| Cell::Blob(vec![byte; length].into()))
        }),
    ]
}

fn any_statement() -> impl Strategy<Value = Statement> {
    let table = 0usize..3;
    let plain = |sql: String| Statement::new(sql);
    prop_oneof![
        2 => table.clone().prop_map(move |t| plain(format!("CREATE TABLE IF NOT EXISTS t{t}(id INTEGER PRIMARY KEY, a, b UNIQUE)"))),
        1 => table.clone().prop_map(move |t| plain(format!("CREATE TABLE t{t}(id INTEGER PRIMARY KEY, b, a)"))),
        1 => table.clone().prop_map(move |t| plain(format!("DROP TABLE IF EXISTS t{t}"))),
        1 => (table.clone(), 0usize..3).prop_map(move |(t, c)| plain(format!("ALTER TABLE t{t} ADD COLUMN c{c} DEFAULT 'd{c}'"))),
        1 => table.clone().prop_map(move |t| plain(format!("CREATE INDEX IF NOT EXISTS i{t} ON t{t}(a, b)"))),
        1 => table.clone().prop_map(move |t| plain(format!(
            "CREATE TRIGGER IF NOT EXISTS tr{t} AFTER DELETE ON t{t} BEGIN UPDATE t{t} SET a = 'after'; END"
        ))),
        8 => (table.clone(), any_cell(), any_cell()).prop_map(|(t, a, b)| Statement::with_parameters(
            format!("INSERT INTO t{t}(a, b) VALUES (?, ?)"), [a, b]
        )),
        3 => (table.clone(), any_cell()).prop_map(|(t, b)| Statement::with_parameters(
            format!("INSERT OR REPLACE INTO t{t}(id, b) VALUES (1, ?)"), [b]
        )),
        2 => table.clone().prop_map(move |t| plain(format!(
            "INSERT OR IGNORE INTO t{t}(a, b) SELECT a || 'x', b || 'y' FROM t{t} LIMIT 20"
        ))),
        4 => (table.clone(), any_cell(), 0i64..10).prop_map(|(t, a, id)| Statement {
            parameters: Parameters::Named(vec![(":a".to_owned(), a), (":id".to_owned(), Cell::Integer(id))]),
            ..Statement::new(format!("UPDATE t{t} SET a = :a WHERE id % 10 = :id"))
        }),
        2 => (table.clone(), 0i64..10).prop_map(move |(t, id)| plain(format!("DELETE FROM t{t} WHERE id % 10 = {id}"))),
        1 => table.clone().prop_map(move |t| plain(format!("DELETE FROM t{t}"))),
        4 => table.prop_map(move |t| plain(format!("SELECT * FROM t{t} ORDER BY id"))),
        1 => Just(plain("SELECT count(*), sum(length(sql)) FROM sqlite_schema".to_owned())),
        1 => Just(plain("PRAGMA user_version = 7".to_owned())),
        1 => Just(plain("PRAGMA integrity_check".to_owned())),
        1 => Just(plain("SAVEPOINT s".to_owned())),
        1 => Just(plain("ROLLBACK TO s".to_owned())),
        1 => Just(plain("RELEASE s".to_owned())),
        5 => any_statement_with_double_quotes(),
        5 => any_statement_with_virtual_tables(),
        1 => any_statement_with_a_large_value(),
        1 => any_statement_with_unused_names(),
    ]
}

/// Uses a name in double quotes that may be a column, wherever SQLite could take it for a string.
fn any_statement_with_double_quotes() -> impl Strategy<Value = Statement> {
    let templates = vec![
        "SELECT @ FROM # ORDER BY id",
        "UPDATE # SET a = @",
        "DELETE FROM # WHERE @ = 'c0'",
        "CREATE INDEX IF NOT EXISTS partial_# ON #(a) WHERE @ IS NULL",
        "CREATE TABLE IF NOT EXISTS checked(a CHECK (@ <> 1))",
        "CREATE VIEW IF NOT EXISTS quoted AS SELECT id, @ FROM #",
        "SELECT * FROM quoted ORDER BY id",
        "DROP VIEW IF EXISTS quoted",
        "CREATE TRIGGER IF NOT EXISTS quoted_# AFTER UPDATE ON # BEGIN SELECT @ FROM #; END",
        "ALTER TABLE # DROP COLUMN @",
    ];
    let template = proptest::sample::select(templates);
    let name = proptest::sample::select(vec![r#""a""#, r#""c0""#, r#""missing""#]);
    (template, name, 0usize..3).prop_map(|(template, name, table)| {
        let sql = template.replace('#', &format!("t{table}"));
        Statement::new(sql.replace('@', name))
    })
}

/// Uses virtual tables and their functions in views and triggers.
fn any_statement_with_virtual_tables() -> impl Strategy<Value = Statement> {
    let statements = vec![
        "CREATE VIRTUAL TABLE IF NOT EXISTS f USING fts5(body)",
        "CREATE VIRTUAL TABLE IF NOT EXISTS f USING fts4(body)",
        "INSERT INTO f VALUES ('red fox'), ('grey fox')",
        "CREATE VIEW IF NOT EXISTS found AS SELECT body FROM f WHERE body MATCH 'red'",
        "CREATE VIEW IF NOT EXISTS found AS SELECT name FROM pragma_table_info('t0')",
        "CREATE VIEW IF NOT EXISTS found AS SELECT highlight(f, 0, '[', ']') FROM f('fox')",
        "SELECT * FROM found ORDER BY 1",
        "DROP VIEW IF EXISTS found",
        "CREATE TRIGGER IF NOT EXISTS forget AFTER INSERT ON t0 BEGIN DELETE FROM f WHERE body \
         MATCH 'grey'; END",
    ];
    proptest::sample::select(statements).prop_map(Statement::new)
}

/// Computes, sorts and returns a value that may be larger than any stored row.
fn any_statement_with_a_large_value() -> impl Strategy<Value = Statement> {
    let half_bytes = prop_oneof![20 => 0i64..1000, 1 => 500_000i64..1_500_000];
    half_bytes.prop_map(|half_bytes| {
        Statement::with_parameters(
            "SELECT length(v) FROM (SELECT json_group_array(hex(zeroblob(?))) v UNION SELECT 1) \
             ORDER BY v",
            [Cell::Integer(half_bytes)],
        )
    })
}

fn any_statement_with_unused_names() -> impl Strategy<Value = Statement> {
    let unused_name = proptest::sample::select(vec![":b", "@a", "$other"]);
    (any_cell(), unused_name).prop_map(|(cell, unused_name)| Statement {
        parameters: Parameters::Named(vec![
            (":a".to_owned(), cell),
            (unused_name.to_owned(), Cell::Null),
        ]),
        ..Statement::new("SELECT :a")
    })
}

fn any_step() -> impl Strategy<Value = Step> {
    let fate = prop_oneof![4 => Just(Fate::Applied), 1 => Just(Fate::Dropped), 1 => Just(Fate::RolledBack)];
    let statements = proptest::collection::vec(any_statement(), 1..6);
    prop_oneof![
        20 => (0..DATABASES, prop_oneof![6 => Just(0), 1 => Just(1)], statements, fate)
            .prop_map(|(database, executor, statements, fate)| Step::Request { database, executor, statements, fate }),
        1 => (0..EXECUTORS).prop_map(|executor| Step::Close { executor }),
    ]
}

/// The rows that a statement returned, and the number of rows that it changed.
type Answered = (Vec<Vec<Cell>>, u64);
/// SQLite's error code and message.
type Refused = (String, String);
type Answer = Result<Vec<Answered>, Refused>;

fn plain_request(connection: &Connection, statements: &[Statement], fate: Fate) -> Answer {
    connection.execute_batch("BEGIN").unwrap();
    let answer = statements
        .iter()
        .map(|statement| plain_statement(connection, statement))
        .collect::<Result<Vec<_>, _>>();
    if !connection.is_autocommit() {
        let end = if answer.is_ok() && fate == Fate::Applied {
            "COMMIT"
        } else {
            "ROLLBACK"
        };
        connection.execute_batch(end).unwrap();
    }
    answer
}

fn plain_statement(connection: &Connection, statement: &Statement) -> Result<Answered, Refused> {
    let failed = |error: rusqlite::Error| {
        let code = error
            .sqlite_error()
            .map_or(1, |error| error.extended_code.get() & 0xff);
        let message = match &error {
            rusqlite::Error::SqlInputError { msg, .. } => msg.clone(),
            rusqlite::Error::SqliteFailure(_, Some(message)) => message.clone(),
            other => other.to_string(),
        };
        (code.to_string(), message)
    };
    let changes_before = connection.total_changes();
    let mut compiled = connection.prepare(&statement.sql).map_err(failed)?;
    match &statement.parameters {
        Parameters::Positional(cells) => {
            for (index, cell) in cells.iter().enumerate() {
                compiled.raw_bind_parameter(index + 1, cell).unwrap();
            }
        }
        Parameters::Named(cells) => {
            for (name, cell) in cells {
                if let Some(index) = compiled.parameter_index(name).unwrap() {
                    compiled.raw_bind_parameter(index, cell).unwrap();
                }
            }
        }
    }
    let count = compiled.column_count();
    let mut found = Vec::new();
    let mut rows = compiled.raw_query();
    while let Some(row) = rows.next().map_err(failed)? {
        found.push(
            (0..count)
                .map(|index| cell(row.get_ref(index).unwrap()))
                .collect(),
        );
    }
    drop(rows);
    let changed = connection.total_changes() != changes_before;
    Ok((found, if changed { connection.changes() } else { 0 }))
}

fn cell(value: ValueRef<'_>) -> Cell {
    match value {
        ValueRef::Null => Cell::Null,
        ValueRef::Integer(integer) => Cell::Integer(integer),
        ValueRef::Real(real) => Cell::Real(real),
        ValueRef::Text(text) => Cell::Text(String::from_utf8_lossy(text).into_owned()),
        ValueRef::Blob(blob) => Cell::Blob(blob.to_vec().into()),
    }
}

/// Creates a plain database with SQLite's original settings, some of which have other defaults in
/// this build. As in libSQL, double quotes only stand for names.
fn plain() -> Connection {
    let connection = Connection::open_in_memory().unwrap();
    connection
        .execute_batch("PRAGMA foreign_keys = OFF; PRAGMA page_size = 1024")
        .unwrap();
    for strings in [
        DbConfig::SQLITE_DBCONFIG_DQS_DML,
        DbConfig::SQLITE_DBCONFIG_DQS_DDL,
    ] {
        connection.set_db_config(strings, false).unwrap();
    }
    connection
}

fn run(steps: &[Step]) -> Result<(), TestCaseError> {
    // Of the four databases, only two can stay open.
    let limits = SqlLimits {
        open_databases: 2,
        ..AMPLE
    };
    let mut shard = Shard::with_limits(limits);
    let mut other = Databases::new(limits).unwrap();
    let ids: Vec<DatabaseId> = (0..DATABASES as u32)
        .map(|n| DatabaseId::new(n % 2, format!("user{}", n / 2), "d"))
        .collect();
    let plains: Vec<Connection> = (0..DATABASES).map(|_| plain()).collect();
    for step in steps {
        match step {
            Step::Close { executor: 0 } => shard.databases.close_all(),
            Step::Close { .. } => other.close_all(),
            Step::Request {
                database,
                executor,
                statements,
                fate,
            } => {
                let databases = if *executor == 0 {
                    &mut shard.databases
                } else {
                    &mut other
                };
                let mut transaction = shard.memory.begin();
                let before = transaction.savepoint();
                let answer =
                    databases.execute(&mut transaction, Request::new(&ids[*database], statements));
                if *fate == Fate::RolledBack {
                    transaction.rollback_to(before);
                }
                let expected = plain_request(&plains[*database], statements, *fate);
                let failed = answer.is_err();
                let answer: Answer = answer
                    .map(|executed| {
                        executed
                            .results
                            .into_iter()
                            .map(|result| (result.rows, result.affected_rows))
                            .collect()
                    })
                    .map_err(|failure| {
                        (
                            failure.metadata["sqlite_code"].clone(),
                            failure.metadata["sqlite_message"].clone(),
                        )
                    });
                prop_assert_eq!(answer, expected, "{:?}", step);
                let (effects, head) = transaction.finish();
                if failed || *fate == Fate::RolledBack {
                    prop_assert_eq!(&effects, &[]);
                }
                if *fate != Fate::Dropped {
                    shard.memory.apply(effects, head);
                }
                prop_assert!(databases.statistics().open <= 2);
            }
        }
    }
    // Use a third executor, which has no open databases.
    shard.databases = Databases::new(limits).unwrap();
    for (id, plain) in ids.iter().zip(&plains) {
        let dump = [
            "PRAGMA integrity_check",
            "SELECT type, name, sql FROM sqlite_schema ORDER BY name",
            "PRAGMA user_version",
        ];
        let tables = plain_statement(
            plain,
            &Statement::new(
                "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'f_*'",
            ),
        )
        .unwrap()
        .0;
        let tables = tables.iter().map(|row| match &row[0] {
            Cell::Text(name) => Statement::new(format!("SELECT * FROM {name} ORDER BY 1")),
            other => unreachable!("{other:?}"),
        });
        let statements: Vec<Statement> =
            dump.map(Statement::new).into_iter().chain(tables).collect();
        let dumped = shard.execute(id, &statements).unwrap();
        let dumped: Vec<_> = dumped
            .results
            .into_iter()
            .map(|result| (result.rows, result.affected_rows))
            .collect();
        prop_assert_eq!(&dumped[0].0, &[[Cell::Text("ok".to_owned())]]);
        prop_assert_eq!(
            Ok(dumped),
            plain_request(plain, &statements, Fate::Applied),
            "{:?}",
            id
        );
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn databases_answer_as_plain_sqlite_does(steps in proptest::collection::vec(any_step(), 1..60)) {
        cirrus_sql::initialize().unwrap();
        run(&steps)?;
    }
}
