//! A corrected schema replaces the versions that no database has run, and no others.

use anyhow::{Context as _, Result};
use cirrus_client::Client;
use cirrus_proto::v1::{RequestId, SqlMigration, SqlPutSchemaRequest, SqlWithdrawSchemaRequest};
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;

const TABLE: &str = "CREATE TABLE t (a)";
const MISTYPED: &str = "CREATE TABLE t (a, txet)";
const CORRECTED: &str = "CREATE TABLE t (a, text)";

fn from_ddl(ddl: &str) -> SqlPutSchemaRequest {
    SqlPutSchemaRequest {
        dbname: "notes".to_owned(),
        ddl: ddl.to_owned(),
        ..Default::default()
    }
}

fn from_migrations(migrations: &[&str]) -> SqlPutSchemaRequest {
    let numbered = (1..).zip(migrations).map(|(number, sql)| SqlMigration {
        number,
        sql: (*sql).to_owned(),
        ..Default::default()
    });
    SqlPutSchemaRequest {
        migrations: numbered.collect(),
        ..from_ddl("")
    }
}

async fn insert(client: &Client, user: &str, column: &str) -> Result<()> {
    let sql = format!("INSERT INTO t ({column}) VALUES (1)");
    let database = client.database(user, "notes");
    database.execute(sql.as_str(), ()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn as_few_versions_as_necessary_are_replaced_and_named() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 2).await?;
    client.admin().put_schema(from_ddl(TABLE)).await?;
    let with_foreign_keys = SqlPutSchemaRequest {
        foreign_keys: Some(true),
        ..from_ddl(MISTYPED)
    };
    client.admin().put_schema(with_foreign_keys).await?;
    let indexed = format!("{MISTYPED}; CREATE INDEX by_a ON t (a)");
    client.admin().put_schema(from_ddl(&indexed)).await?;

    let cirrus = cluster.command_line();
    let set = ["sql", "schema", "set", "notes", CORRECTED];
    let planned = cirrus
        .succeeds(&[&set[..], &["--dry-run"][..]].concat())
        .await?;
    assert!(planned.contains("2 would be withdrawn"), "{planned}");
    assert_eq!(client.admin().get_schema("notes").await?.version, 3);

    assert_eq!(
        cirrus.succeeds(&set).await?,
        "notes version 2 is withdrawn\nnotes version 3 is withdrawn\nnotes version 4 is stored\n"
    );
    assert!(client.admin().get_schema("notes").await?.foreign_keys);
    insert(&client, "ada", "text").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_names_the_versions_that_it_replaces() -> TestResult {
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    let cirrus = cluster.command_line();
    client.admin().put_schema(from_ddl(TABLE)).await?;
    let export = tempfile::NamedTempFile::new()?;
    std::fs::write(export.path(), cirrus.succeeds(&["export"]).await?)?;
    client.admin().put_schema(from_ddl(CORRECTED)).await?;

    let path = export.path().to_str().context("the path is not UTF-8")?;
    let run = cirrus.run(&["import", "json", path]).await?;
    assert_eq!(run.code, 0, "{run:?}");
    let warning = "version 2 of schema notes is withdrawn";
    assert!(run.errors.contains(warning), "{run:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_that_has_failed_everywhere_is_repaired_once() -> TestResult {
    const ADD: &str = "ALTER TABLE t ADD b NOT NULL";
    let (_cluster, client) = TestCluster::with_shape(1, 1).await?;
    client.admin().put_schema(from_migrations(&[TABLE])).await?;
    insert(&client, "ada", "a").await?;
    let failing = from_migrations(&[TABLE, ADD]);
    client.admin().put_schema(failing).await?;
    assert!(insert(&client, "ada", "a").await.is_err());

    // The repetition finds nothing to replace, and must still get the first reply.
    let with_default = format!("{ADD} DEFAULT 0");
    let repair = SqlPutSchemaRequest {
        amend: true,
        request_id: Some(RequestId {
            client_id: "test".into(),
            sequence: 1,
            ..Default::default()
        }),
        ..from_migrations(&[TABLE, with_default.as_str()])
    };
    for _ in 0..2 {
        let answer = client.admin().put_schema(repair.clone()).await?;
        assert_eq!(answer.replaced_versions, [2]);
        assert_eq!(answer.version, 3);
        assert_eq!(answer.warning, "");
        insert(&client, "ada", "a").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_that_databases_have_run_stays_whatever_a_client_claims() -> TestResult {
    let (_cluster, client) = TestCluster::with_shape(1, 2).await?;
    client.admin().put_schema(from_ddl(MISTYPED)).await?;
    for user in ["ada", "bob"] {
        insert(&client, user, "txet").await?;
    }

    let request = SqlPutSchemaRequest {
        unused_versions: vec![1],
        ..from_ddl(CORRECTED)
    };
    let outcome = client.admin().put_schema(request).await;
    let refusal = outcome.err().context("it was accepted")?.to_string();
    assert!(
        refusal.contains("2 databases have run version 1"),
        "{refusal}"
    );
    insert(&client, "ada", "txet").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_do_not_get_the_replaced_version_during_a_canary_of_its_correction() -> TestResult
{
    let (cluster, client) = TestCluster::with_shape(1, 1).await?;
    client.admin().put_schema(from_ddl(TABLE)).await?;
    client.admin().put_schema(from_ddl(MISTYPED)).await?;

    let canary = ["sql", "schema", "set", "notes", CORRECTED, "--canary", "1"];
    cluster.command_line().run(&canary).await?;
    assert_eq!(client.admin().get_schema("notes").await?.version, 3);
    assert!(insert(&client, "ada", "txet").await.is_err());
    insert(&client, "ada", "a").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_correction_warns_of_a_stranded_database_which_an_undo_brings_back() -> TestResult {
    let (_cluster, client) = TestCluster::with_shape(1, 1).await?;
    let withdrawal = |undo: &str| SqlWithdrawSchemaRequest {
        dbname: "notes".to_owned(),
        version: 1,
        undo: undo.to_owned(),
        ..Default::default()
    };

    // This leaves Ada's database as if it had run version 1 between a count and the withdrawal.
    client.admin().put_schema(from_ddl(MISTYPED)).await?;
    insert(&client, "ada", "txet").await?;
    client.admin().withdraw_schema(withdrawal("")).await?;

    let mistyped_again = from_ddl("CREATE TABLE t (a, tetx)");
    client.admin().put_schema(mistyped_again).await?;
    let answer = client.admin().put_schema(from_ddl(CORRECTED)).await?;
    assert!(
        answer.warning.contains("1 database has run a withdrawn"),
        "{answer:?}"
    );

    let undo = withdrawal("ALTER TABLE t RENAME txet TO text");
    client.admin().withdraw_schema(undo).await?;
    insert(&client, "ada", "text").await?;
    let database = client.database("ada", "notes");
    let rows = database.query("SELECT sum(text) FROM t", ()).await?;
    let total: i64 = rows[0].get_at(0)?;
    assert_eq!(total, 2);
    Ok(())
}
