//! Random commands go to three nodes in turn, and get the replies of one real Redis.

use anyhow::Result;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::redis::{COMMAND_TEMPLATES, Comparison};
use cirrus_tests::tier;

/// Commands whose replies depend on what the other nodes' clients have done, apart from keys.
const SHARED_STATE_TEMPLATES: [&str; 8] = [
    "!script load,$script|load,$script|load,$script|flush",
    "!script exists $sha1 ?$sha1",
    "!evalsha $sha1 0 incr,$string|rpush,$list,$value|lpop,$list|zcard,$zset|dbsize",
    "!eval $script 0 get,$string|sadd,$set,$member|hlen,$hash|publish,$channel,$value",
    "!publish|publish|spublish $channel $value",
    "!pubsub numsub|shardnumsub $channel ?$channel",
    "!pubsub numpat|channels|channels,a*|shardchannels",
    "!dbsize",
];
/// How much more often they are drawn than other templates.
const SHARED_STATE_WEIGHT: usize = 4;

async fn compare(protocol: u64) -> Result<()> {
    let (cluster, _) = TestCluster::with_shape(3, 3).await?;
    let mut clients = Vec::new();
    let mut subscribers = Vec::new();
    for node_id in cluster.node_ids() {
        clients.push(cluster.redis(node_id).await?);
        subscribers.push(cluster.redis(node_id).await?);
    }

    let mut templates = SHARED_STATE_TEMPLATES.repeat(SHARED_STATE_WEIGHT);
    templates.extend(COMMAND_TEMPLATES.lines());
    // A leader may change at any time, which fails an EXEC that watches a missing key.
    templates.retain(|template| !template.starts_with("!watch"));

    let comparison = Comparison {
        protocol,
        steps: tier::size(2_500, 15_000),
        templates,
        clients,
        subscribers,
    };
    comparison.run().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_on_three_nodes_get_the_replies_of_one_redis_in_resp2() -> TestResult {
    Ok(compare(2).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_on_three_nodes_get_the_replies_of_one_redis_in_resp3() -> TestResult {
    Ok(compare(3).await?)
}
