//! Users share connections and templates, and nobody can tell.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use cirrus_kv::MemoryShard;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::v1::{SqlConnection, SqlMigrationFormat};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{
    Cell, ConnectionPool, DatabaseId, Databases, DoubleQuotes, PrivateCopy, Request, ResultSet,
    Schema, Statement, Visibility,
};
use proptest::prelude::*;
use proptest::sample::select;

use crate::shard::{AMPLE, Shard, declare_schema};
use crate::versioned::{database_of, schema_request};
use crate::whole::exported;

const TABLES: &str = "
    CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, v);
    CREATE INDEX by_value ON t (v);
    CREATE TABLE child (parent REFERENCES t ON DELETE CASCADE, note UNIQUE);
    CREATE VIEW total AS SELECT count(*) AS n FROM t;
    CREATE TRIGGER notes AFTER UPDATE ON t BEGIN INSERT INTO child VALUES (new.id, NULL); END";

/// A schema's second migration.
const SEEDS: &[&str] = &[
    "SELECT 1",
    "INSERT INTO t (v) VALUES ('seed'), (total_changes()); PRAGMA user_version = 4",
    "INSERT INTO t (v) VALUES (random())",
    "INSERT INTO t (v) VALUES (unixepoch())",
    "CREATE TRIGGER quoted AFTER INSERT ON t BEGIN SELECT \"a string\"; END",
    "CREATE VIRTUAL TABLE words USING fts5(body)",
    "ANALYZE",
];

/// In all statements, `#` stands for the user's number.
const ON_ROWS: &[&str] = &[
    "INSERT INTO t (v) VALUES ('secret of #')",
    "INSERT INTO t (v) VALUES (printf('%.*c', 3000 * (# + 1), '#'))",
    "INSERT INTO child VALUES (99, 'once')",
    "UPDATE t SET v = id * # WHERE id % 2",
    "DELETE FROM t WHERE id % 3",
    "INSERT INTO words VALUES ('fox #')",
    "INSERT INTO words (words, rank) VALUES ('rank', 'bm25(#.5)')",
    "SELECT body, rank FROM words('fox')",
    "SELECT * FROM t, total",
    "SELECT * FROM other",
    "SELECT \"no column\"",
    "SELECT * FROM json_each('[#]')",
    "SELECT changes(), total_changes(), last_insert_rowid()",
    "EXPLAIN QUERY PLAN SELECT * FROM t WHERE v > 1 AND id > 1",
];

const ON_STATE: &[&str] = &[
    "CREATE TABLE other (a# DEFAULT #)",
    "CREATE TABLE other (same)",
    "CREATE TEMP TABLE other AS SELECT #",
    "DROP TABLE other",
    "ANALYZE",
    "PRAGMA foreign_keys = 1",
    "PRAGMA defer_foreign_keys = 1",
    "PRAGMA query_only = 1",
    "PRAGMA user_version = 1#",
    "PRAGMA temp.user_version = 1#",
    "PRAGMA temp.user_version",
    "SELECT * FROM pragma_user_version, pragma_page_count, pragma_freelist_count",
    "SELECT name, pageno, ncell FROM dbstat",
];

const USERS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Way {
    Execute,
    ExecuteWithStrings,
    /// The executor runs it, and its effects are dropped.
    Abandon,
    Query,
    OnCopy,
}

/// An executor, a reader and private copies, which share a pool.
struct Node {
    shard: Shard,
    reader: Databases,
    pool: Arc<ConnectionPool>,
    schema: Schema,
}

fn schema(seed: &str) -> Schema {
    let mut migrations = schema_request("", &[TABLES, seed]).migrations;
    for migration in &mut migrations {
        // This tool allows double-quoted strings.
        migration.set_format(SqlMigrationFormat::Goose);
    }
    declare_schema(1, "", migrations, &AMPLE).unwrap()
}

fn database(user: usize) -> DatabaseId {
    database_of(&user.to_string())
}

impl Node {
    fn new(open_databases: usize, schema: Schema) -> Node {
        Node::with_limits(
            SqlLimits {
                open_databases,
                ..AMPLE
            },
            schema,
        )
    }

    fn with_limits(limits: SqlLimits, schema: Schema) -> Node {
        let pool = Arc::new(ConnectionPool::new(&limits));
        let databases =
            |visibility| Databases::with_pool(limits, pool.clone(), visibility).unwrap();
        Node {
            shard: Shard {
                memory: MemoryShard::default(),
                databases: databases(Visibility::Newest),
            },
            reader: databases(Visibility::Snapshot),
            pool,
            schema,
        }
    }

    fn run(&mut self, way: Way, user: usize, sql: &str) -> Result<Vec<ResultSet>, Failure> {
        self.shard.memory.head.clock_ms += 5000;
        let now_ms = self.shard.memory.head.clock_ms;

        let id = database(user);
        let statements = [Statement::new(sql.replace('#', &user.to_string()))];
        let request = Request {
            schema: Some(&self.schema),
            double_quotes: DoubleQuotes::with_strings_if(matches!(way, Way::ExecuteWithStrings)),
            ..Request::new(&id, &statements)
        };
        let shard = &mut self.shard;
        let executed = match way {
            Way::Execute | Way::ExecuteWithStrings => {
                shard.commit(|databases, transaction| databases.execute(transaction, request))
            }
            Way::Abandon => shard.databases.execute(&mut shard.memory.begin(), request),
            Way::Query => return self.reader.query(&shard.memory.view, now_ms, request),
            Way::OnCopy => return self.run_on_copy(&id, &statements[0], now_ms),
        };
        Ok(executed?.results)
    }

    fn run_on_copy(
        &mut self,
        id: &DatabaseId,
        statement: &Statement,
        now_ms: u64,
    ) -> Result<Vec<ResultSet>, Failure> {
        let snapshot = Arc::new(self.shard.memory.view.clone());
        let mut copy = PrivateCopy::open(snapshot, id.clone(), *self.reader.limits(), now_ms)?;
        copy.upgrade(&self.schema)?;
        copy.borrow_connection(&self.pool);
        copy.resume(&SqlConnection::default(), Some(&self.schema), None)?;
        let read_only = false;
        let result = copy.run(statement, read_only, &AtomicBool::new(false))?;

        let idle = copy.take_idle_connection();
        if let (Some(change), _) = copy.finish() {
            let change = change.into_message();
            self.shard
                .commit(|databases, transaction| databases.commit(transaction, id, &change))?;
        }
        if let Some(idle) = idle {
            self.pool.keep(idle);
        }
        Ok(vec![result])
    }

    fn rows(&mut self, user: usize, sql: &str) -> Vec<Vec<Cell>> {
        self.run(Way::Execute, user, sql).unwrap().remove(0).rows
    }

    /// Returns a user's file, without the two fields that count the connections which wrote it.
    fn file(&self, user: usize) -> Vec<u8> {
        let mut file = exported(&self.shard, &database(user));
        file[24..28].fill(0);
        file[92..96].fill(0);
        file
    }

    fn opened(&self) -> u64 {
        self.shard.databases.statistics().opened + self.reader.statistics().opened
    }
}

fn step() -> impl Strategy<Value = (Way, usize, &'static str)> {
    let way = prop_oneof![
        4 => Just(Way::Execute),
        1 => Just(Way::ExecuteWithStrings),
        1 => Just(Way::Abandon),
        2 => Just(Way::Query),
        2 => Just(Way::OnCopy),
    ];
    let sql = prop_oneof![4 => select(ON_ROWS), 1 => select(ON_STATE)];
    (way, 0..USERS, sql)
}

/// Returns why a request has failed. A query that both writes and is invalid may be refused for
/// either, since SQLite only compiles a cached statement again when it runs.
fn reason_of(failure: Failure) -> Reason {
    match failure.reason {
        Reason::SqlReadOnly => Reason::SqlInvalid,
        other => other,
    }
}

proptest! {
    /// The reference opens a connection for each request, and has no template.
    #[test]
    fn answers_and_files_are_those_of_new_connections_without_templates(
        seed in select(SEEDS),
        open_databases in 1..=USERS,
        steps in prop::collection::vec(step(), 1..60),
    ) {
        let unused_schema = schema(seed);
        let mut node = Node::new(open_databases, unused_schema.clone());
        let mut reference = Node::new(0, unused_schema.clone());

        let last_reads = (0..USERS).map(|user| (Way::Execute, user, "SELECT * FROM t"));
        for (way, user, sql) in steps.into_iter().chain(last_reads) {
            reference.schema = unused_schema.clone();
            let expected = reference.run(way, user, sql).map_err(reason_of);
            let found = node.run(way, user, sql).map_err(reason_of);
            prop_assert_eq!(found, expected, "{:?} of {}: {}", way, user, sql);
            prop_assert!(node.pool.usage().connections <= open_databases);
        }

        for user in 0..USERS {
            prop_assert!(node.file(user) == reference.file(user), "the file of {}", user);
        }
    }
}

#[test]
fn no_pragma_shows_what_the_earlier_user_has_done() {
    let seen_after = |history: &[&str]| {
        let limits = SqlLimits {
            open_databases: 1,
            database_bytes: 20_000,
            ..AMPLE
        };
        let mut node = Node::new(1, schema("SELECT 1"));
        node.rows(1, "SELECT 1");
        node.rows(
            0,
            &format!(
                "INSERT INTO t (v) VALUES (zeroblob({}))",
                history.len() * 90_000
            ),
        );

        // With the lower limit, a database that is too large raises its connection's maximum.
        let memory = node.shard.memory;
        let mut node = Node::with_limits(limits, node.schema);
        node.shard.memory = memory;
        node.rows(0, "SELECT 1");
        for sql in history {
            node.run(Way::OnCopy, 0, sql).unwrap();
        }

        let pragmas = [
            "data_version",
            "max_page_count",
            "module_list",
            "database_list",
            "optimize(-1)",
        ];
        let seen = pragmas.map(|name| node.rows(1, &format!("PRAGMA {name}")));
        assert_eq!(node.shard.databases.statistics().reassigned, 1);
        seen
    };

    let history = [
        "SELECT * FROM json_each('[1]'), pragma_table_info('t')",
        "SELECT * FROM t WHERE v = 1",
        "DELETE FROM t",
    ];
    assert_eq!(seen_after(&history), seen_after(&[]));
    assert_eq!(
        seen_after(&["SELECT * FROM temp.sqlite_schema"]),
        seen_after(&[])
    );
}

#[test]
fn a_full_pool_serves_new_and_returning_users_without_parsing_or_creating_their_schema() {
    let limits = SqlLimits {
        open_bytes: 1 << 20,
        ..AMPLE
    };
    let mut node = Node::with_limits(limits, schema("INSERT INTO t (v) VALUES ('seed')"));
    let insert = "INSERT INTO t (v) VALUES (#)";
    for user in 0..100 {
        node.rows(user, insert);
    }

    let opened_before = node.opened();
    for user in 0..200 {
        node.run(Way::Query, user, "SELECT * FROM t").unwrap();
        node.rows(user, insert);
        assert!(node.shard.databases.spent().upgrade.is_zero());
        assert!(node.pool.usage().bytes <= limits.open_bytes);
    }
    assert_eq!(node.opened(), opened_before);
}

#[test]
fn busy_databases_take_the_place_of_idle_ones_with_other_schemas() {
    let mut node = Node::new(16, schema("SELECT 1"));
    for user in 100..116 {
        node.rows(user, "CREATE TABLE other (a#)");
    }

    let mut hits_in_round = || {
        let before = node.shard.databases.statistics().found_open;
        for user in 0..8 {
            node.rows(user, "SELECT * FROM t");
        }
        node.shard.databases.statistics().found_open - before
    };
    assert!((0..3).any(|_| hits_in_round() == 8));
}

#[test]
fn a_reader_of_an_older_snapshot_leaves_the_executor_its_connection() {
    let mut node = Node::new(16, schema("SELECT 1"));
    node.rows(0, "SELECT 1");

    let id = database(0);
    let count = [Statement::new("SELECT * FROM total")];
    for round in 0..5 {
        let snapshot = node.shard.memory.view.clone();
        node.rows(0, "INSERT INTO t (v) VALUES (1)");
        let found = node.reader.query(&snapshot, 0, Request::new(&id, &count));
        assert_eq!(found.unwrap()[0].rows, [[Cell::Integer(round)]]);
    }
    assert_eq!(node.opened(), 2);
}

#[test]
fn a_template_has_nothing_of_the_request_that_created_it() {
    let mut node = Node::new(16, schema("INSERT INTO t (v) VALUES (unixepoch())"));
    assert_ne!(
        node.rows(0, "SELECT v FROM t"),
        node.rows(1, "SELECT v FROM t")
    );

    let mut node = Node::new(16, schema("SELECT 1"));
    node.rows(0, "INSERT INTO t (v) VALUES ('secret')");
    let stored_keys = node.shard.stored_keys();
    let failure = node
        .run(Way::Execute, 1, "SELECT * FROM other")
        .unwrap_err();
    assert_eq!(failure.reason, Reason::SqlInvalid);
    assert_eq!(node.shard.stored_keys(), stored_keys);
    assert_eq!(node.rows(1, "SELECT * FROM total"), [[Cell::Integer(0)]]);
}
