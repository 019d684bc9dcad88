//! Checks that reads across shards write no log entries, see one moment, and do not starve.
//! `lock_free_reads.lua` has the procedures.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_proto::v1::{
    GetRequest, RedisExecuteRequest, RedisUnit, TransactOperation, TransactRequest,
    transact_operation, transact_result,
};
use cirrus_redis_commands::request;
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::shards::keys_of_shard;
use futures::future::{try_join, try_join_all};
use tokio::time::sleep;

use super::cluster::Cluster;

const LIBRARY: &str = include_str!("lock_free_reads.lua");
/// How long a read may take, although writers keep changing what it uses.
const READ_TIME_MAX: Duration = Duration::from_secs(10);
/// By then, the last transaction is finished in all shards.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// How often each kind of read is made beside the writers.
const ROUNDS: usize = 5;
/// The shards of the counter, of the lamp, and of a user who has neither.
const SHARD_IDS: [u32; 3] = [1, 2, 3];

/// The requests that can read both the counter and the lamp.
#[derive(Clone, Copy, Debug)]
enum Read {
    Call,
    ScanInCall,
    Transact,
    Redis,
}

const READS: [Read; 4] = [Read::Call, Read::ScanInCall, Read::Transact, Read::Redis];

/// What a read has seen.
#[derive(Debug)]
struct Sight {
    count: u64,
    is_lamp_on: bool,
}

#[derive(Clone)]
struct App {
    client: NodeClient,
    counter: String,
    lamp: String,
    bystander: String,
}

impl App {
    async fn deploy(client: NodeClient) -> Result<App> {
        client.upload("app", LIBRARY).await?;
        let status = client.status().await?;
        let key = |index: usize, name| keys_of_shard(&status, SHARD_IDS[index], name, 1).concat();
        let app = App {
            counter: key(0, "counter"),
            lamp: key(1, "lamp"),
            bystander: key(2, "bystander"),
            client,
        };

        app.call("flip", &app.counter).await?;
        app.client.call("app.fill", &app.lamp, &[]).await?;
        Ok(app)
    }

    async fn call(&self, function: &str, home: &str) -> Result<String> {
        let procedure = format!("app.{function}");
        let arguments = [self.counter.as_str(), self.lamp.as_str()];
        let result = self.client.call(&procedure, home, &arguments).await?;
        Ok(String::from_utf8(result)?)
    }

    /// Makes each kind of read in each shard, and checks that it has seen one moment.
    async fn check_all_reads(&self) -> Result<()> {
        for read in READS {
            for home in [&self.counter, &self.lamp, &self.bystander] {
                let seen = self.read(read, home).await;
                let sight = seen.with_context(|| format!("{read:?} for {home}"))?;
                ensure!(
                    sight.is_lamp_on == (sight.count % 2 == 1),
                    "{read:?} for {home} has seen half a transaction: {sight:?}"
                );
            }
        }
        Ok(())
    }

    async fn read(&self, read: Read, home: &str) -> Result<Sight> {
        match read {
            Read::Call => sight_of_call(&self.call("look", home).await?),
            Read::ScanInCall => sight_of_call(&self.call("scan", home).await?),
            Read::Transact => self.read_by_transact(home).await,
            Read::Redis => self.read_by_redis(home).await,
        }
    }

    async fn read_by_transact(&self, home: &str) -> Result<Sight> {
        let get = |key: &str| TransactOperation {
            operation: Some(transact_operation::Operation::Get(GetRequest {
                key: key.to_owned().into(),
                ..GetRequest::default()
            })),
        };
        let request = TransactRequest {
            success: vec![get(home), get(&self.counter), get(&self.lamp)],
            ..TransactRequest::default()
        };
        let response = self.client.key_value.clone().transact(request).await?;

        let mut values = Vec::new();
        for result in response.into_inner().results {
            let Some(transact_result::Result::Get(found)) = result.result else {
                bail!("a get has the result {result:?}");
            };
            values.push(String::from_utf8(found.value.to_vec())?);
        }
        let [_, count, lamp] = &values[..] else {
            bail!("three gets have returned {values:?}");
        };
        Ok(Sight {
            count: count.parse()?,
            is_lamp_on: lamp == "on",
        })
    }

    async fn read_by_redis(&self, home: &str) -> Result<Sight> {
        let words = ["MGET", self.counter.as_str(), self.lamp.as_str()];
        let request = RedisExecuteRequest {
            key: home.to_owned().into(),
            units: vec![RedisUnit {
                commands: request::to_bytes(&words),
                ..RedisUnit::default()
            }],
            ..RedisExecuteRequest::default()
        };
        let response = self.client.redis.clone().execute(request).await?;
        let results = response.into_inner().results;
        let reply =
            String::from_utf8(results.first().context("no unit has run")?.replies.concat())?;

        // The first two lines have the lengths of the array and of its first value.
        let count = reply.lines().nth(2).with_context(|| reply.clone())?;
        Ok(Sight {
            count: count.parse().with_context(|| reply.clone())?,
            is_lamp_on: reply.ends_with("on\r\n"),
        })
    }
}

fn sight_of_call(result: &str) -> Result<Sight> {
    let (count, lamp) = result.split_once(' ').with_context(|| result.to_owned())?;
    Ok(Sight {
        count: count.parse()?,
        is_lamp_on: lamp == "on",
    })
}

/// Returns the number of entries that the three shards' leaders have applied.
fn log_entries(cluster: &Cluster) -> Result<u64> {
    let mut entries = 0;
    for shard_id in SHARD_IDS {
        let node = cluster.node(cluster.leader_of(shard_id)?);
        let shard = node.and_then(|node| node.replication().shard(shard_id));
        entries += shard.context("a leader has no replica")?.applied_next();
    }
    Ok(entries)
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.client(1, READ_TIME_MAX)?;
    let app = cluster.block_on(App::deploy(client))??;
    cluster.run_for(SETTLING_TIME)?;

    check_reads_write_nothing(cluster, app.clone())?;
    cluster.block_on(async move { check_reads_beside_writers(&app).await })?
}

fn check_reads_write_nothing(cluster: &mut Cluster, app: App) -> Result<()> {
    let terms_before = cluster.terms();
    let entries_before = log_entries(cluster)?;
    cluster.block_on(async move {
        app.check_all_reads().await?;
        let rows = app
            .client
            .call("app.newest", &app.counter, &[&app.lamp])
            .await?;
        ensure!(
            rows == b"50",
            "the query has found {} rows",
            rows.escape_ascii()
        );
        anyhow::Ok(())
    })??;

    // The terms would explain a failure, since a new leader writes an entry of its own.
    let entries = log_entries(cluster)? - entries_before;
    let terms = cluster.terms();
    ensure!(
        entries == 0,
        "reads have written {entries} entries, between the terms {terms_before:?} and {terms:?}"
    );
    Ok(())
}

async fn check_reads_beside_writers(app: &App) -> Result<()> {
    let is_done = Cell::new(false);
    let reading = async {
        for _ in 0..ROUNDS {
            app.check_all_reads().await?;
        }
        is_done.set(true);
        anyhow::Ok(())
    };

    // Reads without locks get through during the pauses, and lose against the bursts.
    let write = async |home: &str| {
        while !is_done.get() {
            for _ in 0..rand::random_range(1..=6) {
                app.call("flip", home).await?;
            }
            sleep(Duration::from_millis(rand::random_range(0..=500))).await;
        }
        anyhow::Ok(())
    };
    let writing = try_join_all([write(&app.counter), write(&app.lamp)]);
    try_join(reading, writing).await?;
    Ok(())
}
