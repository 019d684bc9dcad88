//! A fixed load on three healthy nodes, for `scripts/ci/cost`. It is exactly the same in each run,
//! so its instructions can be counted.

use anyhow::Result;
use cirrus_proto::v1::SqlExecuteRequest;
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::sql::{database, statement};

use super::cluster::Cluster;
use super::{SHARD, keys};
use crate::host::Settings;
use crate::observer::Observer;
use crate::progress::PATIENCE;
use crate::world::Outcome;

const CLIENTS: usize = 50;
/// `scripts/ci/cost` divides by the product of this and the number of clients.
const REQUESTS_EACH: usize = 40;
const LIBRARY: &str = "function add(key) return kv.incr('{' .. key .. '}/count') end";

/// What every client repeats.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum Request {
    Put,
    Get,
    Call,
    Insert,
}

pub(crate) fn run(request: Request, seed: u64, observer: &Observer) -> Outcome {
    let ended = Cluster::start(seed, Settings::defaults(), observer).and_then(|cluster| {
        // The process ends after this run, so the nodes need not be dropped.
        let cluster = Box::leak(Box::new(cluster));
        let keys = keys(cluster, "key", CLIENTS)?;
        let leader = cluster.leader_of(SHARD)?;
        let client = cluster.client(leader, PATIENCE)?;
        let uploader = client.clone();
        cluster.block_on(async move { uploader.upload("cost", LIBRARY).await })??;

        // These create the keys and warm the nodes up, and are not counted.
        load(cluster, &client, &keys, Request::Put, 1)?;
        load(cluster, &client, &keys, request, 5)?;
        counted_load(cluster, &client, &keys, request)
    });
    Outcome {
        violation: ended.err().map(|violation| format!("{violation:#}")),
        ..Outcome::default()
    }
}

/// `scripts/ci/cost` counts only inside the function with this name.
#[inline(never)]
fn counted_load(
    cluster: &mut Cluster,
    client: &NodeClient,
    keys: &[String],
    request: Request,
) -> Result<()> {
    std::hint::black_box(load(cluster, client, keys, request, REQUESTS_EACH))
}

fn load(
    cluster: &mut Cluster,
    client: &NodeClient,
    keys: &[String],
    request: Request,
    count: usize,
) -> Result<()> {
    let repeat = |key: &String| {
        let mut client = client.clone();
        let key = key.clone();
        async move {
            for _ in 0..count {
                match request {
                    Request::Put => _ = client.put(&key, [7; 256]).await?,
                    Request::Get => _ = client.value(&key).await?,
                    Request::Call => _ = client.call("cost.add", &key, &[]).await?,
                    Request::Insert => {
                        let statements = [
                            "CREATE TABLE IF NOT EXISTS t (x)",
                            "INSERT INTO t VALUES (7)",
                        ]
                        .map(|sql| statement(sql, []))
                        .into();
                        client
                            .sql
                            .execute(SqlExecuteRequest {
                                database: Some(database(&key, "d")),
                                statements,
                                request_id: None,
                            })
                            .await?;
                    }
                }
            }
            anyhow::Ok(())
        }
    };
    cluster
        .block_on(futures::future::try_join_all(
            keys.iter().map(repeat).collect::<Vec<_>>(),
        ))?
        .map(drop)
}
