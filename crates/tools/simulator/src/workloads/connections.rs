//! Runs transactions that span requests, plain writes and rollouts. Each write adds a row with the
//! number of rows that it has read, so a lost update or a second effect shows as a gap or a
//! repetition.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use cirrus_client::sql::{Database, Statement, Transaction};
use cirrus_client::v1::{
    SqlMigration, SqlPutSchemaRequest, SqlQueryAllRequest, SqlRolloutState, SqlStatement,
};
use cirrus_client::{Batch, Client, ClientError, Reason};
use cirrus_tests::wait::within;
use futures::TryStreamExt as _;
use futures::future::{join, join_all};

use super::Site;
use crate::progress::PATIENCE;

const DBNAME: &str = "spanning";
const USERS: [&str; 2] = ["spanning-a", "spanning-b"];
const WRITERS: usize = 3;
const MIGRATIONS_MAX: u64 = 6;
const APPEND: &str = "INSERT INTO log SELECT ?, count(*) FROM log";

/// What a client has learnt about its write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    RowAdded,
    NoRowAdded,
    Unknown,
}

/// Whether each write has taken effect, by its id. Those with an unknown outcome are missing.
type Outcomes = RefCell<BTreeMap<i64, bool>>;

/// Returns the schema with this many migrations. Each after the first adds one to `migrated.n`.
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
    let writers = (0..WRITERS).map(|_| keep_writing(&client, &site, &outcomes));
    let (_, migrated) = join(join_all(writers), keep_migrating(&client, &site)).await;
    migrated?;

    within(
        PATIENCE,
        "each transaction and each migration has taken effect once",
        async || check(&client, &outcomes).await,
    )
    .await
}

/// Writes to random users' databases until the faults have ended.
async fn keep_writing(client: &Client, site: &Site, outcomes: &Outcomes) {
    while site.goes_on(1200).await {
        let user = USERS[rand::random_range(0..USERS.len())];
        let database = client.database(user, DBNAME);
        let id: i64 = rand::random();

        let outcome = write(client, &database, id, site).await;
        if outcome != Outcome::Unknown {
            let is_done = outcome == Outcome::RowAdded;
            outcomes.borrow_mut().insert(id, is_done);
        }
    }
}

/// Rolls out one migration after the other until the faults have ended. Checks that a query over
/// all users finds each database meanwhile.
async fn keep_migrating(client: &Client, site: &Site) -> Result<()> {
    let mut migrations = 1;
    while site.goes_on(8000).await {
        migrations = MIGRATIONS_MAX.min(migrations + 1);
        // Any request may fail during a fault.
        let _ = client.admin().put_schema(schema(migrations)).await;
        if let Ok(found) = count_databases(client).await {
            ensure!(
                found == USERS.len(),
                "a query over all users has found {found} databases"
            );
        }
    }
    Ok(())
}

/// Sends a write of a random kind. Half of them are transactions that span requests.
async fn write(client: &Client, database: &Database, id: i64, site: &Site) -> Outcome {
    let answer = match rand::random_range(0..8) {
        0 => database.execute(APPEND, [id]).await.map(drop),
        1 => database.connect().execute(APPEND, [id]).await.map(drop),
        2 => {
            let batch = Batch::new()
                .increment("spanning-key", 1)
                .sql(database, Statement::new(APPEND, [id]));
            client.batch(batch).await.map(drop)
        }
        3 => return vacuum(database).await,
        _ => return write_in_transaction(database, id, site).await,
    };
    record_answer(answer)
}

/// Rewrites the database, which adds no row.
async fn vacuum(database: &Database) -> Outcome {
    match database.execute("VACUUM", ()).await {
        Ok(_) => Outcome::NoRowAdded,
        Err(_) => Outcome::Unknown,
    }
}

/// Adds a row in a transaction. One in eight is abandoned instead of committed.
async fn write_in_transaction(database: &Database, id: i64, site: &Site) -> Outcome {
    // Without a commit, the row cannot appear, whatever has become of the other requests.
    let Ok(transaction) = insert_uncommitted(database, id, site).await else {
        return Outcome::NoRowAdded;
    };
    let commits = rand::random_ratio(7, 8);
    if !commits {
        return Outcome::NoRowAdded;
    }

    let answer = transaction.commit().await;
    if answer.is_ok() {
        metrics::counter!("sql_commits").increment(1);
    }
    record_answer(answer)
}

/// Counts the rows and inserts the next one, in separate requests. Returns the transaction after a
/// pause, in which other writers and faults can meet it.
async fn insert_uncommitted(database: &Database, id: i64, site: &Site) -> Result<Transaction> {
    let mut transaction = database.begin().await?;
    let counted = transaction.query("SELECT count(*) FROM log", ()).await?;
    let position: i64 = counted[0].get_at(0)?;
    transaction
        .execute("INSERT INTO log VALUES (?, ?)", [id, position])
        .await?;

    site.goes_on(300).await;
    Ok(transaction)
}

/// Counts the write if it was aborted, and returns what its answer says about its row.
fn record_answer(answer: Result<(), ClientError>) -> Outcome {
    let Err(error) = answer else {
        return Outcome::RowAdded;
    };

    let was_aborted = error.reason() == Some(Reason::TransactionAborted);
    metrics::counter!("sql_aborts").increment(u64::from(was_aborted));
    if error.outcome_unknown {
        Outcome::Unknown
    } else {
        Outcome::NoRowAdded
    }
}

/// Counts the databases that a query over all users finds. Each answers with one row.
async fn count_databases(client: &Client) -> Result<usize> {
    let statement = SqlStatement {
        sql: "SELECT n FROM migrated".to_owned(),
        ..Default::default()
    };
    let request = SqlQueryAllRequest {
        dbname: DBNAME.to_owned(),
        statement: Some(statement),
        // A rollout is nearly always under way.
        mixed_versions: true,
        ..Default::default()
    };

    let messages = client.admin().query_all(request).await?;
    let rows = messages.map_ok(|message| message.rows).try_concat().await?;
    Ok(rows.len())
}

/// Completes the migrations, and checks that they and all writes have taken effect as reported.
async fn check(client: &Client, outcomes: &Outcomes) -> Result<()> {
    client.admin().put_schema(schema(MIGRATIONS_MAX)).await?;
    check_rollout_done(client).await?;

    let mut found_ids = BTreeSet::new();
    for database in USERS.map(|user| client.database(user, DBNAME)) {
        check_migrated(&database).await?;
        check_log(&database, &mut found_ids).await?;
    }

    for (id, is_done) in &*outcomes.borrow() {
        ensure!(
            found_ids.contains(id) == *is_done,
            "write {id} was reported as {}",
            if *is_done { "done" } else { "failed" }
        );
    }
    Ok(())
}

async fn check_rollout_done(client: &Client) -> Result<()> {
    let status = client.admin().schema_status(DBNAME).await?;
    let is_done = status
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.state() == SqlRolloutState::Done);
    let are_all_current = status
        .versions
        .iter()
        .all(|in_use| in_use.version == status.current_version);
    ensure!(is_done && are_all_current, "{status:?}");
    Ok(())
}

/// Checks that the database is sound, and has had each migration once.
async fn check_migrated(database: &Database) -> Result<()> {
    let query = "SELECT n, integrity_check FROM migrated, pragma_integrity_check";
    let rows = database.query(query, ()).await?;

    let migrations: i64 = rows[0].get_at(0)?;
    ensure!(migrations == MIGRATIONS_MAX as i64, "{rows:?}");
    let integrity: String = rows[0].get_at(1)?;
    ensure!(integrity == "ok", "{rows:?}");
    Ok(())
}

/// Checks that the rows have the positions 0, 1, 2 and so on. Adds their ids to `found_ids`, which
/// must have none of them yet.
async fn check_log(database: &Database, found_ids: &mut BTreeSet<i64>) -> Result<()> {
    let query = "SELECT id, position FROM log ORDER BY 2";
    let rows = database.query(query, ()).await?;

    for (position, row) in (0..).zip(rows) {
        let is_new = found_ids.insert(row.get_at::<i64>(0)?);
        ensure!(
            is_new && row.get_at::<i64>(1)? == position,
            "row {position} is {row:?}"
        );
    }
    Ok(())
}
