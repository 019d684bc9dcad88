//! Every remedy in docs/operations/troubleshooting.md is tried on real processes. This file names
//! the test for each, and has those that fit nowhere else.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use cirrus_client::{Client, ClientError};
use cirrus_proto::Reason;
use cirrus_proto::v1::{PutRequest, RedisExecuteRequest, RedisUnit};
use cirrus_tests::cluster::{ClusterOptions, Fault, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::shards::keys_of_shard;
use cirrus_tests::wait::{eventually, eventually_with_backoff};

use super::a_node_starts_only_on_its_own_data::copy;
use super::operators_see_what_is_wrong::wait_for_warning;

/// How each symptom's heading begins, and its test, in the order of the page.
const REMEDIES: [(&str, &str); 23] = [
    (
        "A node is down",
        "writes_resume_and_nothing_acknowledged_is_lost",
    ),
    (
        "Requests fail with NO_LEADER",
        "one_survivor_of_three_serves_stale_reads_only",
    ),
    (
        "All nodes have crashed",
        "killing_all_nodes_at_once_loses_nothing_acknowledged",
    ),
    (
        "Most nodes are permanently lost",
        "one_survivor_of_three_goes_on_after_consent",
    ),
    ("A node or its disk hangs", "a_disk_that_hangs_is_replaced"),
    (
        "A node has a slow disk",
        "a_node_with_a_slow_disk_is_named_and_leads_nothing",
    ),
    ("A node restarts", "until_an_operator_lifts_it"),
    ("The disk is full", "freeing_space_needs_no_restart"),
    ("A disk has failed", "a_node_whose_disk_failed_is_restarted"),
    (
        "A node has lost its disk",
        "each_node_in_turn_loses_its_disk_while_clients_write",
    ),
    ("A node reports a damaged block", "when_a_reader_meets_it"),
    (
        "A replica has the role",
        "its_node_serves_on_and_its_leader_fills_it",
    ),
    ("A replica differs", "or_else_it_is_found"),
    (
        "Backups have stopped",
        "on_s3_while_nodes_and_the_store_fail",
    ),
    (
        "A node does not start: a part",
        "a_missing_part_is_noticed_and_named",
    ),
    (
        "A node does not start: its Raft log",
        "a_node_with_a_damaged_log_returns_once_its_directory_is_removed",
    ),
    (
        "A node cannot join",
        "a_copied_id_or_address_is_refused_and_named",
    ),
    (
        "A clone of a running node",
        "a_copy_of_a_running_node_takes_nothing_from_it",
    ),
    (
        "A node is refused after",
        "yesterdays_copy_is_refused_by_the_others",
    ),
    (
        "Most nodes were restored",
        "copies_of_different_ages_run_without_their_peer_records",
    ),
    (
        "A node logs that the leader lacks",
        "the_last_copy_of_a_write_is_kept_and_recovered",
    ),
    ("A node's clock is wrong", "a_wrong_clock_is_set"),
    (
        "Calls fail with CLOCKS_APART",
        "calls_may_read_the_time_across_a_gap_once_the_operator_allows_it",
    ),
];

/// The symptoms below this heading need no test here, since they follow from no failure of a node.
const OTHER_SYMPTOMS: &str = "\n## Other symptoms\n";

#[test]
fn every_symptom_on_the_page_has_a_test() -> TestResult {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let page = std::fs::read_to_string(here.join("../docs/operations/troubleshooting.md"))?;
    let (failures, _) = page.split_once(OTHER_SYMPTOMS).context(OTHER_SYMPTOMS)?;
    let headings: Vec<&str> = failures
        .lines()
        .filter_map(|line| line.strip_prefix("### "))
        .collect();

    let sources = cirrus_tests::backups::files_below(&here.join("tests"))?
        .into_iter()
        .map(std::fs::read_to_string);
    let sources: String = sources.collect::<Result<_, _>>()?;

    assert_eq!(headings.len(), REMEDIES.len());
    for (heading, (symptom, test)) in headings.into_iter().zip(REMEDIES) {
        assert!(heading.starts_with(symptom), "{heading} is not {symptom}");
        assert!(
            sources.contains(&format!("async fn {test}()")),
            "there is no test {test}"
        );
    }
    Ok(())
}

async fn start() -> Result<TestCluster> {
    TestCluster::start(ClusterOptions {
        shards: 1,
        faults: true,
        ..ClusterOptions::default()
    })
    .await
}

/// Waits until the cluster is whole, and checks the value of the key that all these tests use.
async fn check_whole(cluster: &mut TestCluster, value: &str) -> Result<()> {
    cluster.wait_ready().await?;
    let found = cluster
        .client(true)
        .await?
        .get("key")
        .await?
        .unwrap_or_default();
    ensure!(found == value, "{found:?}");
    cluster.identical_replicas(vec![]).await.map(drop)
}

/// Breaks the leader's disk, writes, and waits until `probe` and the status report it. Kills the
/// node, and returns it.
async fn break_disk(cluster: &mut TestCluster, fault: Fault, probe: &str) -> Result<u64> {
    let client = cluster.client(true).await?;
    let node_id = cluster.leader_of_shard(1).await?;
    cluster.set_fault(node_id, fault, true)?;
    client.put("key", "written meanwhile").await?;
    eventually_with_backoff(
        "the probe fails, and the status names the node",
        async || {
            ensure!(cluster.http_get(node_id, probe).await?.0 == 503);
            let status = cluster.command_line().succeeds(&["status"]).await?;
            ensure!(
                status
                    .lines()
                    .filter(|line| !line.starts_with("note:"))
                    .any(|line| line.contains("disk") && line.contains(&format!("node {node_id}"))),
                "{status}"
            );
            Ok(())
        },
    )
    .await?;
    cluster.kill9(node_id).await?;
    cluster.set_fault(node_id, fault, false).map(|()| node_id)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_hangs_is_replaced() -> TestResult {
    let mut cluster = start().await?;
    let node_id = break_disk(&mut cluster, Fault::DiskHangs, "/readyz").await?;
    cluster.wipe(node_id)?;
    cluster.start_again(node_id)?;
    Ok(check_whole(&mut cluster, "written meanwhile").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_failed_is_restarted() -> TestResult {
    let mut cluster = start().await?;
    let node_id = break_disk(&mut cluster, Fault::DiskFails, "/livez").await?;
    cluster.start_again(node_id)?;
    Ok(check_whole(&mut cluster, "written meanwhile").await?)
}

/// Runs one of Redis's commands over gRPC, and returns its reply in RESP.
async fn run_redis(client: &Client, words: &[&str]) -> Result<Bytes, ClientError> {
    let unit = RedisUnit {
        commands: cirrus_redis_commands::request::to_bytes(words),
        ..Default::default()
    };
    let request = RedisExecuteRequest {
        key: words[1].to_owned().into(),
        units: vec![unit],
        ..Default::default()
    };
    let response = client.raw().send(request).await?;
    Ok(response.results[0].replies[0].clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn freeing_space_needs_no_restart() -> TestResult {
    let mut cluster = start().await?;
    let client = cluster.client(true).await?;
    client.put("key", "before").await?;
    run_redis(&client, &["RPUSH", "list", "a"]).await?;
    (1..=3).try_for_each(|node_id| cluster.set_fault(node_id, Fault::DiskIsNearlyFull, true))?;
    let refusal = eventually("writes are refused", async || {
        client.put("other", "value").await.err().context("accepted")
    })
    .await?;
    assert_eq!(refusal.reason(), Some(Reason::DiskFull));
    assert_eq!(client.get("key").await?, Some("before".into()));
    client.delete("key").await?;

    // The node finds out by itself which of Redis's commands need space.
    assert_eq!(
        run_redis(&client, &["LRANGE", "list", "0", "-1"]).await?,
        "*1\r\n$1\r\na\r\n"
    );
    let refusal = run_redis(&client, &["RPUSH", "list", "b"])
        .await
        .unwrap_err();
    assert_eq!(refusal.reason(), Some(Reason::DiskFull));
    assert_eq!(run_redis(&client, &["DEL", "list"]).await?, ":1\r\n");

    eventually("a split would wait", async || {
        let run = cluster
            .command_line()
            .run(&["cluster", "split", "1", "--dry-run"])
            .await?;
        ensure!(run.output.contains("less free space"), "{run:?}");
        Ok(())
    })
    .await?;
    (1..=3).try_for_each(|node_id| cluster.set_fault(node_id, Fault::DiskIsNearlyFull, false))?;
    eventually("writes work again", async || {
        Ok(client.put("key", "after").await?)
    })
    .await?;
    Ok(check_whole(&mut cluster, "after").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_clock_is_set() -> TestResult {
    let mut cluster = start().await?;
    let client = cluster.client(true).await?;
    let leader = cluster.leader_of_shard(1).await?;
    let put = |key: &'static str, ttl_ms| {
        client.raw().send(PutRequest {
            key: key.into(),
            value: "value".into(),
            ttl_ms,
            ..Default::default()
        })
    };
    put("key", 3_600_000).await?;
    for is_wrong in [true, false] {
        cluster.set_fault(leader, Fault::ClockIsADayAhead, is_wrong)?;
        wait_for_warning(&cluster, "clock", is_wrong).await?;
        put("brief", 100).await?;
        eventually("a value expires", async || {
            client
                .get("brief")
                .await?
                .is_none()
                .then_some(())
                .context("it is there")
        })
        .await?;
    }
    Ok(check_whole(&mut cluster, "value").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_may_read_the_time_across_a_gap_once_the_operator_allows_it() -> TestResult {
    const NODE_ID: u64 = 1;
    const LIBRARY: &str = "function stamp(key, other) kv.put(other, now()) end";
    let mut cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 2,
        faults: true,
        ..ClusterOptions::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    client.admin().upload_library("app", LIBRARY).await?;
    let status = cluster.status().await?;
    let ahead = keys_of_shard(&status, 1, "ahead", 1).remove(0);
    let behind = keys_of_shard(&status, 2, "behind", 1).remove(0);

    // Only the first shard is used while the clock is wrong.
    let in_half_a_day = SystemTime::now().duration_since(UNIX_EPOCH)? + Duration::from_hours(12);
    cluster.set_fault(NODE_ID, Fault::ClockIsADayAhead, true)?;
    eventually("the first shard's time is ahead", async || {
        client.call("app.stamp", &ahead, [ahead.as_str()]).await?;
        let stamp = client.get(&ahead).await?.context("no stamp")?;
        let stamp_ms: u128 = std::str::from_utf8(&stamp)?.parse()?;
        ensure!(stamp_ms > in_half_a_day.as_millis(), "it is {stamp_ms}");
        Ok(())
    })
    .await?;

    // A running node would only notice the right time within a second.
    cluster.kill9(NODE_ID).await?;
    cluster.set_fault(NODE_ID, Fault::ClockIsADayAhead, false)?;
    cluster.restart(NODE_ID).await?;
    cluster.wait_ready().await?;

    let stamp_across = async || client.call("app.stamp", &ahead, [behind.as_str()]).await;
    let refusal = stamp_across().await.unwrap_err();
    assert_eq!(refusal.reason(), Some(Reason::ClocksApart), "{refusal}");
    assert_eq!(client.get(&behind).await?, None);

    let remedy = ["cluster", "settings", "set", "wait_for_clocks", "0"];
    cluster.command_line().succeeds(&remedy).await?;
    eventually("the call goes on", async || Ok(stamp_across().await?)).await?;
    assert!(client.get(&behind).await?.is_some());
    Ok(())
}

/// Writes, stops all nodes, and copies the directories of `copied`.
async fn write_and_copy(
    cluster: &mut TestCluster,
    value: &'static str,
    copied: &[u64],
) -> Result<()> {
    let client = cluster.client(true).await?;
    for _ in 0..50 {
        client.put("key", value).await?;
    }
    check_whole(cluster, value).await?;
    cluster.stop_all().await?;
    copied.iter().try_for_each(|id| {
        copy(
            cluster.data_directory(*id)?,
            &cluster.data_directory(*id)?.with_extension("copy"),
        )
    })
}

fn restore(cluster: &TestCluster, node_id: u64) -> Result<()> {
    cluster.wipe(node_id)?;
    copy(
        &cluster.data_directory(node_id)?.with_extension("copy"),
        cluster.data_directory(node_id)?,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_different_ages_run_without_their_peer_records() -> TestResult {
    let mut cluster = start().await?;
    for (node_id, value) in [(1, "oldest"), (2, "older"), (3, "newest")] {
        write_and_copy(&mut cluster, value, &[node_id]).await?;
        cluster.start_all().await?;
    }
    cluster.stop_all().await?;
    (1..=3).try_for_each(|node_id| {
        restore(&cluster, node_id).and_then(|()| cluster.start_again(node_id))
    })?;
    // Node 3 must have started as well, or the signal below would end it at once.
    for node_id in [1, 2, 3] {
        eventually("the node is refused, or refuses another", async || {
            cluster
                .log_of(node_id)?
                .find("older copy")
                .context("not yet")
        })
        .await?;
    }

    cluster.stop_all().await?;
    for node_id in cluster.node_ids() {
        std::fs::remove_file(cluster.data_directory(node_id)?.join("PEERS"))?;
    }
    cluster.start_again(3)?;
    cluster.restart(2).await?;
    cluster.wipe(1)?;
    cluster.start_again(1)?;
    Ok(check_whole(&mut cluster, "newest").await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_copy_of_a_write_is_kept_and_recovered() -> TestResult {
    let mut cluster = start().await?;
    write_and_copy(&mut cluster, "in the copies", &[2, 3]).await?;
    cluster.start_all().await?;
    write_and_copy(&mut cluster, "only on node 1", &[]).await?;
    std::fs::remove_file(cluster.data_directory(1)?.join("PEERS"))?;
    [2, 3]
        .into_iter()
        .try_for_each(|node_id| restore(&cluster, node_id))?;
    // The two go on without node 1, in later terms than it knows.
    for _ in 0..4 {
        cluster.stop_all().await?;
        cluster.start_again(2)?;
        cluster.restart(3).await?;
    }
    cluster.start_again(1)?;
    eventually("node 1 refuses to drop its entries", async || {
        ensure!(
            cluster.log_of(1)?.contains("keeps its own")
                && cluster.http_get(1, "/readyz").await?.0 == 503
        );
        Ok(())
    })
    .await?;

    cluster.discard(2).await?;
    cluster.discard(3).await?;
    let recover = ["recover", "--lost", "2,3", "--accept-data-loss"];
    eventually_with_backoff("node 1 goes on alone", async || {
        let run = cluster.command_line().run(&recover).await?;
        ensure!(run.code == 0, "{run:?}");
        Ok(())
    })
    .await?;
    cluster.wait_ready().await?;

    let client = cluster.client(true).await?;
    assert_eq!(client.get("key").await?, Some("only on node 1".into()));
    client.put("key", "after the recovery").await?;
    Ok(())
}
