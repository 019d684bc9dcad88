//! A schema's versions form a chain, at whose end every database is alike.

use cirrus_proto::internal::v1::StoredSchema;
use cirrus_proto::v1::{SqlMigration, SqlPutSchemaRequest};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{Cell, DatabaseId, Request, Schema, Statement, next_version};
use proptest::prelude::*;

use crate::shard::{AMPLE, Shard};

const OBJECTS: &str = "SELECT type, name, sql FROM sqlite_schema ORDER BY name";

struct Chain {
    shard: Shard,
    current: Option<StoredSchema>,
    request: SqlPutSchemaRequest,
}

impl Chain {
    fn new(ddl: &str, migration: &str) -> Chain {
        let mut chain = Chain {
            shard: Shard::new(),
            current: None,
            request: SqlPutSchemaRequest::default(),
        };
        chain.put(ddl, migration).unwrap();
        chain
    }

    /// Stores a version with this DDL, and with one more migration unless that is empty.
    fn put(&mut self, ddl: &str, migration: &str) -> Result<(), Failure> {
        let mut request = SqlPutSchemaRequest {
            ddl: ddl.to_owned(),
            ..self.request.clone()
        };
        let number = request.migrations.len() as u64 + 1;
        request
            .migrations
            .extend((!migration.is_empty()).then(|| SqlMigration {
                number,
                sql: migration.to_owned(),
                ..Default::default()
            }));
        let version = self
            .current
            .as_ref()
            .map_or(1, |current| current.version + 1);
        self.current = Some(next_version(
            self.current.as_ref(),
            &request,
            version,
            &AMPLE,
        )?);
        self.request = request;
        Ok(())
    }

    fn run(&mut self, user: &str, sql: &str) -> Result<Vec<Vec<Cell>>, Failure> {
        let id = id(user);
        let statements = [Statement::script(sql)];
        let schema = Schema::load(self.current.clone().unwrap(), &AMPLE)?;
        let request = Request {
            schema: Some(&schema),
            ..Request::new(&id, &statements)
        };
        Ok(self
            .shard
            .commit(|databases, transaction| databases.execute(transaction, request))?
            .results
            .remove(0)
            .rows)
    }

    fn number(&mut self, user: &str, sql: &str) -> i64 {
        let Cell::Integer(number) = self.run(user, sql).unwrap()[0][0] else {
            panic!("{sql}")
        };
        number
    }
}

fn id(user: &str) -> DatabaseId {
    DatabaseId::new(0, user.to_owned(), "d")
}

/// What the DDL says: a table `t`, and a view and an index on its column `id`.
#[derive(Default)]
struct Model {
    columns: Vec<String>,
    view: usize,
    index: Option<usize>,
}

impl Model {
    fn table(&self, name: &str) -> String {
        format!(
            "CREATE TABLE {name} (id INTEGER PRIMARY KEY{})",
            self.columns
                .iter()
                .map(|one| format!(", {one} INT"))
                .collect::<String>()
        )
    }

    fn others(&self) -> String {
        let index = self
            .index
            .map(|n| format!("CREATE INDEX i ON t (id + {n});"))
            .unwrap_or_default();
        format!(
            "CREATE VIEW v AS SELECT id + {} AS x FROM t; {index}",
            self.view
        )
    }

    /// Makes a change. Returns the statements that DDL makes needless, and those that always need a
    /// migration.
    fn change(&mut self, kind: u8, n: usize) -> (String, String) {
        let new = format!("c{n}");
        let old = self.columns.first().cloned();
        let replace_others =
            |model: &Model| format!("DROP VIEW v; DROP INDEX IF EXISTS i; {}", model.others());
        match (kind, old) {
            (0, Some(old)) => {
                self.columns[0].clone_from(&new);
                (
                    String::new(),
                    format!("ALTER TABLE t RENAME COLUMN {old} TO {new}"),
                )
            }
            (1, Some(_)) => (
                String::new(),
                format!("ALTER TABLE t DROP COLUMN {}", self.columns.remove(0)),
            ),
            (2, Some(old)) => (
                String::new(),
                format!(
                    "CREATE TEMP TABLE f AS SELECT {n} AS n; UPDATE t SET {old} = {old} * 2 + \
                     (SELECT n FROM f)"
                ),
            ),
            (3, Some(_)) => {
                let table = self.table("new_t");
                let names = self.columns.join(", ");
                let copy = format!(
                    "INSERT INTO new_t SELECT id, {names} FROM t; DROP TABLE t; ALTER TABLE new_t \
                     RENAME TO t"
                );
                (
                    String::new(),
                    format!(
                        "BEGIN; DROP VIEW v; {table}; {copy}; {} COMMIT; VACUUM",
                        self.others()
                    ),
                )
            }
            (4, _) => {
                self.view = n;
                self.index = (!n.is_multiple_of(3)).then_some(n);
                (replace_others(self), String::new())
            }
            (kind, old) => {
                self.columns.insert(0, new.clone());
                let add = format!("ALTER TABLE t ADD COLUMN {new} INT;");
                let fill = format!(
                    "UPDATE t SET {new} = {} + {n}",
                    old.as_deref().unwrap_or("id")
                );
                if kind == 5 {
                    (String::new(), add + &fill)
                } else {
                    (add, fill)
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn a_database_that_skipped_any_versions_equals_one_that_skipped_none(
        has_ddl: bool,
        changes in proptest::collection::vec((0..7_u8, any::<bool>()), 1..12),
    ) {
        let mut model = Model::default();
        let ddl = |model: &Model| format!("{}; {}", model.table("t"), model.others());
        let mut chain = if has_ddl { Chain::new(&ddl(&model), "") } else { Chain::new("", &ddl(&model)) };
        for user in ["always", "sometimes", "never"] {
            chain.run(user, "INSERT INTO t VALUES (1), (5)").unwrap();
        }
        for (n, (kind, is_used)) in (1..).zip(changes) {
            let (needless, needed) = model.change(kind, n);
            if has_ddl { chain.put(&ddl(&model), &needed) } else { chain.put("", &(needless + &needed)) }.unwrap();
            chain.run("always", "SELECT 1").unwrap();
            chain.run(if is_used { "sometimes" } else { "late" }, "SELECT 1").unwrap();
        }
        let objects = chain.run("new", OBJECTS).unwrap();
        let rows = chain.run("always", "SELECT * FROM t, v").unwrap();
        for user in ["always", "sometimes", "never", "late"] {
            prop_assert_eq!(&chain.run(user, OBJECTS).unwrap(), &objects, "{}", user);
            prop_assert!(user == "late" || chain.run(user, "SELECT * FROM t, v").unwrap() == rows, "{}", user);
        }
    }
}

#[test]
fn a_version_after_which_old_and_new_databases_differ_is_refused() {
    for (ddl, migration, problem) in [
        (
            "CREATE TABLE t (a)",
            "",
            "an upgraded database would have `b` in table t",
        ),
        (
            "CREATE TABLE t (a, b TEXT)",
            "",
            "would have `b` in table t",
        ),
        (
            "CREATE TABLE t (a, b, UNIQUE (a))",
            "",
            "a new database would have `unique ( a )`",
        ),
        ("CREATE TABLE u (a, b)", "", "would have table t"),
        (
            "CREATE TABLE t (a, b)",
            "CREATE INDEX i ON t (a)",
            "would have index i",
        ),
        (
            "CREATE TABLE t (a, b, n NOT NULL)",
            "",
            "column t.n: Cannot add a NOT NULL column",
        ),
        (
            "CREATE TABLE t (a, b)",
            "UPDATE missing SET x = 1",
            "migration 1: no such table",
        ),
        (
            "CREATE TABLE t (a, b)",
            "BEGIN; DELETE FROM t",
            "BEGIN and COMMIT do not match",
        ),
        ("", "ALTER TABLE t ADD COLUMN c", "no such table: t"),
    ] {
        let failure = Chain::new("CREATE TABLE t (a, b)", "")
            .put(ddl, migration)
            .unwrap_err();
        assert!(
            failure.reason == Reason::SchemaInvalid && failure.message.contains(problem),
            "{ddl}: {failure}"
        );
    }
}

#[test]
fn a_failed_migration_can_be_amended_if_it_gives_the_same_tables() {
    let mut chain = Chain::new("", "CREATE TABLE t (a)");
    chain.run("ada", "INSERT INTO t VALUES (1), (1)").unwrap();
    chain.put("", "CREATE UNIQUE INDEX i ON t (a)").unwrap();
    assert_eq!(
        chain.run("ada", "DELETE FROM t").unwrap_err().metadata["step"],
        "migration 2"
    );
    chain.request.migrations[1].sql = "CREATE INDEX i ON t (a)".to_owned();
    assert!(
        chain
            .put("", "")
            .unwrap_err()
            .message
            .contains("number 2 has changed")
    );
    chain.request.amend = true;
    assert_eq!(chain.put("", "").unwrap_err().reason, Reason::SchemaInvalid);
    chain.request.migrations[1].sql =
        "DELETE FROM t WHERE rowid > 1; CREATE UNIQUE INDEX i ON t (a)".to_owned();
    chain.put("", "").unwrap();
    assert_eq!(chain.number("ada", "SELECT count(*) FROM t"), 1);
}

#[test]
fn rebuilding_a_table_deletes_no_rows_that_refer_to_it() {
    let mut chain = Chain::new(
        "",
        "CREATE TABLE p (id INTEGER PRIMARY KEY); CREATE TABLE c (p REFERENCES p ON DELETE \
         CASCADE)",
    );
    chain
        .run("ada", "INSERT INTO p VALUES (1); INSERT INTO c VALUES (1)")
        .unwrap();
    chain.request.foreign_keys = Some(true);
    let rebuild = "CREATE TABLE n (id INTEGER PRIMARY KEY); INSERT INTO n SELECT id FROM p; DROP \
                   TABLE p; ALTER TABLE n RENAME TO p";
    chain
        .put(
            "",
            &format!("PRAGMA foreign_keys=ON;--> statement-breakpoint\n{rebuild}"),
        )
        .unwrap();
    assert_eq!(chain.number("ada", "SELECT count(*) FROM c"), 1);
    assert_eq!(
        chain
            .run("ada", "INSERT INTO c VALUES (2)")
            .unwrap_err()
            .reason,
        Reason::SqlConstraint
    );
}

#[test]
fn a_database_from_before_the_schema_is_taken_over() {
    let mut chain = Chain::new("CREATE TABLE t (a, b DEFAULT 7)", "");
    chain
        .shard
        .execute(
            &id("ada"),
            &[Statement::script(
                "CREATE TABLE t AS SELECT 1 AS a; CREATE TABLE pragma_table_xinfo (x)",
            )],
        )
        .unwrap();
    assert_eq!(chain.number("ada", "SELECT b FROM t"), 7);
}

#[test]
fn each_migration_of_an_orm_runs_once_after_branches_were_merged() {
    let all = [
        ("a", "CREATE TABLE t AS SELECT 1 AS n"),
        ("b", "UPDATE t SET n = n + 1"),
        ("c", "UPDATE t SET n = n * 100"),
    ];
    let named = |(number, (name, sql)): (u64, (&str, &str))| SqlMigration {
        number,
        name: name.into(),
        sql: sql.into(),
        ..Default::default()
    };
    let mut chain = Chain {
        shard: Shard::new(),
        current: None,
        request: SqlPutSchemaRequest::default(),
    };
    chain.request.migrations = (1..).zip([all[0], all[2]]).map(named).collect();
    chain.put("", "").unwrap();
    assert_eq!(chain.number("old", "SELECT n FROM t"), 100);
    chain.request.migrations = (1..).zip(all).map(named).collect();
    chain.put("", "").unwrap();
    let by_orm = "CREATE TABLE t AS SELECT 2 AS n; CREATE TABLE _prisma_migrations (migration_name, checksum, finished_at, rolled_back_at);
        INSERT INTO _prisma_migrations (migration_name, finished_at) VALUES ('a', 1), ('b', 1), ('c', NULL), ('squashed', 1)";
    chain
        .shard
        .execute(&id("orm"), &[Statement::script(by_orm)])
        .unwrap();
    assert_eq!(
        ["old", "new", "orm"].map(|user| chain.number(user, "SELECT n FROM t")),
        [101, 101, 200]
    );
}

#[test]
fn an_altered_column_keeps_its_rows_indexes_children_and_sequence() {
    let mut chain = Chain::new(
        "",
        "CREATE TABLE p (id INTEGER PRIMARY KEY AUTOINCREMENT, v); CREATE UNIQUE INDEX i ON p (v); CREATE VIEW w AS SELECT * FROM p;
         CREATE TABLE c (p REFERENCES p ON DELETE CASCADE)",
    );
    chain
        .run(
            "ada",
            "INSERT INTO p VALUES (1, 1), (8, 2); DELETE FROM p WHERE id = 8; INSERT INTO c \
             VALUES (1)",
        )
        .unwrap();
    assert!(
        chain
            .put("", "ALTER TABLE p ALTER COLUMN id TO id TEXT")
            .unwrap_err()
            .message
            .contains("primary key")
    );
    chain
        .put(
            "",
            r#"PRAGMA foreign_keys = ON; ALTER TABLE `p` ALTER COLUMN "v" TO "v" NOT NULL DEFAULT 70;--> breakpoint"#,
        )
        .unwrap();
    assert_eq!(
        chain.number("ada", "INSERT INTO p DEFAULT VALUES RETURNING id + v"),
        79
    );
    assert_eq!(
        chain
            .run("ada", "INSERT INTO p DEFAULT VALUES")
            .unwrap_err()
            .reason,
        Reason::SqlConstraint
    );
    assert_eq!(
        chain.number(
            "ada",
            "SELECT count(*) FROM c JOIN w ON p = w.id, pragma_foreign_key_list('c') WHERE \
             `table` = 'p'"
        ),
        1
    );
}

#[test]
fn a_new_column_in_double_quotes_is_not_taken_for_a_string() {
    let mut chain = Chain::new("CREATE TABLE t (n)", "");
    chain.run("ada", "INSERT INTO t VALUES (2)").unwrap();
    chain
        .put(
            "CREATE TABLE t (n, bonus DEFAULT 5)",
            r#"UPDATE t SET n = n * "bonus""#,
        )
        .unwrap();
    assert_eq!(chain.number("ada", "SELECT n FROM t"), 10);
}

#[test]
fn initial_rows_meet_the_same_triggers_in_old_and_new_databases() {
    let mut chain = Chain::new("CREATE TABLE t (n)", "");
    assert_eq!(chain.number("old", "SELECT count(*) FROM t"), 0);
    let sql = "INSERT INTO t VALUES (1)".to_owned();
    chain.request.migrations.push(SqlMigration {
        number: 1,
        sql,
        on_new: true,
        ..Default::default()
    });
    chain
        .put(
            "CREATE TABLE t (n); CREATE TRIGGER g AFTER INSERT ON t BEGIN UPDATE t SET n = 7; END",
            "",
        )
        .unwrap();
    assert_eq!(
        ["old", "new"].map(|user| chain.number(user, "SELECT n FROM t")),
        [7, 7]
    );
}

#[test]
fn a_pragma_that_writes_reports_the_failed_upgrade_like_any_other_write() {
    let mut chain = Chain::new("", "CREATE TABLE t (a)");
    chain.run("ada", "INSERT INTO t VALUES (1), (1)").unwrap();
    chain.put("", "CREATE UNIQUE INDEX i ON t (a)").unwrap();
    let upgrade = chain.run("ada", "SELECT 1").unwrap_err();

    // After a failed upgrade, a request runs as a query on the old version.
    let refusal = chain.shard.query(&id("ada"), "PRAGMA user_version = 1");
    let reported = cirrus_sql::blame_upgrade(upgrade, refusal.unwrap_err());
    assert_eq!(reported.reason, Reason::SchemaUpgradeFailed);
}
