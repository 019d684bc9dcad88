//! After a shard's leader is killed with `kill -9` under load, the shard accepts writes again, no
//! acknowledged write is lost, and the history is linearizable. How soon it accepts them is tested
//! in the simulator (crates/tools/simulator/tests/timing.rs).
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use cirrus_tests::checker::assert_linearizable;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::keys_of_shard;
use cirrus_tests::tier::size;
use cirrus_tests::workload::{Access, Mix, Workload};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_and_nothing_acknowledged_is_lost() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::failover(2)).await?;
    let status = cluster.status().await?;
    let mut keys = keys_of_shard(&status, 1, "one", size(16, 128));
    keys.extend(keys_of_shard(&status, 2, "two", size(16, 128)));

    for round in 1..=size(2, 3) {
        let workload = Workload {
            clients: size(12, 64),
            keys: keys.clone(),
            mix: Mix::GET_PUT,
            pause: Duration::from_millis(size(25, 2)),
        };
        // Each round has its own history, which must begin with keys that have no value.
        let client = cluster.client(true).await?;
        for key in &keys {
            client.delete(key.clone()).await?;
        }
        let running = workload.start(Access::Nodes(cluster.all_nodes()?));
        running.wait_for_operations(size(400, 4000)).await?;

        // Finds the leader as late as possible, since leaders move back to their preferred nodes.
        let leader = cluster.leader_of_shard(1).await?;
        let killed = running.recorder().elapsed();
        cluster.kill9(leader).await?;
        running.wait_for_operations(size(400, 4000)).await?;
        let outage = running
            .wait_for_write_after(killed, |key| key.starts_with("one"))
            .await?;
        cluster.restart(leader).await?;
        running.wait_for_operations(size(200, 2000)).await?;

        // The last reads use the restarted node, which must answer correctly or forward them.
        let recorder = running.finish(&keys, &cluster.node(leader)?).await?;
        let (operations, unknown) = recorder.counts();
        eprintln!(
            "round {round}: node {leader} killed, writes resumed after {outage:?}; {operations} \
             operations, {unknown} unknown"
        );
        assert_linearizable(&recorder.history());
        assert!(
            unknown < operations / 10,
            "{unknown} of {operations} outcomes are unknown"
        );
        cluster.wait_ready().await?;
        cluster.identical_replicas(vec![]).await?;
    }
    Ok(())
}
