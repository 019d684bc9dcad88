//! Large SQL changes leave deltas. While the sweep merges these, calls from another shard write the
//! same pages, leaders lose power, and shards are split. No row may lose a change.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::sql::Database;
use cirrus_client::{Client, ClientConfig};
use tokio::time::Instant;

use super::cluster::Cluster;
use super::planned_changes::split_into;
use crate::progress::PATIENCE;

/// A quarter of the rows exceeds this, and so makes a delta of several parts.
pub(super) const WRITE_SET_BYTES: usize = 64 << 10;
/// Each row takes a page.
const ROWS: usize = 400;
/// Each shard is swept once within this time.
const SWEEP_INTERVAL: Duration = Duration::from_secs(21);
/// With pauses up to this length, the sweep finds the user locked about half of the time.
const PAUSE_MAX_MS: u64 = 300;

/// The database's user, and that of the calls, are in different shards once there are two.
const OWNER: &str = "foo";
const CALLER: &str = "bar";
const OWNERS_SHARD: u32 = 2;

const LIBRARY: &str = "
function add(_caller, owner, id)
    sql.exec({ user = owner, dbname = 'rows' }, 'UPDATE t SET changes = changes + 1 WHERE id = ?', id)
    return true
end";

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    // Each request outlasts the faults, so that its outcome is known.
    let config = ClientConfig {
        timeout: PATIENCE,
        ..cluster.client_config()
    };
    let client = cluster.block_on(Client::connect(config))??;
    cluster.block_on(split_into(client.clone(), 2))??;
    let mut model = cluster.block_on(Model::create(client.clone()))??;

    for round in 0..4 {
        model = cluster.block_on(model.change_a_quarter(round))??;
        let calls = model.call_for(SWEEP_INTERVAL);
        let calling = cluster.spawn(calls);
        match round {
            1 => {
                let leader = cluster.leader_of(OWNERS_SHARD)?;
                cluster.kill(leader, true);
                cluster.run_for(Duration::from_secs(3))?;
                cluster.start_again(&[leader])?;
            }
            2 => cluster.block_on(split_into(client.clone(), 4))??,
            _ => {}
        }
        model = cluster.block_on(calling)???;
    }

    cluster.run_for(2 * SWEEP_INTERVAL)?;
    cluster.block_on(async move { model.check().await })?
}

struct Model {
    client: Client,
    database: Database,
    /// How often each row has been changed, by its id.
    changes: Vec<i64>,
}

impl Model {
    async fn create(client: Client) -> Result<Model> {
        client.admin().upload_library("rows", LIBRARY).await?;
        let database = client.database(OWNER, "rows");
        let create = "CREATE TABLE t (id INTEGER PRIMARY KEY, changes, body)";
        database.execute(create, ()).await?;
        let fill = format!(
            "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT {ROWS}) INSERT \
             INTO t SELECT i, 0, printf('%.900c', 'x') FROM n"
        );
        database.execute(&fill, ()).await?;

        Ok(Model {
            client,
            database,
            changes: vec![0; ROWS],
        })
    }

    async fn change_a_quarter(mut self, remainder: usize) -> Result<Model> {
        let update = "UPDATE t SET changes = changes + 1 WHERE id % 4 = ?";
        self.database.execute(update, [remainder as i64]).await?;
        for changes in self.changes.iter_mut().skip(remainder).step_by(4) {
            *changes += 1;
        }
        Ok(self)
    }

    async fn call_for(mut self, duration: Duration) -> Result<Model> {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            let id = rand::random_range(0..ROWS);
            let arguments = (OWNER, id as i64);
            self.client.call("rows.add", CALLER, arguments).await?;
            self.changes[id] += 1;

            let pause = Duration::from_millis(rand::random_range(0..PAUSE_MAX_MS));
            tokio::time::sleep(pause).await;
        }
        self.check().await?;
        Ok(self)
    }

    async fn check(&self) -> Result<()> {
        let select = "SELECT changes FROM t ORDER BY id";
        let rows = self.database.query(select, ()).await?;
        let stored = rows.iter().map(|row| row.get_at::<i64>(0));
        let stored: Vec<i64> = stored.collect::<Result<_, _>>().context("a row's count")?;
        ensure!(stored == self.changes, "{stored:?} for {:?}", self.changes);
        Ok(())
    }
}
