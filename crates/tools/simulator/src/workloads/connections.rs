//! Runs transactions that span requests, plain writes and rollouts. Each write adds a row with the
//! number of rows that it has read, so a lost update or a second effect shows as a gap or a
//! repetition.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use cirrus_client::sql::{Database, Statement};
use cirrus_client::v1::{
    SqlMigration, SqlPutSchemaRequest, SqlQueryAllRequest, SqlRolloutState, SqlStatement,
};
use cirrus_client::{Batch, Client, Reason};
use cirrus_tests::wait::within;
use futures::TryStreamExt as _;

use super::Site;
use crate::progress::PATIENCE;

const DBNAME: &str = "spanning";
const USERS: [&str; 2] = ["spanning-a", "spanning-b"];
const WRITERS: usize = 3;
const MIGRATIONS_MAX: u64 = 6;
const APPEND: &str = "INSERT INTO log SELECT ?, count(*) FROM log";

/// Whether each write has taken effect, by its id. Those with an unknown outcome are missing.
type Outcomes = RefCell<BTreeMap<i64, bool>>;

fn schema(migrations: u64) -> SqlPutSchemaRequest {
    let sql = |number| match number {
        1 => "CREATE TABLE log (id, position); CREATE TABLE migrated AS SELECT 1 AS n",
        _ => "UPDATE migrated SET n = n + 1",
    };
    SqlPutSchemaRequest {
        dbname: DBNAME.to_owned(),
        rollout: (migrations > 1).then(Default::default),
        migrations: (1..=migrations)
            .map(|number| SqlMigration {
                number,
                sql: sql(number).to_owned(),
                ..Default::default()
            })
            .collect(),
        ..Default::default()
    }
}

/// Prepares the data. The returned future ends after the faults.
pub(super) async fn start(
    client: &Client,
    site: &Site,
) -> Result<impl Future<Output = Result<()>> + use<>> {
    within(
        PATIENCE,
        "the databases for transactions exist",
        async || {
            client.admin().put_schema(schema(1)).await?;
            for user in USERS {
                client
                    .database(user, DBNAME)
                    .execute("SELECT 1", ())
                    .await?;
            }
            Ok(())
        },
    )
    .await?;
    Ok(run(client.clone(), site.clone()))
}

async fn run(client: Client, site: Site) -> Result<()> {
    let outcomes = Outcomes::default();
    let writing = (0..WRITERS).map(async |_| {
        while site.goes_on(1200).await {
            let database = client.database(USERS[rand::random_range(0..USERS.len())], DBNAME);
            let id = rand::random();
            let outcome = write(&client, &database, id, &site).await;
            outcomes
                .borrow_mut()
                .extend(outcome.map(|is_done| (id, is_done)));
        }
    });
    let operating = async {
        let mut migrations = 1;
        while site.goes_on(8000).await {
            migrations = MIGRATIONS_MAX.min(migrations + 1);
            // Any request may fail during a fault.
            let _ = client.admin().put_schema(schema(migrations)).await;
            if let Ok(rows) = rows_of_all(&client).await {
                ensure!(
                    rows == USERS.len(),
                    "a query over all users has found {rows} databases"
                );
            }
        }
        Ok(())
    };
    futures::future::join(futures::future::join_all(writing), operating)
        .await
        .1?;
    within(
        PATIENCE,
        "each transaction and each migration has taken effect once",
        async || check(&client, &outcomes).await,
    )
    .await
}

/// Returns whether the write has taken effect, if that is known.
async fn write(client: &Client, database: &Database, id: i64, site: &Site) -> Option<bool> {
    let outcome = match rand::random_range(0..8) {
        0 => database.execute(APPEND, [id]).await.map(drop),
        1 => database.connect().execute(APPEND, [id]).await.map(drop),
        2 => client
            .batch(
                Batch::new()
                    .increment("spanning-key", 1)
                    .sql(database, Statement::new(APPEND, [id])),
            )
            .await
            .map(drop),
        3 => return database.execute("VACUUM", ()).await.ok().map(|_| false),
        _ => {
            let prepared = async {
                let mut transaction = database.begin().await?;
                let position: i64 =
                    transaction.query("SELECT count(*) FROM log", ()).await?[0].get_at(0)?;
                transaction
                    .execute("INSERT INTO log VALUES (?, ?)", [id, position])
                    .await?;
                site.goes_on(300).await;
                anyhow::Ok(transaction)
            };
            let Some(transaction) = prepared.await.ok().filter(|_| rand::random_ratio(7, 8)) else {
                return Some(false);
            };
            transaction
                .commit()
                .await
                .inspect(|()| metrics::counter!("sql_commits").increment(1))
        }
    };
    let Err(error) = outcome else {
        return Some(true);
    };
    metrics::counter!("sql_aborts").increment(u64::from(
        error.reason() == Some(Reason::TransactionAborted),
    ));
    (!error.outcome_unknown).then_some(false)
}

async fn rows_of_all(client: &Client) -> Result<usize> {
    let statement = Some(SqlStatement {
        sql: "SELECT n FROM migrated".to_owned(),
        ..Default::default()
    });
    let messages = client
        .admin()
        .query_all(SqlQueryAllRequest {
            dbname: DBNAME.to_owned(),
            statement,
            ..Default::default()
        })
        .await?;
    Ok(messages
        .map_ok(|message| message.rows)
        .try_concat()
        .await?
        .len())
}

async fn check(client: &Client, outcomes: &Outcomes) -> Result<()> {
    client.admin().put_schema(schema(MIGRATIONS_MAX)).await?;
    let status = client.admin().schema_status(DBNAME).await?;
    let is_done = status
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.state() == SqlRolloutState::Done);
    ensure!(
        is_done
            && status
                .versions
                .iter()
                .all(|one| one.version == status.current_version),
        "{status:?}"
    );
    let mut found = BTreeSet::new();
    for database in USERS.map(|user| client.database(user, DBNAME)) {
        let state = database
            .query(
                "SELECT n, integrity_check FROM migrated, pragma_integrity_check",
                (),
            )
            .await?;
        ensure!(
            state[0].get_at::<i64>(0)? == MIGRATIONS_MAX as i64
                && state[0].get_at::<String>(1)? == "ok",
            "{state:?}"
        );
        for (position, row) in (0..).zip(
            database
                .query("SELECT id, position FROM log ORDER BY 2", ())
                .await?,
        ) {
            ensure!(
                found.insert(row.get_at::<i64>(0)?) && row.get_at::<i64>(1)? == position,
                "row {position} is {row:?}"
            );
        }
    }
    for (id, is_done) in &*outcomes.borrow() {
        ensure!(
            found.contains(id) == *is_done,
            "write {id} was reported as {}",
            if *is_done { "done" } else { "failed" }
        );
    }
    Ok(())
}
