//! `cirrus sql shell` honours a script's transactions and settings, or refuses them and ends the
//! script. It never ignores them.

use anyhow::Result;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::outcome::TestResult;
use serde_json::Value;

const TABLES: &str = "CREATE TABLE t (n INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2); \
                      CREATE TABLE child (n REFERENCES t);\n";

/// A script, the numbers in `t` after it, and a part of its error if it must fail.
const SCRIPTS: &[(&str, &str, &str)] = &[
    ("BEGIN;\nDELETE FROM t;\nROLLBACK;", "1,2", ""),
    (
        "\u{feff}begin /* ; */ immediate transaction x; DELETE FROM t; rollback transaction",
        "1,2",
        "",
    ),
    (
        "BEGIN; DELETE FROM t WHERE n = 1; END; INSERT INTO t VALUES (3);",
        "2,3",
        "",
    ),
    ("BEGIN; DELETE FROM t;", "1,2", "has no COMMIT"),
    (
        "BEGIN; DELETE FROM t;\n.quit\nCOMMIT;",
        "1,2",
        "has no COMMIT",
    ),
    (
        "BEGIN\nDELETE FROM t; DELETE FROM t; ROLLBACK;",
        "1,2",
        "syntax error",
    ),
    (
        "BEGIN; DELETE FROM t; BEGIN; COMMIT;",
        "1,2",
        "within a transaction",
    ),
    (
        "BEGIN; DELETE FROM t; SELEC; COMMIT; DELETE FROM t;",
        "1,2",
        "the whole transaction is rolled back",
    ),
    (
        "BEGIN; DELETE FROM t;\n.dump\nROLLBACK;",
        "1,2",
        "cannot see uncommitted changes",
    ),
    (
        "SAVEPOINT a; DELETE FROM t; ROLLBACK TO \"A\"; INSERT INTO t VALUES (3); RELEASE \
         SAVEPOINT a;",
        "1,2,3",
        "",
    ),
    (
        "SAVEPOINT a; SAVEPOINT a; DELETE FROM t; RELEASE a; ROLLBACK;",
        "1,2",
        "",
    ),
    (
        "BEGIN; SAVEPOINT a; DELETE FROM t; RELEASE a; ROLLBACK;",
        "1,2",
        "",
    ),
    (
        "PRAGMA foreign_keys = ON; INSERT INTO child VALUES (1); DELETE FROM t;",
        "1,2",
        "FOREIGN KEY",
    ),
    (
        "PRAGMA foreign_keys(yes); PRAGMA main.foreign_keys = 0; INSERT INTO child VALUES (1); \
         DELETE FROM t WHERE n = 1;",
        "2",
        "",
    ),
    (
        "PRAGMA foreign_keys = ON; BEGIN; PRAGMA defer_foreign_keys = ON; INSERT INTO child \
         VALUES (3); INSERT INTO t VALUES (3); COMMIT;",
        "1,2,3",
        "",
    ),
    (
        "BEGIN; PRAGMA foreign_keys = ON; INSERT INTO child VALUES (9); COMMIT;",
        "1,2",
        "",
    ),
    ("PRAGMA query_only = ON; DELETE FROM t;", "1,2", "readonly"),
    (
        "PRAGMA journal_mode = WAL; PRAGMA writable_schema = ON; DELETE FROM t;",
        "1,2",
        "the script ends here",
    ),
    (
        "BEGIN; INSERT OR ROLLBACK INTO t VALUES (1); DELETE FROM t;",
        "1,2",
        "the script ends here",
    ),
    (
        "ATTACH 'other' AS o; DELETE FROM t;",
        "1,2",
        "the script ends here",
    ),
    (".open other\nDELETE FROM t;", "1,2", "the script ends here"),
    (
        ".bail on\nSELEC; DELETE FROM t;",
        "1,2",
        "the script ends here",
    ),
    ("CREATE TABLE temp.t (n); DELETE FROM t;", "1,2", ""),
    (
        "BEGIN; CREATE TEMP TABLE t (n); COMMIT; DELETE FROM t;",
        "1,2",
        "",
    ),
    (
        "BEGIN; CREATE TEMP TABLE x AS SELECT 3; INSERT INTO t SELECT * FROM x; DROP TABLE x; \
         COMMIT; SELECT 1;",
        "1,2,3",
        "",
    ),
    (
        "INSERT INTO t VALUES (7); SELECT 1; INSERT INTO t VALUES (last_insert_rowid() + 1);",
        "1,2,7,8",
        "",
    ),
    (
        "CREATE TRIGGER g AFTER DELETE ON t BEGIN INSERT INTO t VALUES (last_insert_rowid() + 5); \
         END; DELETE FROM t WHERE n = 1;",
        "2,7",
        "",
    ),
    (
        "DELETE FROM t WHERE n = 1; INSERT INTO t VALUES (changes());",
        "1,2",
        "",
    ),
    (
        "BEGIN; DELETE FROM t; INSERT INTO t VALUES (changes()); COMMIT;",
        "2",
        "",
    ),
    ("INSERT INTO t VALUES (length('a\r\nb'));", "1,2,4", ""),
];

async fn single(cirrus: &CommandLine, database: &str, sql: &str) -> Result<Value> {
    Ok(cirrus.json(&["sql", "exec", database, sql]).await?["results"][0]["rows"][0][0].clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_settings_are_honoured_or_refused() -> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let cirrus = cluster.command_line();
    for (number, (script, left, error)) in SCRIPTS.iter().enumerate() {
        let database = format!("ada/{number}");
        let run = cirrus
            .run_with_input(&["sql", "shell", &database], &format!("{TABLES}{script}"))
            .await?;
        assert!(
            run.code == if error.is_empty() { 0 } else { 2 } && run.errors.contains(error),
            "{script}: {run:?}"
        );
        assert_eq!(
            single(&cirrus, &database, "SELECT group_concat(n) FROM t").await?,
            *left,
            "{script}: {run:?}"
        );
    }
    let script = "PRAGMA foreign_keys = ON; PRAGMA foreign_keys; BEGIN; DELETE FROM t; SELECT \
                  count(*) AS n FROM t; ROLLBACK;";
    let run = cirrus
        .run_with_input(&["sql", "shell", "ada/0"], script)
        .await?;
    assert_eq!(run.output, "foreign_keys\n1\nn\n0\n", "{run:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dump_loads_with_more_statements_than_a_request_has_and_repeats_no_migration()
-> TestResult {
    let cluster = TestCluster::of_any_size().await?;
    let cirrus = cluster.command_line();
    let migration = cluster.directory()?.join("1-cents.sql");
    std::fs::write(&migration, "UPDATE t SET price = price * 100;")?;
    let schema = ["sql", "schema", "set", "shop", "CREATE TABLE t (price)"];
    cirrus.succeeds(&schema).await?;
    let fill = "WITH RECURSIVE r(i) AS (SELECT 1 UNION ALL SELECT 1 FROM r LIMIT 1500) INSERT \
                INTO t SELECT i FROM r";
    single(&cirrus, "ada/shop", fill).await?;
    single(&cirrus, "ada/shop", "CREATE TABLE pragma_table_xinfo (x)").await?;
    cirrus
        .succeeds(&[&schema[..], &["--migration", &migration.to_string_lossy()]].concat())
        .await?;
    assert_eq!(
        single(&cirrus, "ada/shop", "SELECT sum(price) FROM t").await?,
        150_000
    );

    let dump = cirrus
        .run_with_input(&["sql", "shell", "ada/shop"], ".dump")
        .await?
        .output;
    let load = ["sql", "shell", "bob/shop"];
    let cut = cirrus
        .run_with_input(&load, &dump[..dump.len() / 2])
        .await?;
    assert!(
        cut.code == 2 && cut.errors.contains("has no COMMIT"),
        "{cut:?}"
    );
    // The second time, the database exists.
    for code in [0, 2] {
        let run = cirrus.run_with_input(&load, &dump).await?;
        assert_eq!(run.code, code, "{run:?}");
        assert_eq!(
            single(&cirrus, "bob/shop", "SELECT sum(price) FROM t").await?,
            150_000
        );
    }
    Ok(())
}
