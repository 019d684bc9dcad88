//! A client cannot tell how its transaction has run: as a one-shot transaction, on a private copy
//! with a borrowed connection, or on one with a new connection.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlConnection, SqlMigration};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{
    Cell, ConnectionPool, DatabaseId, OneShotOutcome, Opening, PoolUsage, PrivateCopy, Request,
    ResultSet, Statement,
};
use proptest::prelude::*;
use proptest::sample::select;

use crate::shard::{AMPLE, Shard, book, declare_schema};

const SCHEMA: &[&str] = &[
    "CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, n UNIQUE CHECK (n < 6))",
    "CREATE TABLE child (id REFERENCES parent ON DELETE CASCADE, note)",
    "CREATE TABLE late (id REFERENCES parent DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE audit (seen)",
    "CREATE VIRTUAL TABLE words USING fts5(body)",
    "CREATE TRIGGER noted AFTER UPDATE ON parent BEGIN
       INSERT INTO audit VALUES (changes() || ' ' || total_changes());
       UPDATE parent SET n = n + 1 WHERE id = new.id AND new.n = 1;
     END",
];

/// In each of these, `#` stands for a small number.
const ROW_STATEMENTS: &[&str] = &[
    "INSERT INTO parent (n) VALUES (#)",
    "INSERT INTO parent (n) VALUES (#) RETURNING id, n",
    "INSERT OR FAIL INTO parent (n) VALUES (-#), (#), (9)",
    "INSERT OR ROLLBACK INTO parent (n) VALUES (#)",
    "INSERT OR IGNORE INTO parent (n) VALUES (#)",
    "REPLACE INTO parent (n) VALUES (#)",
    "INSERT INTO child VALUES (#, last_insert_rowid())",
    "INSERT INTO child SELECT id, zeroblob(# * 900) FROM parent",
    "INSERT INTO late VALUES (#)",
    "INSERT INTO words VALUES ('fox #')",
    "UPDATE parent SET n = # WHERE id % 3 = 1",
    "UPDATE child SET note = changes() WHERE id = #",
    "WITH gone(id) AS (VALUES (#)) DELETE FROM parent WHERE id IN gone",
    "DELETE FROM child",
    "SELECT changes(), total_changes(), last_insert_rowid(), #",
    "SELECT * FROM parent WHERE n >= #",
    "SELECT body FROM words('fox')",
    "SELECT * FROM pragma_foreign_keys, pragma_busy_timeout, pragma_query_only",
    "SELECT count(*) FROM sqlite_temp_schema",
    "INSERT INTO audit VALUES (\"not a column\")",
    "INSERT INTO missing VALUES (#)",
    "INSERT INTO audit VALUES (abs(-9223372036854775808))",
    "SELECT #; PRAGMA query_only = 1",
    "DELETE FROM audit; COMMIT",
];

const OTHER_STATEMENTS: &[&str] = &[
    "PRAGMA foreign_keys = ON",
    "PRAGMA foreign_keys = OFF",
    "PRAGMA busy_timeout = #",
    "PRAGMA query_only = 0",
    "PRAGMA recursive_triggers = 1",
    "PRAGMA recursive_triggers = 0",
    "PRAGMA defer_foreign_keys = 1",
    "CREATE TABLE IF NOT EXISTS added# (v)",
    "ALTER TABLE audit ADD COLUMN more#",
    "VACUUM",
];

/// What a client learns from a transaction: each result up to the first failure.
type Answers = Vec<Result<ResultSet, Failure>>;

/// A shard whose transactions take the short ways if it has a pool.
struct Server {
    shard: Shard,
    pool: Option<ConnectionPool>,
}

impl Server {
    fn new(pool: Option<ConnectionPool>) -> Server {
        let mut shard = Shard::new();
        for sql in SCHEMA {
            shard.sql(&book(), sql).unwrap();
        }
        Server { shard, pool }
    }

    fn with_short_ways() -> Server {
        Server::new(Some(ConnectionPool::new(&AMPLE)))
    }

    fn one_shot(&mut self, connection: &SqlConnection, statements: &[Statement]) -> OneShotOutcome {
        let id = book();
        let request = Request::new(&id, statements);
        self.shard
            .commit(|databases, transaction| {
                databases.run_one_shot(transaction, request, connection)
            })
            .unwrap()
    }

    /// Runs a transaction in the shortest way that takes it.
    fn run(&mut self, connection: &mut SqlConnection, statements: &[Statement]) -> Answers {
        match self.one_shot(connection, statements) {
            OneShotOutcome::Committed {
                results,
                connection: next,
            } => {
                *connection = next;
                results.into_iter().map(Ok).collect()
            }
            OneShotOutcome::Violated {
                failure,
                connection: next,
            } => {
                *connection = next;
                vec![Err(failure)]
            }
            OneShotOutcome::Declined => self.on_copy(connection, statements),
        }
    }

    fn copy(&self, id: &DatabaseId) -> PrivateCopy {
        let snapshot = Arc::new(self.shard.memory.view.clone());
        PrivateCopy::open(snapshot, id.clone(), AMPLE, 0).unwrap()
    }

    /// Runs a transaction on a private copy, and rolls it back after a failure.
    fn on_copy(&mut self, connection: &mut SqlConnection, statements: &[Statement]) -> Answers {
        let mut copy = self.copy(&book());
        if let Some(pool) = &self.pool {
            copy.borrow_connection(pool);
        }
        copy.resume(connection, None, None).unwrap();

        let mut answers = Answers::new();
        for statement in statements {
            answers.push(run_statement(&mut copy, statement));
            if answers.iter().any(Result::is_err) {
                break;
            }
        }
        if copy.in_transaction() {
            run_statement(&mut copy, &Statement::new("ROLLBACK")).unwrap();
        }
        *connection = copy.state();

        let commits = answers.iter().all(Result::is_ok);
        if (commits || !copy.has_written())
            && let Some(pool) = &self.pool
            && let Some(idle) = copy.take_idle_connection()
        {
            pool.keep(idle);
        }
        if commits && let (Some(change), _) = copy.finish() {
            let change = change.into_message();
            self.shard
                .commit(|databases, transaction| databases.commit(transaction, &book(), &change))
                .unwrap();
        }
        answers
    }

    /// Returns the schema and the rows of all tables, as `Execute` sees them.
    fn contents(&mut self) -> Vec<Vec<Cell>> {
        let tables = [
            "sqlite_schema",
            "sqlite_sequence",
            "parent",
            "child",
            "late",
            "audit",
            "words",
        ];
        let mut rows = Vec::new();
        for table in tables {
            let sql = format!("SELECT rowid, * FROM {table} ORDER BY 1");
            rows.extend(self.shard.sql(&book(), &sql).unwrap().rows);
        }
        rows
    }
}

fn run_statement(copy: &mut PrivateCopy, statement: &Statement) -> Result<ResultSet, Failure> {
    let read_only = false;
    copy.run(statement, read_only, &AtomicBool::new(false))
}

fn statements(texts: &[&str]) -> Vec<Statement> {
    texts.iter().map(|sql| Statement::new(*sql)).collect()
}

/// Leaves out what the leader adds to the state of a private copy.
fn without_sequence(connection: &SqlConnection) -> SqlConnection {
    SqlConnection {
        sequence: 0,
        used_at_ms: 0,
        ..connection.clone()
    }
}

fn libsql_stream() -> SqlConnection {
    SqlConnection {
        pragmas: [("foreign_keys".to_owned(), 1)].into(),
        assumes_foreign_keys: true,
        ..Default::default()
    }
}

fn statement_from(templates: &'static [&'static str]) -> impl Strategy<Value = Statement> {
    (select(templates), 0..7).prop_map(|(sql, number): (&str, i32)| {
        Statement::new(sql.replace('#', &number.to_string()))
    })
}

fn transaction() -> impl Strategy<Value = Vec<Statement>> {
    let explicit =
        proptest::collection::vec(statement_from(ROW_STATEMENTS), 0..4).prop_map(|between| {
            [
                statements(&["BEGIN IMMEDIATE"]),
                between,
                statements(&["COMMIT"]),
            ]
            .concat()
        });
    prop_oneof![
        6 => statement_from(ROW_STATEMENTS).prop_map(|statement| vec![statement]),
        3 => explicit,
        1 => statement_from(OTHER_STATEMENTS).prop_map(|statement| vec![statement]),
    ]
}

/// One transaction of one of three clients.
#[derive(Clone, Debug)]
struct Step {
    client: usize,
    statements: Vec<Statement>,
    /// Whether it may be a one-shot transaction. If not, it is like one that spans requests.
    arrives_whole: bool,
}

fn step() -> impl Strategy<Value = Step> {
    (0..3_usize, transaction(), proptest::bool::weighted(0.7)).prop_map(
        |(client, statements, arrives_whole)| Step {
            client,
            statements,
            arrives_whole,
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn the_short_ways_give_the_answers_and_the_database_of_a_new_private_copy(
        steps in proptest::collection::vec(step(), 1..40),
    ) {
        let mut short = Server::with_short_ways();
        let mut long = Server::new(None);
        let mut short_clients = [libsql_stream(), libsql_stream(), SqlConnection::default()];
        let mut long_clients = short_clients.clone();

        for step in steps {
            let short_client = &mut short_clients[step.client];
            let long_client = &mut long_clients[step.client];
            let answers = if step.arrives_whole {
                short.run(short_client, &step.statements)
            } else {
                short.on_copy(short_client, &step.statements)
            };
            let expected = long.on_copy(long_client, &step.statements);

            prop_assert_eq!(answers, expected, "{:?}", step);
            prop_assert_eq!(without_sequence(short_client), without_sequence(long_client), "{:?}", step);
        }
        prop_assert_eq!(short.contents(), long.contents());
    }
}

#[test]
fn the_usual_writes_of_an_orm_are_not_declined_and_open_no_connection() {
    let mut server = Server::with_short_ways();
    let stream = libsql_stream();

    for texts in [
        &["INSERT INTO parent (n) VALUES (1) RETURNING id"][..],
        &["WITH one(id) AS (VALUES (1)) UPDATE parent SET n = 2 WHERE id IN one"],
        &[
            "BEGIN DEFERRED",
            "INSERT INTO child VALUES (1, 'a')",
            "SELECT * FROM child",
            "COMMIT",
        ],
    ] {
        let outcome = server.one_shot(&stream, &statements(texts));
        assert!(
            matches!(outcome, OneShotOutcome::Committed { .. }),
            "{texts:?}: {outcome:?}"
        );
    }
    let outcome = server.one_shot(
        &stream,
        &statements(&["INSERT INTO child VALUES (99, 'a')"]),
    );
    assert!(
        matches!(outcome, OneShotOutcome::Violated { .. }),
        "{outcome:?}"
    );

    server.shard.sql(&book(), "DELETE FROM child").unwrap();
    assert_eq!(server.shard.databases.statistics().opened, 1);
}

#[test]
fn a_first_write_creates_its_database_and_sees_nothing_of_the_migrations_connection() {
    let migration = SqlMigration {
        number: 1,
        sql: "PRAGMA recursive_triggers = ON; CREATE TABLE t (v); INSERT INTO t VALUES (1), (2)"
            .to_owned(),
        ..Default::default()
    };
    let schema = declare_schema(1, "", vec![migration], &AMPLE).unwrap();
    let insert = statements(&["INSERT INTO t
        SELECT changes() || total_changes() || last_insert_rowid() || recursive_triggers || foreign_keys
        FROM pragma_recursive_triggers, pragma_foreign_keys RETURNING rowid, v"]);
    let mut shard = Shard::new();
    let id = book();

    let mut copy =
        PrivateCopy::open(Arc::new(shard.memory.view.clone()), book(), AMPLE, 0).unwrap();
    copy.upgrade(&schema).unwrap();
    copy.resume(&libsql_stream(), Some(&schema), None).unwrap();
    let expected = run_statement(&mut copy, &insert[0]).unwrap();

    let request = Request {
        schema: Some(&schema),
        ..Request::new(&id, &insert)
    };
    let outcome = shard.commit(|databases, transaction| {
        databases.run_one_shot(transaction, request, &libsql_stream())
    });
    let Ok(OneShotOutcome::Committed {
        results,
        connection,
    }) = outcome
    else {
        panic!("{outcome:?}");
    };
    assert_eq!(results, [expected]);
    assert_eq!(without_sequence(&connection), copy.state());
    assert_eq!(shard.query(&id, "SELECT * FROM t").unwrap().rows.len(), 3);
}

#[test]
fn what_is_too_slow_or_too_large_is_declined_and_leaves_nothing() {
    let mut server = Server::with_short_ways();
    let before = server.contents();

    let large = "INSERT INTO audit SELECT zeroblob(900000) FROM (VALUES (1), (2), (3), (4), (5))";
    let outcome = server.one_shot(&libsql_stream(), &statements(&[large]));
    assert_eq!(outcome, OneShotOutcome::Declined);

    server
        .shard
        .databases
        .begin_command(Some(Duration::ZERO), None);
    let outcome = server.one_shot(
        &libsql_stream(),
        &statements(&["INSERT INTO audit VALUES (1)"]),
    );
    assert_eq!(outcome, OneShotOutcome::Declined);

    server.shard.databases.begin_command(None, None);
    assert_eq!(server.contents(), before);
}

#[test]
fn execute_gains_no_rights_from_the_statements_of_a_one_shot_transaction() {
    let mut server = Server::with_short_ways();
    let outcome = server.one_shot(&libsql_stream(), &statements(&["BEGIN", "COMMIT"]));
    assert!(
        matches!(outcome, OneShotOutcome::Committed { .. }),
        "{outcome:?}"
    );

    let failure = server.shard.sql(&book(), "COMMIT").unwrap_err();
    assert_eq!(failure.reason, Reason::SqlNotAllowed, "{failure}");
}

/// Returns a copy that has run these statements, and whether the pool had a connection for it.
fn use_copy(
    server: &Server,
    pool: &ConnectionPool,
    id: &DatabaseId,
    texts: &[&str],
) -> (PrivateCopy, bool) {
    let mut copy = server.copy(id);
    let was_open = copy.borrow_connection(pool) != Opening::Opened;
    copy.resume(&libsql_stream(), None, None).unwrap();
    for statement in statements(texts) {
        run_statement(&mut copy, &statement).unwrap();
    }
    (copy, was_open)
}

#[test]
fn a_connection_outlives_changes_of_rows_and_stays_with_its_database_while_there_is_room() {
    let mut server = Server::new(None);
    let pool = ConnectionPool::new(&AMPLE);
    let neighbour = DatabaseId::new(0, "neighbour", "addrbook");
    for sql in SCHEMA {
        server.shard.sql(&neighbour, sql).unwrap();
    }

    for round in 0..3 {
        let texts = ["BEGIN", "SELECT * FROM audit", "COMMIT"];
        let (mut copy, was_open) = use_copy(&server, &pool, &book(), &texts);
        assert_eq!(was_open, round > 0);
        pool.keep(copy.take_idle_connection().unwrap());

        server
            .shard
            .sql(&book(), "INSERT INTO audit VALUES (1)")
            .unwrap();
    }

    let (_, was_open) = use_copy(&server, &pool, &neighbour, &[]);
    assert!(!was_open);
}

#[test]
fn a_connection_on_which_a_client_may_have_left_something_is_not_kept() {
    let server = Server::new(None);
    let pool = ConnectionPool::new(&AMPLE);

    for sql in [
        "CREATE TEMP TABLE secret (v)",
        "PRAGMA temp.user_version = 7",
        "PRAGMA query_only = 1",
        "BEGIN",
    ] {
        let (mut copy, _) = use_copy(&server, &pool, &book(), &[sql]);
        assert!(copy.take_idle_connection().is_none(), "{sql}");
    }

    for sql in ["PRAGMA query_only = 1", "SELECT 1; PRAGMA query_only = 1"] {
        let (mut copy, _) = use_copy(&server, &pool, &book(), &[]);
        drop(copy.describe(sql, &AtomicBool::new(false)));
        assert!(copy.take_idle_connection().is_none(), "{sql}");
    }
}

#[test]
fn the_pool_is_bounded_and_takes_nothing_back_from_before_an_erasure() {
    let server = Server::new(None);
    let pool = ConnectionPool::new(&SqlLimits {
        open_databases: 2,
        ..AMPLE
    });
    let idle_connection = || {
        let (mut copy, _) = use_copy(&server, &pool, &book(), &["SELECT * FROM audit"]);
        copy.take_idle_connection().unwrap()
    };

    let still_in_use = idle_connection();
    for idle in [idle_connection(), idle_connection(), idle_connection()] {
        pool.keep(idle);
    }
    assert_eq!(pool.usage().connections, 2);

    pool.clear();
    pool.keep(still_in_use);
    assert_eq!(pool.usage(), PoolUsage::default());
}
