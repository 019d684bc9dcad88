//! Commands need keys that only a slow disk has. They must wait for it together, keep their order,
//! take effect once, and not delay the writes to other keys. A call that does delay others pays for
//! that.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_proto::internal::v1::Table;
use cirrus_proto::v1::{
    IncrementRequest, PipelineRequest, RedisExecuteRequest, RedisUnit, pipeline_request,
    pipeline_response,
};
use cirrus_redis_commands::request;
use cirrus_storage::InMemory;
use cirrus_tests::node_client::NodeClient;
use futures::future::{try_join, try_join_all};
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use crate::progress::PATIENCE;

const SHARD_ID: u32 = 1;
/// Much longer than a commit, so that times can be counted in reads.
const READ_TIME: Duration = Duration::from_millis(400);
/// The number of cold keys in each load.
const KEYS: usize = 16;
/// How long each load may take: one round of reads, and time for a few commits.
const LOAD_TIME_MAX: Duration = Duration::from_millis(1_200);
/// More misses than one command gets prefetches.
const CHAIN_KEYS: usize = 20;
/// The time of a read in the check of fair shares: that of a hard disk.
const HARD_DISK_READ_TIME: Duration = Duration::from_millis(10);
/// An eighth of these keys are cold, so reading them takes more than a second.
const SWEPT_KEYS: usize = 1_000;
/// The number of other users whom such a call delays. It owes its time to each of them.
const NEIGHBOURS: usize = 8;
/// That debt, less the credit and the call's own time, is well above this.
const PAUSE_MIN: Duration = Duration::from_secs(3);
const HOT_KEY: &str = "hot";

const LIBRARY: &str = "
---@procedure touch
function touch(key)
    local is_read, value
    repeat is_read, value = pcall(kv.get, key) until is_read
    kv.put(key, (value or '') .. 'x')
    return kv.get(key)
end

---@procedure chain
function chain(key, ...)
    for _, other in {...} do kv.get(other) end
    return touch(key)
end

---@procedure sweep
function sweep(key, count)
    for number = 1, tonumber(count) do kv.get(key .. number) end
    return 'done'
end

---@procedure read_only_sweep
---@read_only
function read_only_sweep(key, count)
    return sweep(key, count)
end";

#[derive(Clone, Copy, Debug)]
enum Load {
    Increments,
    /// These run on the shard's own thread, since their procedure is not known yet.
    FirstCalls,
    /// By now, it is known to be quick.
    LaterCalls,
    Pipeline,
    Redis,
}

const LOADS: [Load; 5] = [
    Load::Increments,
    Load::FirstCalls,
    Load::LaterCalls,
    Load::Pipeline,
    Load::Redis,
];

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let leader = cluster.leader_of(SHARD_ID)?;
    let client = cluster.client(leader, PATIENCE)?;
    cluster.host(leader).disk.set_read_time(READ_TIME);

    // The node learns from its first misses that its disk is slow.
    let first_keys = cold_keys(cluster, "first", KEYS)?;
    let first_client = client.clone();
    cluster.block_on(async move {
        first_client.upload("app", LIBRARY).await?;
        first_client.increment(HOT_KEY, 1, None).await?;
        send(&first_client, Load::Increments, &first_keys).await
    })??;

    for load in LOADS {
        check_load(cluster, &client, load)?;
    }
    check_chain(cluster, client.clone())?;

    let calls = cluster.counter("cirrus_calls_total");
    ensure!(calls == 2 * KEYS as u64 + 1, "{calls} calls were counted");

    cluster.host(leader).disk.set_read_time(HARD_DISK_READ_TIME);
    for procedure in ["sweep", "read_only_sweep"] {
        check_fair_share(cluster, client.clone(), procedure)?;
    }
    Ok(())
}

/// Returns keys of one user that the leader does not have in memory, and that fit into its cache
/// together.
pub(super) fn cold_keys(cluster: &Cluster, user: &str, count: usize) -> Result<Vec<String>> {
    let leader = cluster.leader_of(SHARD_ID)?;
    let node = cluster.node(leader).context("the leader is off")?;
    let shard = node.replication().shard(SHARD_ID).context("no replica")?;
    let state = shard.state();
    let is_cold = |key: &String| {
        let found = state.get_in_memory(Table::Data, key.as_bytes());
        matches!(found, Ok(InMemory::Unknown))
    };

    let mut keys = Vec::new();
    for key in (0..)
        .map(|number| format!("{{{user}}}{number}"))
        .filter(is_cold)
    {
        state.get(Table::Data, key.as_bytes())?;
        if keys.len() < count {
            keys.retain(|earlier| !is_cold(earlier));
            keys.push(key);
        } else if keys.iter().all(is_cold) {
            // The further reads have evicted the chosen keys again.
            break;
        }
    }
    Ok(keys)
}

fn check_load(cluster: &mut Cluster, client: &NodeClient, load: Load) -> Result<()> {
    let name = format!("{load:?}");
    let keys = cold_keys(cluster, &name, KEYS)?;
    let client = client.clone();

    let (cold_time, hot_time) = cluster.block_on(async move {
        let cold = async {
            let began = Instant::now();
            send(&client, load, &keys).await?;
            anyhow::Ok(began.elapsed())
        };
        let hot = async {
            sleep(READ_TIME / 4).await;
            let began = Instant::now();
            client.increment(HOT_KEY, 1, None).await?;
            anyhow::Ok(began.elapsed())
        };
        try_join(cold, hot).await
    })??;

    ensure!(cold_time >= READ_TIME, "the load {name} was not cold");
    cluster.check(
        &format!("the load {name} is done"),
        cold_time,
        LOAD_TIME_MAX,
    )?;
    cluster.check("a hot key is written beside it", hot_time, READ_TIME / 2)
}

async fn send(client: &NodeClient, load: Load, keys: &[String]) -> Result<()> {
    match load {
        Load::Increments => {
            let increments = keys.iter().map(|key| client.increment(key, 1, None));
            let sums = try_join_all(increments).await?;
            ensure!(sums == [1; KEYS], "{sums:?}");
        }
        Load::FirstCalls | Load::LaterCalls => {
            let calls = keys.iter().map(|key| client.call("app.touch", key, &[]));
            let results = try_join_all(calls).await?;
            ensure!(results.concat() == [b'x'; KEYS], "{results:?}");
        }
        Load::Pipeline => send_pipeline(client, keys).await?,
        Load::Redis => send_redis(client, keys).await?,
    }
    Ok(())
}

/// Increments each cold key, and the hot one in between. None of these may overtake another.
async fn send_pipeline(client: &NodeClient, keys: &[String]) -> Result<()> {
    let alternating = keys.iter().flat_map(|key| [HOT_KEY, key.as_str()]);
    let requests = alternating.zip(0..).map(|(key, id)| PipelineRequest {
        id,
        request: Some(pipeline_request::Request::Increment(IncrementRequest {
            key: key.to_owned().into(),
            delta: 1,
            ..IncrementRequest::default()
        })),
        unordered: None,
    });
    let stream = futures::stream::iter(Vec::from_iter(requests));
    let mut responses = client
        .key_value
        .clone()
        .pipeline(stream)
        .await?
        .into_inner();

    let mut versions = [0; 2 * KEYS];
    for _ in 0..versions.len() {
        let answer = responses.message().await?.context("an answer is missing")?;
        let Some(pipeline_response::Response::Increment(increment)) = &answer.response else {
            bail!("{answer:?}");
        };
        versions[answer.id as usize] = increment.version;
    }
    ensure!(versions.is_sorted(), "out of order: {versions:?}");
    Ok(())
}

/// Increments all keys in one request, like the one in which a node joins its clients' commands.
async fn send_redis(client: &NodeClient, keys: &[String]) -> Result<()> {
    let units = keys.iter().map(|key| RedisUnit {
        commands: request::to_bytes(&["INCR", key.as_str()]),
        ..RedisUnit::default()
    });
    let request = RedisExecuteRequest {
        key: keys[0].clone().into(),
        units: units.collect(),
        ..RedisExecuteRequest::default()
    };

    let response = client.redis.clone().execute(request).await?.into_inner();
    let replies = response
        .results
        .iter()
        .flat_map(|result| result.replies.concat());
    ensure!(replies.eq(b":1\r\n".repeat(KEYS)), "{response:?}");
    Ok(())
}

/// A call misses one key after the other. It must end, with fewer prefetches than it has keys.
fn check_chain(cluster: &mut Cluster, client: NodeClient) -> Result<()> {
    let keys = cold_keys(cluster, "chain", CHAIN_KEYS)?;
    let prefetches_before = cluster.counter("cirrus_command_prefetches_total");

    let result = cluster.block_on(async move {
        let others: Vec<&str> = keys[1..].iter().map(String::as_str).collect();
        client.call("app.chain", &keys[0], &others).await
    })??;
    ensure!(result == b"x", "{result:?}");

    let prefetches = cluster.counter("cirrus_command_prefetches_total") - prefetches_before;
    ensure!(
        (2..CHAIN_KEYS as u64 - 1).contains(&prefetches),
        "{prefetches} prefetches"
    );
    Ok(())
}

/// A call that keeps its shard or a reader's thread waiting for the disk uses up its user's share.
fn check_fair_share(
    cluster: &mut Cluster,
    client: NodeClient,
    procedure: &'static str,
) -> Result<()> {
    let pause = cluster.block_on(async move {
        let neighbours = (0..NEIGHBOURS).map(|number| keep_busy(&client, number));
        let key = format!("{{{procedure}}}");
        let heavy_user = async {
            sleep(READ_TIME).await;
            let count = SWEPT_KEYS.to_string();
            client
                .call(&format!("app.{procedure}"), &key, &[&count])
                .await?;

            let began = Instant::now();
            client.increment(&key, 1, None).await?;
            anyhow::Ok(began.elapsed())
        };
        tokio::select! {
            biased;
            pause = heavy_user => pause,
            ended = try_join_all(neighbours) => bail!("the neighbours have stopped: {ended:?}"),
        }
    })??;

    ensure!(
        pause >= PAUSE_MIN,
        "after {procedure}, its user has paused for only {pause:?}"
    );
    Ok(())
}

/// Writes one user's key again and again. Only returns an error.
async fn keep_busy(client: &NodeClient, number: usize) -> Result<()> {
    let key = format!("neighbour{number}");
    loop {
        client.increment(&key, 1, None).await?;
    }
}
