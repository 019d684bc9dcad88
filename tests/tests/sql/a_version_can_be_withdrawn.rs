//! A mistaken version of a schema reaches no further database once it is withdrawn, and those that
//! have run it go back to just before.

use anyhow::Result;
use cirrus_client::Client;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{
    SqlConnection, SqlMigration, SqlPutSchemaRequest, SqlQueryRequest, SqlRolloutOptions,
    SqlRunRequest, SqlRunResponse,
};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::{database, single_integer, statement};
use serde_json::Value;

const TABLE: &str = "CREATE TABLE t (a, note)";
const MISTAKE: &str = "ALTER TABLE t DROP COLUMN note";
const INSERT: &str = "INSERT INTO t VALUES (1, 7)";
const NOTES: &str = "SELECT sum(note) FROM t";

fn schema(migrations: &[&str]) -> SqlPutSchemaRequest {
    let numbered = (1..).zip(migrations).map(|(number, sql)| SqlMigration {
        number,
        sql: (*sql).to_owned(),
        ..Default::default()
    });
    SqlPutSchemaRequest {
        dbname: "notes".to_owned(),
        migrations: numbered.collect(),
        ..Default::default()
    }
}

async fn number(client: &Client, user: &str, dbname: &str, sql: &str) -> Result<i64> {
    let request = SqlQueryRequest {
        database: Some(database(user, dbname)),
        statements: vec![statement(sql, [])],
        ..Default::default()
    };
    single_integer(&client.raw().send(request).await?.results[0])
}

/// Runs a statement on a connection to a user's notes.
async fn run(
    client: &Client,
    user: &str,
    connection: Option<SqlConnection>,
    sql: &str,
) -> Result<SqlRunResponse> {
    let request = SqlRunRequest {
        database: Some(database(user, "notes")),
        connection,
        action: Some(Action::Statement(statement(sql, []))),
        ..Default::default()
    };
    Ok(client.raw().send(request).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_the_databases_that_have_run_it_are_restored() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 2).await?;
    let cirrus = cluster.command_line();
    cluster.begin_archive().await?;
    client.admin().put_schema(schema(&[TABLE])).await?;
    for user in ["ada", "bob"] {
        client.database(user, "notes").execute(INSERT, ()).await?;
    }

    // Ada's database runs the mistake, and her other data changes afterwards.
    client.admin().put_schema(schema(&[TABLE, MISTAKE])).await?;
    client
        .database("ada", "notes")
        .execute("UPDATE t SET a = 2", ())
        .await?;
    client.database("ada", "other").execute(TABLE, ()).await?;
    client.database("ada", "other").execute(INSERT, ()).await?;
    cirrus.succeeds(&["put", "{ada}.mail", "later"]).await?;

    let restore = ["sql", "schema", "restore", "notes", "2"];
    assert!(cirrus.fails(&restore).await?.contains("is not withdrawn"));
    cirrus
        .succeeds(&["sql", "schema", "withdraw", "notes", "2"])
        .await?;
    client.database("bob", "notes").execute(INSERT, ()).await?;
    let status = cirrus.json(&["sql", "schema", "status", "notes"]).await?;
    assert_eq!(status["current_version"], 1, "{status}");
    assert_eq!(status["withdrawn_databases"][0]["user"], "ada", "{status}");

    let planned = cirrus
        .succeeds(&[&restore[..], &["--dry-run"][..]].concat())
        .await?;
    assert!(
        planned.contains("ada/notes") && !planned.contains("bob"),
        "{planned}"
    );
    assert!(number(&client, "ada", "notes", NOTES).await.is_err());

    cirrus.succeeds(&restore).await?;
    client
        .admin()
        .put_schema(schema(&[TABLE, "UPDATE t SET note = note + 1"]))
        .await?;
    assert_eq!(number(&client, "ada", "notes", NOTES).await?, 8);
    assert_eq!(number(&client, "bob", "notes", NOTES).await?, 16);
    assert_eq!(number(&client, "ada", "other", NOTES).await?, 7);
    assert_eq!(
        cirrus.succeeds(&["get", "{ada}.mail"]).await?.trim(),
        "later"
    );
    assert!(cirrus.succeeds(&restore).await?.contains("No database"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undoing_the_restore_of_a_database_keeps_the_users_other_changes() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    cluster.begin_archive().await?;
    client.admin().put_schema(schema(&[TABLE])).await?;
    client.database("ada", "notes").execute(INSERT, ()).await?;

    let mistaken = schema(&[TABLE, "UPDATE t SET note = 0"]);
    client.admin().put_schema(mistaken).await?;
    client.database("ada", "notes").execute(INSERT, ()).await?;
    client.database("ada", "notes").execute(INSERT, ()).await?;
    let withdraw = ["sql", "schema", "withdraw", "notes", "2"];
    cirrus.succeeds(&withdraw).await?;
    let restore = ["sql", "schema", "restore", "notes", "2"];
    let restored = cirrus.succeeds(&restore).await?;
    assert_eq!(number(&client, "ada", "notes", NOTES).await?, 7);

    cirrus.succeeds(&["put", "{ada}.mail", "later"]).await?;
    client.database("ada", "other").execute(TABLE, ()).await?;
    client.database("ada", "other").execute(INSERT, ()).await?;

    // The last line ends with the restore's id.
    let restore_id = restored.split_whitespace().last().unwrap_or_default();
    let undo = ["restore-user", "--undo", restore_id];
    cirrus.succeeds(&undo).await?;
    assert_eq!(number(&client, "ada", "notes", NOTES).await?, 14);
    assert_eq!(number(&client, "ada", "other", NOTES).await?, 7);
    let mail = cirrus.succeeds(&["get", "{ada}.mail"]).await?;
    assert_eq!(mail.trim(), "later");

    // A repetition finds the restore undone, and so keeps what has been written since.
    client.database("ada", "notes").execute(INSERT, ()).await?;
    let repeated = cirrus.run(&undo).await?;
    assert!(repeated.errors.contains("restored already"), "{repeated:?}");
    assert_eq!(number(&client, "ada", "notes", NOTES).await?, 21);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_from_before_the_withdrawal_does_not_store_it() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    client.admin().put_schema(schema(&[TABLE])).await?;
    client.admin().put_schema(schema(&[TABLE, MISTAKE])).await?;

    let begun = run(&client, "ada", None, "BEGIN").await?;
    let inserted = run(&client, "ada", begun.connection, "INSERT INTO t VALUES (1)").await?;
    assert_eq!(inserted.failure, None);
    let withdraw = ["sql", "schema", "withdraw", "notes", "2"];
    cluster.command_line().succeeds(&withdraw).await?;

    let committed = run(&client, "ada", inserted.connection, "COMMIT").await?;
    let failure = committed.failure.unwrap_or_default();
    assert_eq!(failure.reason, "TRANSACTION_ABORTED", "{failure:?}");
    client.database("ada", "notes").execute(INSERT, ()).await?;
    assert_eq!(number(&client, "ada", "notes", NOTES).await?, 7);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_unfinished_rollout_is_corrected_by_an_amendment() -> TestResult {
    let (_cluster, client) = TestCluster::with_shape(1, 1).await?;
    let amended = |migrations: &[&str]| SqlPutSchemaRequest {
        amend: true,
        ..schema(migrations)
    };
    client.admin().put_schema(schema(&[TABLE])).await?;
    let canary = SqlPutSchemaRequest {
        rollout: Some(SqlRolloutOptions {
            percent: Some(1),
            ..Default::default()
        }),
        ..schema(&[TABLE, MISTAKE])
    };
    client.admin().put_schema(canary).await?;

    let corrected = client
        .admin()
        .put_schema(amended(&[TABLE, "SELECT 1"]))
        .await?;
    assert_eq!((corrected.withdrawn_version, corrected.version), (2, 3));
    let status = client.admin().schema_status("notes").await?;
    assert_eq!(status.rollout.map(|rollout| rollout.version), Some(3));

    let removed = client.admin().put_schema(amended(&[TABLE])).await?;
    assert_eq!((removed.withdrawn_version, removed.version), (3, 1));
    assert_eq!(client.admin().schema_status("notes").await?.rollout, None);

    client.admin().put_schema(schema(&[TABLE, MISTAKE])).await?;
    let insert = "INSERT INTO t VALUES (1)";
    client.database("ada", "notes").execute(insert, ()).await?;
    assert!(client.admin().put_schema(amended(&[TABLE])).await.is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_rows_keep_the_time_of_their_first_read() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let seed = "INSERT INTO t VALUES (1, CAST(unixepoch('subsec') * 1000 AS INT))";
    client.admin().put_schema(schema(&[TABLE, seed])).await?;

    // Each user is first read in another way: by a query, a connection, and a stream.
    let queried = number(&client, "ada", "notes", NOTES).await?;
    let on_connection = run(&client, "bob", None, NOTES)
        .await?
        .result
        .unwrap_or_default();
    let cirrus = cluster.command_line();
    let streamed = cirrus
        .succeeds(&["sql", "query", "eve/notes", NOTES])
        .await?;

    assert_eq!(number(&client, "ada", "notes", NOTES).await?, queried);
    assert_eq!(
        number(&client, "bob", "notes", NOTES).await?,
        single_integer(&on_connection)?
    );
    let stored = number(&client, "eve", "notes", NOTES).await?;
    assert!(
        streamed.contains(&stored.to_string()),
        "{streamed} and then {stored}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_does_not_take_a_withdrawn_migration_for_its_correction() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    client.admin().put_schema(schema(&[TABLE])).await?;
    client.database("bob", "notes").execute(INSERT, ()).await?;
    let mistaken = schema(&[TABLE, "UPDATE t SET note = 0"]);
    client.admin().put_schema(mistaken).await?;
    client.database("ada", "notes").execute(INSERT, ()).await?;
    let withdraw = ["sql", "schema", "withdraw", "notes"];
    cirrus
        .succeeds(&[&withdraw[..], &["2"][..]].concat())
        .await?;

    let exported = cirrus.run(&["export"]).await?.output;
    assert_eq!(users_with_withdrawn_versions(&exported)?, ["ada"]);
    let path = cluster.directory()?.join("export.jsonl");
    std::fs::write(&path, exported)?;
    let file = path.display().to_string();
    let imported = cirrus.run(&["import", "json", &file, "--dry-run"]).await?;
    assert_ne!(imported.code, 0, "{imported:?}");
    assert!(
        imported
            .errors
            .contains("ada/notes has run the withdrawn version 2"),
        "{imported:?}"
    );

    let file = cluster.directory()?.join("ada.db").display().to_string();
    let exported = cirrus.run(&["sql", "export", "ada/notes", &file]).await?;
    assert!(
        exported.errors.contains("withdrawn version 2"),
        "{exported:?}"
    );

    // Without any version left, the dbname is not among the schemas.
    cirrus
        .succeeds(&[&withdraw[..], &["1"][..]].concat())
        .await?;
    let exported = cirrus.run(&["export"]).await?.output;
    assert_eq!(users_with_withdrawn_versions(&exported)?, ["ada", "bob"]);
    Ok(())
}

/// Returns the users of the databases that an export has marked, in its order.
fn users_with_withdrawn_versions(export: &str) -> Result<Vec<String>> {
    let mut users = Vec::new();
    for text in export.lines() {
        let line: Value = serde_json::from_str(text)?;
        if line.get("withdrawn_version").is_some() {
            users.push(line["user"].as_str().unwrap_or_default().to_owned());
        }
    }
    Ok(users)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_warns_of_a_canary_and_keeps_the_order_of_columns() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let from_ddl = |ddl: &str| SqlPutSchemaRequest {
        ddl: ddl.to_owned(),
        ..schema(&[])
    };
    client.admin().put_schema(from_ddl(TABLE)).await?;
    let canary = SqlPutSchemaRequest {
        rollout: Some(SqlRolloutOptions {
            percent: Some(1),
            ..Default::default()
        }),
        ..from_ddl("CREATE TABLE t (a, middle, note)")
    };
    client.admin().put_schema(canary).await?;

    let cirrus = cluster.command_line();
    let run = cirrus.run(&["export"]).await?;
    assert!(run.errors.contains("version 2 is unfinished"), "{run:?}");
    assert!(run.output.contains("t (a, note, middle)"), "{run:?}");
    Ok(())
}
