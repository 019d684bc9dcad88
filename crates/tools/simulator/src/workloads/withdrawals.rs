//! Stores a mistaken version of a schema, and withdraws it while users write. Each round has its
//! own dbname, so a request that arrives late cannot disturb the next one.
//!
//! ```text
//! version 1 ─► the mistake ─► withdrawal ─► status: who has run it ─► an undo, or a repetition
//!               writes, a transaction and perhaps a rollout meet it
//! ```
//!
//! Each database counts how often it has run the mistake and the undo.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use bytes::Bytes;
use cirrus_client::sql::{Database, Statement, Transaction};
use cirrus_client::v1::{
    SqlMigration, SqlPutSchemaRequest, SqlRolloutOptions, SqlWithdrawSchemaRequest,
};
use cirrus_client::{Batch, Client};
use cirrus_tests::wait::within;
use futures::future::{join, join_all};

use super::Site;
use crate::progress::PATIENCE;

const ROUNDS_MAX: u32 = 8;

/// They write while the version is withdrawn.
const WRITERS: [&str; 2] = ["withdrawn-a", "withdrawn-b"];
/// Has a transaction open from before the withdrawal until after it.
const HOLDER: &str = "withdrawn-c";
/// Is first heard of once the withdrawal is acknowledged.
const LATECOMER: &str = "withdrawn-d";
const USERS: [&str; 4] = [WRITERS[0], WRITERS[1], HOLDER, LATECOMER];

const CREATION: &str = "CREATE TABLE runs AS SELECT 0 AS mistakes, 0 AS undos, 0 AS writes";
const MISTAKE: &str = "UPDATE runs SET mistakes = mistakes + 1";
const UNDO: &str = "UPDATE runs SET undos = undos + 1";
const WRITE: &str = "UPDATE runs SET writes = writes + 1";

/// How often a database has run the mistake and the undo.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Runs {
    mistakes: i64,
    undos: i64,
}

const ONLY_THE_MISTAKE: Runs = Runs {
    mistakes: 1,
    undos: 0,
};

/// What the databases must have at some point of a round.
struct Expected {
    /// In those that the status has named.
    harmed: Runs,
    others: Runs,
}

/// Runs one round after the other until the faults have ended.
pub(super) async fn run(client: Client, site: Site) -> Result<()> {
    for number in 0..ROUNDS_MAX {
        if !site.goes_on(12_000).await {
            break;
        }

        // A version whose outcome is unknown may be stored at any later time, even after its
        // withdrawal. So a round in which that happens proves nothing.
        if let Ok(round) = Round::begin(&client, &site, format!("withdrawn{number}")).await {
            round.run().await?;
        }
    }
    Ok(())
}

/// A dbname whose current version is the mistaken one.
struct Round<'r> {
    client: &'r Client,
    site: &'r Site,
    dbname: String,
    good_version: u64,
    mistaken_version: u64,
}

impl<'r> Round<'r> {
    /// Stores both versions, the mistaken one perhaps with a rollout. Fails if a fault interferes.
    async fn begin(client: &'r Client, site: &'r Site, dbname: String) -> Result<Round<'r>> {
        let admin = client.admin();
        let good = admin.put_schema(schema(&dbname, &[CREATION])).await?;
        for user in WRITERS {
            client.database(user, &dbname).execute(WRITE, ()).await?;
        }

        // This rollout is slow enough for the withdrawal to meet it.
        let slowly = SqlRolloutOptions {
            databases_per_second: Some(2),
            ..Default::default()
        };
        let request = SqlPutSchemaRequest {
            rollout: rand::random_ratio(1, 3).then_some(slowly),
            ..schema(&dbname, &[CREATION, MISTAKE])
        };
        let mistaken = admin.put_schema(request).await?;

        Ok(Round {
            client,
            site,
            dbname,
            good_version: good.version,
            mistaken_version: mistaken.version,
        })
    }

    async fn run(&self) -> Result<()> {
        let writes = join_all(WRITERS.map(|user| self.write_soon(user)));
        let (_, harmed) = join(writes, self.withdraw_during_transaction()).await;
        let harmed = harmed?;
        metrics::counter!("schema_withdrawals").increment(1);
        metrics::counter!("withdrawn_databases").increment(harmed.len() as u64);

        // Further writes bring the mistake to nobody.
        let as_withdrawn = Expected {
            harmed: ONLY_THE_MISTAKE,
            others: Runs::default(),
        };
        self.check_databases(&harmed, as_withdrawn).await?;
        let harmed_later = self.harmed_users().await?;
        ensure!(
            harmed_later == harmed,
            "{}: the status has named {harmed:?} after the withdrawal, and later {harmed_later:?}",
            self.dbname
        );

        let in_the_end = if rand::random() {
            self.store_undo().await?
        } else {
            self.store_mistake_again().await?
        };
        self.check_databases(&harmed, in_the_end).await
    }

    fn database(&self, user: &str) -> Database {
        self.client.database(user, &self.dbname)
    }

    /// Sends a write at about the time of the withdrawal, alone or together with another user's.
    async fn write_soon(&self, user: &str) {
        self.site.goes_on(1000).await;

        // Any request may fail during a fault. The checks hold whether or not it has taken effect.
        let database = self.database(user);
        if rand::random() {
            let _ = database.execute(WRITE, ()).await;
        } else {
            let batch = Batch::new()
                .increment("withdrawn-key", 1)
                .sql(&database, Statement::new(WRITE, ()));
            let _ = self.client.batch(batch).await;
        }
    }

    /// Withdraws the mistake, and returns the users whom the status names just afterwards. Only
    /// then tries to commit a transaction that is older than the withdrawal.
    async fn withdraw_during_transaction(&self) -> Result<BTreeSet<Bytes>> {
        let transaction = self.write_uncommitted().await;
        self.site.goes_on(1000).await;
        self.withdraw().await?;

        // This write does not wait for the status, so it meets a shard that has missed the
        // propagation.
        let latecomer = self.database(LATECOMER);
        let (_, harmed) = join(latecomer.execute(WRITE, ()), self.harmed_users()).await;
        let harmed = harmed?;
        ensure!(
            !harmed.contains(LATECOMER.as_bytes()),
            "{}: a database was created with a version that was withdrawn before",
            self.dbname
        );

        // This must fail if the transaction has the mistake. If not, the database shows it.
        if let Ok(transaction) = transaction {
            let _ = transaction.commit().await;
        }
        Ok(harmed)
    }

    async fn write_uncommitted(&self) -> Result<Transaction> {
        let mut transaction = self.database(HOLDER).begin().await?;
        transaction.execute(WRITE, ()).await?;
        Ok(transaction)
    }

    /// Repeats the withdrawal until it is acknowledged, and checks its answer.
    async fn withdraw(&self) -> Result<()> {
        let mut attempts = 0;
        let answer = self
            .persist("the version is withdrawn", async || {
                attempts += 1;
                let request = self.withdrawal("");
                Ok(self.client.admin().withdraw_schema(request).await?)
            })
            .await?;

        // An earlier attempt may have taken effect although it has failed.
        let was_withdrawn_before = attempts > 1 && answer.withdrawn_versions.is_empty();
        let names_version = answer.withdrawn_versions == [self.mistaken_version];
        ensure!(
            answer.current_version == self.good_version && (names_version || was_withdrawn_before),
            "{}: attempt {attempts} to withdraw version {} has answered {answer:?}",
            self.dbname,
            self.mistaken_version
        );
        metrics::counter!("repeated_withdrawals").increment(u64::from(attempts > 1));
        Ok(())
    }

    fn withdrawal(&self, undo: &str) -> SqlWithdrawSchemaRequest {
        SqlWithdrawSchemaRequest {
            dbname: self.dbname.clone(),
            version: self.mistaken_version,
            undo: undo.to_owned(),
            ..Default::default()
        }
    }

    /// Returns the users whose databases have the withdrawn version, according to the status.
    async fn harmed_users(&self) -> Result<BTreeSet<Bytes>> {
        let status = self
            .persist("the schema's status is read", async || {
                Ok(self.client.admin().schema_status(&self.dbname).await?)
            })
            .await?;
        ensure!(
            status.current_version == self.good_version && status.rollout.is_none(),
            "{}: the status after the withdrawal is {status:?}",
            self.dbname
        );

        let infos = status.withdrawn_databases.into_iter();
        let databases = infos.filter_map(|info| info.database);
        Ok(databases.map(|database| database.user).collect())
    }

    /// Stores an undo, which must run once in exactly the databases that have run the mistake.
    async fn store_undo(&self) -> Result<Expected> {
        self.persist("the undo is stored", async || {
            let request = self.withdrawal(UNDO);
            Ok(self.client.admin().withdraw_schema(request).await?)
        })
        .await?;

        let undone = Runs {
            mistakes: 1,
            undos: 1,
        };
        Ok(Expected {
            harmed: undone,
            others: Runs::default(),
        })
    }

    /// Stores the withdrawn migration again, which each database must then have run once.
    async fn store_mistake_again(&self) -> Result<Expected> {
        self.persist("the withdrawn migration is stored again", async || {
            let request = schema(&self.dbname, &[CREATION, MISTAKE]);
            Ok(self.client.admin().put_schema(request).await?)
        })
        .await?;

        Ok(Expected {
            harmed: ONLY_THE_MISTAKE,
            others: ONLY_THE_MISTAKE,
        })
    }

    /// Writes to each database, which upgrades it, and checks what it has run by then.
    async fn check_databases(&self, harmed: &BTreeSet<Bytes>, expected: Expected) -> Result<()> {
        for user in USERS {
            let actual = self
                .persist(
                    "a database with a withdrawn schema is written",
                    async || self.write_and_count_runs(user).await,
                )
                .await?;

            let wanted = if harmed.contains(user.as_bytes()) {
                expected.harmed
            } else {
                expected.others
            };
            ensure!(
                actual == wanted,
                "{user}/{} has {actual:?} instead of {wanted:?}; the status has named {harmed:?}",
                self.dbname
            );
        }
        Ok(())
    }

    async fn write_and_count_runs(&self, user: &str) -> Result<Runs> {
        let database = self.database(user);
        database.execute(WRITE, ()).await?;

        let query = "SELECT mistakes, undos FROM runs";
        let rows = database.query(query, ()).await?;
        Ok(Runs {
            mistakes: rows[0].get_at(0)?,
            undos: rows[0].get_at(1)?,
        })
    }

    /// Repeats a request until it succeeds: for as long as the faults last, and then with the
    /// patience that a healthy cluster gets.
    async fn persist<T>(
        &self,
        what: &str,
        mut request: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        loop {
            if let Ok(answer) = request().await {
                return Ok(answer);
            }
            if !self.site.goes_on(2000).await {
                return within(PATIENCE, what, request).await;
            }
        }
    }
}

fn schema(dbname: &str, migrations: &[&str]) -> SqlPutSchemaRequest {
    let numbered = (1..).zip(migrations).map(|(number, sql)| SqlMigration {
        number,
        sql: (*sql).to_owned(),
        ..Default::default()
    });
    SqlPutSchemaRequest {
        dbname: dbname.to_owned(),
        migrations: numbered.collect(),
        ..Default::default()
    }
}
