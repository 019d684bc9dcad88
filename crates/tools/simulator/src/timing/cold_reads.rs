//! Reads need keys that only a slow disk has. They must wait for it together, and write no log
//! entry. Each key's value is its name.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::v1::{
    GetRequest, PutRequest, RedisExecuteRequest, RedisUnit, TransactOperation, TransactRequest,
    transact_operation, transact_result,
};
use cirrus_redis_commands::request;
use cirrus_storage::ShardState;
use cirrus_tests::node_client::NodeClient;
use futures::future::try_join_all;

use super::cluster::Cluster;
use super::cold_commands::cold_keys;
use crate::time;

const SHARD_ID: u32 = 1;
/// Much longer than a round trip, so that times can be counted in reads.
const READ_TIME: Duration = Duration::from_millis(400);
/// This many cold keys fit into the cache together.
const KEYS: usize = 16;
/// The cold ones among this many keys do not.
const MANY_KEYS: usize = 400;
/// How long it may take to read [`KEYS`] keys. With four reads in flight, it would take longer.
const LOAD_TIME_MAX: Duration = Duration::from_millis(1_200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const TTL: Duration = Duration::from_secs(5);
/// This allows for two keys that the small cache loses before the sweep reads them.
const HOT_TIME_MAX: Duration = Duration::from_millis(1_000);
/// The time until a shard is checked, and for two sweeps.
const SWEEP_TIME_MAX: Duration = Duration::from_secs(5);

const LIBRARY: &str = "
---@procedure look
---@read_only
function look(...)
    local values = {}
    for _, key in {...} do
        local is_read, value
        repeat is_read, value = pcall(kv.get, key) until is_read
        table.insert(values, value)
    end
    return table.concat(values, ' ')
end";

#[derive(Clone, Copy, Debug)]
enum Load {
    Gets,
    Transact,
    /// One call for each key.
    Calls,
    OneCall,
    /// One request, like that in which a node joins its clients' commands.
    RedisGets,
    RedisMget,
    /// This runs in the executor.
    RedisScript,
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader_of(SHARD_ID)?;
    let client = cluster.client(leader, REQUEST_TIMEOUT)?;
    let uploader = client.clone();
    cluster.block_on(async move { uploader.upload("app", LIBRARY).await })??;

    let keys = cold_keys(cluster, "few", KEYS)?;
    let many_keys = Vec::from_iter((0..MANY_KEYS).map(|number| format!("{{lots}}{number}")));
    store(cluster, &client, &keys, Duration::ZERO)?;
    store(cluster, &client, &many_keys, Duration::ZERO)?;
    cluster.host(leader).disk.set_read_time(READ_TIME);

    // The calls come first, so that they must find out by themselves that the disk is slow.
    for load in [
        Load::Calls,
        Load::Gets,
        Load::Transact,
        Load::RedisGets,
        Load::RedisMget,
        Load::RedisScript,
    ] {
        let took = read_cold(cluster, &client, load, &keys)?;
        ensure!(took >= READ_TIME, "the load {load:?} has not used the pool");
        cluster.check(&format!("the load {load:?} is done"), took, LOAD_TIME_MAX)?;
    }
    for load in [Load::OneCall, Load::RedisMget] {
        read_cold(cluster, &client, load, &many_keys)?;
    }

    check_sweep(cluster, &client, &keys)?;

    cluster.isolate(leader);
    let outcome = cluster.block_on(async move { transact(&client, &many_keys[..1]).await })?;
    ensure!(
        outcome.is_err(),
        "a leader without a quorum has answered a read"
    );
    Ok(())
}

fn leaders_state(cluster: &Cluster) -> Result<Arc<ShardState>> {
    let node = cluster.node(cluster.leader_of(SHARD_ID)?);
    let shard = node.and_then(|node| node.replication().shard(SHARD_ID));
    Ok(shard.context("the leader has no replica")?.state().clone())
}

fn store(cluster: &mut Cluster, client: &NodeClient, keys: &[String], ttl: Duration) -> Result<()> {
    let client = client.clone();
    let keys = keys.to_vec();
    cluster.block_on(async move {
        let puts = keys.into_iter().map(|key| {
            client.put_request(PutRequest {
                key: key.clone().into(),
                value: key.into(),
                ttl_ms: ttl.as_millis() as u64,
                ..PutRequest::default()
            })
        });
        try_join_all(puts).await
    })??;
    Ok(())
}

/// Empties a replica's buffer, and fills its cache with other keys.
fn evict_all(state: &ShardState) -> Result<()> {
    state.write_back()?;
    for number in 0..4_000_u32 {
        state.get(Table::Data, &number.to_be_bytes())?;
    }
    Ok(())
}

/// Checks the values that a load finds, and that it writes no entry. Returns its duration.
fn read_cold(
    cluster: &mut Cluster,
    client: &NodeClient,
    load: Load,
    keys: &[String],
) -> Result<Duration> {
    let state = leaders_state(cluster)?;
    evict_all(&state)?;
    let last_entry = state.applied_log_id();
    let began = time::now();

    let client = client.clone();
    let wanted = keys.to_vec();
    let outcome = cluster.block_on(async move { send(&client, load, &wanted).await })?;
    let values = outcome.with_context(|| format!("the load {load:?}"))?;
    ensure!(values == keys, "the load {load:?} has found {values:?}");

    ensure!(
        state.applied_log_id() == last_entry,
        "the load {load:?} has written to the log"
    );
    Ok(time::now() - began)
}

/// Returns the keys' values.
async fn send(client: &NodeClient, load: Load, keys: &[String]) -> Result<Vec<String>> {
    let names = Vec::from_iter(keys.iter().map(String::as_str));
    let replies = match load {
        Load::Gets => {
            let values = try_join_all(names.iter().map(|key| client.value(key))).await?;
            values.into_iter().flatten().collect()
        }
        Load::Transact => transact(client, keys).await?,
        Load::Calls => {
            try_join_all(names.iter().map(|key| client.call("app.look", key, &[]))).await?
        }
        Load::OneCall => vec![client.call("app.look", names[0], &names[1..]).await?],
        Load::RedisGets => {
            let gets = names.iter().map(|key| vec!["GET", key]);
            redis(client, names[0], gets.collect()).await?
        }
        Load::RedisMget => {
            let mget = [&["MGET"][..], &names].concat();
            redis(client, names[0], vec![mget]).await?
        }
        Load::RedisScript => {
            let script = "return redis.call('MGET', unpack(KEYS))";
            let count = names.len().to_string();
            let eval = [&["EVAL", script, &count][..], &names].concat();
            redis(client, names[0], vec![eval]).await?
        }
    };

    // Redis's replies also have the lengths of their arrays and strings.
    let text = String::from_utf8(replies.join(&b' '))?;
    let values = text
        .split_whitespace()
        .filter(|word| !word.starts_with(['*', '$']));
    Ok(values.map(str::to_owned).collect())
}

async fn transact(client: &NodeClient, keys: &[String]) -> Result<Vec<Vec<u8>>> {
    let gets = keys.iter().map(|key| TransactOperation {
        operation: Some(transact_operation::Operation::Get(GetRequest {
            key: key.clone().into(),
            ..GetRequest::default()
        })),
    });
    let request = TransactRequest {
        success: gets.collect(),
        ..TransactRequest::default()
    };
    let response = client.key_value.clone().transact(request).await?;

    let mut values = Vec::new();
    for result in response.into_inner().results {
        let Some(transact_result::Result::Get(found)) = result.result else {
            bail!("a get has the result {result:?}");
        };
        values.push(found.value.to_vec());
    }
    Ok(values)
}

/// Sends one request with a unit for each command, and returns their replies.
async fn redis(client: &NodeClient, key: &str, commands: Vec<Vec<&str>>) -> Result<Vec<Vec<u8>>> {
    let units = commands.iter().map(|words| RedisUnit {
        commands: request::to_bytes(words),
        ..RedisUnit::default()
    });
    let request = RedisExecuteRequest {
        key: key.to_owned().into(),
        units: units.collect(),
        ..RedisExecuteRequest::default()
    };

    let response = client.redis.clone().execute(request).await?.into_inner();
    let replies = response
        .results
        .iter()
        .map(|result| result.replies.concat());
    Ok(replies.collect())
}

/// Lets cold keys expire. Their removal must not hold up the writes to a hot key.
fn check_sweep(cluster: &mut Cluster, client: &NodeClient, keys: &[String]) -> Result<()> {
    store(cluster, client, keys, TTL)?;
    let state = leaders_state(cluster)?;
    evict_all(&state)?;
    let deadline = time::now() + TTL + SWEEP_TIME_MAX;

    let hot_key = ["hot".to_owned()];
    store(cluster, client, &hot_key, Duration::ZERO)?;
    let mut slowest = Duration::ZERO;
    while cluster.counter("cirrus_expired_total") < KEYS as u64 {
        let began = time::now();
        ensure!(began < deadline, "the expired keys are still there");
        store(cluster, client, &hot_key, Duration::ZERO)?;
        slowest = slowest.max(time::now() - began);
    }
    cluster.check(
        "a hot key is written beside the sweep",
        slowest,
        HOT_TIME_MAX,
    )
}
