//! If two of three nodes are dead, the third reports this in its health checks, its status and its
//! answers to clients. How soon it does is tested in the simulator
//! (crates/tools/simulator/tests/timing.rs).
#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::Reason;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::node_client::{NodeClient, reason};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

async fn health(address: &str) -> Result<ServingStatus> {
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?
        .connect()
        .await?;
    Ok(HealthClient::new(channel)
        .check(HealthCheckRequest::default())
        .await?
        .into_inner()
        .status())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whether_it_followed_or_led() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::failover(3)).await?;
    // Each node leads one of the shards 1 to 3, so the surviving node led one shard and followed in
    // two.
    cluster.wait_spread().await?;
    for survivor in [1, 2] {
        let dead: Vec<u64> = cluster
            .node_ids()
            .into_iter()
            .filter(|&node_id| node_id != survivor)
            .collect();
        for &node_id in &dead {
            cluster.kill9(node_id).await?;
        }
        let since = Instant::now();
        let expected = format!(
            "not ready: no shard has a leader: nodes {} and {} are unreachable\n",
            dead[0], dead[1]
        );
        eventually("the survivor is not ready, and says why", async || {
            let (code, text) = cluster.http_get(survivor, "/readyz").await?;
            ensure!(
                (code, &text) == (503, &expected),
                "/readyz answers {code} {text}"
            );
            Ok(())
        })
        .await?;
        eprintln!("node {survivor} said so after {:?}", since.elapsed());
        assert_eq!(
            cluster.http_get(survivor, "/livez").await?.0,
            200,
            "a restart would not help"
        );
        eventually("gRPC's health service agrees", async || {
            let status = health(&cluster.endpoint(survivor)?).await?;
            ensure!(status == ServingStatus::NotServing, "it says {status:?}");
            Ok(())
        })
        .await?;

        let people = CommandLine::at(cluster.endpoint(survivor)?);
        let status: serde_json::Value =
            serde_json::from_str(&people.succeeds(&["-o", "json", "status"]).await?)?;
        for shard in status["shards"].as_array().context("shards")? {
            assert_eq!(shard["leader_node_id"], 0, "{shard}");
            assert_ne!(shard["role"], "leader", "{shard}");
        }

        let client = NodeClient::new(&cluster.endpoint(survivor)?, Duration::from_secs(60))?;
        for key in 0..12 {
            let refused = client
                .put(&format!("key-{key}"), "value")
                .await
                .expect_err("one node of three took a write");
            assert_eq!(reason(&refused), Some(Reason::NoLeader), "{refused:?}");
        }

        cluster.start_again(dead[0])?;
        let since = Instant::now();
        eventually("a majority serves again", async || {
            for key in 0..12 {
                client.put(&format!("key-{key}"), "value").await?;
            }
            Ok(())
        })
        .await?;
        eprintln!(
            "the majority of two took writes {:?} after the second node started",
            since.elapsed()
        );
        cluster.start_again(dead[1])?;
        cluster.wait_ready().await?;
        cluster.wait_spread().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_verifying_replicas_ends_whatever_is_dead() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions::failover(3)).await?;
    let people = CommandLine::at(cluster.endpoint(1)?);
    cluster.pause(2)?;
    for (what, paused) in [("one stands still", true), ("two are dead", false)] {
        if !paused {
            cluster.kill9(2).await?;
            cluster.kill9(3).await?;
        }
        let began = Instant::now();
        let run = people
            .run(&["--timeout-ms", "3000", "cluster", "verify"])
            .await?;
        let took = began.elapsed();
        eprintln!(
            "{what}: verify took {took:?} and ended with {}: {}{}",
            run.code, run.output, run.errors
        );
        assert_eq!(run.code, 2, "{run:?}");
        assert!(
            took < Duration::from_secs(30),
            "{what}: it took {took:?}, ten times its timeout"
        );
    }
    Ok(())
}
