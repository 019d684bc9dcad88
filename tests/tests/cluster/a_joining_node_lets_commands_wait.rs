//! A node that does not know its cluster's feature level yet refuses no request permanently.

use cirrus_proto::feature_level;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::redis::show;
use cirrus_tests::wait::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn until_it_can_serve_them() -> TestResult {
    let mut cluster = TestCluster::prepare(ClusterOptions {
        nodes: 2,
        shards: 1,
        ..Default::default()
    })?;
    cluster.start_again(1)?;
    let mut redis = eventually("the port is open", async || cluster.redis(1).await).await?;
    redis.send("SET key value").await?;
    let status = cluster.node(1)?.status().await?;
    assert_eq!(status.feature_level, feature_level::UNKNOWN);

    cluster.start_again(2)?;
    assert_eq!(show(&redis.read().await?), "OK");
    Ok(())
}
