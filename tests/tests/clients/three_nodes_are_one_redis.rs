//! Real nodes share subscribers and scripts, also while some of them hang or die. A node that is
//! slow to answer is left out for a while, so the checks are repeated until they hold.

use anyhow::Result;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::redis::{RedisClient, show};
use cirrus_tests::wait::eventually;

async fn await_reply(client: &mut RedisClient, command: &str, reply: &str) -> Result<()> {
    eventually(command, async || client.expect(command, reply).await).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn until_one_is_left_without_a_quorum() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::failover(1)).await?;
    cluster.wait_spread().await?;
    let mut first = cluster.redis(1).await?;
    let mut subscriber = cluster.redis(2).await?;
    let mut third = cluster.redis(3).await?;

    subscriber
        .expect("SUBSCRIBE room", "[subscribe room 1]")
        .await?;
    await_reply(&mut first, "PUBLISH room hello", "1").await?;
    let sha1 = show(&first.call("SCRIPT LOAD \"return 7\"").await?);
    let run = format!("EVALSHA {sha1} 0");
    await_reply(&mut third, &run, "7").await?;

    // A silent node is left out of a count, but a flush needs it.
    cluster.pause(3)?;
    await_reply(&mut first, "PUBSUB NUMSUB room", "[room 1]").await?;
    await_reply(&mut first, "SCRIPT FLUSH", "-ERR node 3 does not answer…").await?;
    cluster.resume(3)?;
    await_reply(&mut first, "SCRIPT FLUSH", "OK").await?;
    await_reply(&mut third, &run, "-NOSCRIPT…").await?;

    await_reply(&mut first, "SUBSCRIBE quiet", "[subscribe quiet 1]").await?;
    cluster.kill9(2).await?;
    cluster.kill9(3).await?;
    await_reply(&mut cluster.redis(1).await?, "PING", "-MASTERDOWN…").await?;
    let ended = first.read().await;
    assert!(ended.is_err_and(|error| !error.is::<tokio::time::error::Elapsed>()));
    Ok(())
}
