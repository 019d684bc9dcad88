//! Shards split, on command and by themselves. No request fails, and nothing is lost or seen twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Batch, Client};
use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{
    BatchRequest, IncrementRequest, PipelineRequest, PutRequest, RequestId, ScanRequest,
    ScheduleProcedureRequest, SlotRange, SplitShardsRequest, SqlListRequest, WriteOperation,
    write_operation,
};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::call_request;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::placement::{check_even, check_split, scanned_keys, set};
use cirrus_tests::sql::{database, execute_request, single_integer, statement};
use cirrus_tests::steady_load::SteadyLoad;
use cirrus_tests::tier::size;
use cirrus_tests::wait::eventually;
use futures::future::try_join_all;

/// The steps of a split, by a text that is logged or a file that is renamed.
const STEPS: [&str; 11] = [
    "has begun: an operator",
    "step=Split",
    "split: forks the state",
    "/LIVE",
    "/state-000001",
    "/REPLICA",
    "split: records the replica",
    "split: starts the group",
    "is complete",
    "split: deletes the leftovers",
    "split: has dropped the leftovers",
];

async fn ask_for(client: &Client, shard_count: u32) -> Result<()> {
    client
        .admin()
        .split_shards(SplitShardsRequest {
            shard_count,
            ..Default::default()
        })
        .await?;
    Ok(())
}

async fn wait_for(client: &Client, shard_count: u32) -> Result<()> {
    eventually("the splits are complete", async || {
        check_split(client, shard_count).await
    })
    .await
}

async fn split_to(client: &Client, shard_count: u32) -> Result<()> {
    ask_for(client, shard_count).await?;
    wait_for(client, shard_count).await
}

async fn start(nodes: u64, shards: u32, config: &str) -> Result<(TestCluster, Client)> {
    let cluster = TestCluster::start(ClusterOptions {
        nodes,
        shards,
        config: config.to_owned(),
        ..Default::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    Ok((cluster, client))
}

/// Writes keys with the prefix `kept-`, and returns them in order.
async fn fill(client: &Client, count: usize, value_bytes: usize) -> Result<Vec<String>> {
    let keys: Vec<String> = (0..count).map(|nth| format!("kept-{nth:05}")).collect();
    for chunk in keys.chunks(20) {
        let value = || {
            std::iter::repeat_with(rand::random::<u128>)
                .take(value_bytes / 16)
                .flat_map(u128::to_le_bytes)
                .collect()
        };
        let put = |key: &String| {
            client.raw().send(PutRequest {
                key: key.clone().into(),
                value: value(),
                ttl_ms: 3_600_000,
                ..Default::default()
            })
        };
        try_join_all(chunk.iter().map(put)).await?;
    }
    Ok(keys)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: 192 replicas"]
async fn from_8_shards_to_64_with_a_kill_at_each_step() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 8,
        faults: true,
        ..Default::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    let keys = fill(&client, 500, 16).await?;
    let load = SteadyLoad::start(&cluster).await?;
    for (step, shard_count) in STEPS.into_iter().zip(9..) {
        cluster.kill_at(step)?;
        ask_for(&client, shard_count).await?;
        let node_id = cluster.killed().await.context(step)?;
        cluster.restart(node_id).await.context(step)?;
        wait_for(&client, shard_count).await.context(step)?;
    }
    for shard_count in [32, 48, 64] {
        split_to(&client, shard_count).await?;
    }
    load.check(&cluster).await?;
    assert_eq!(scanned_keys(&client, "kept-").await?, keys);
    let status = eventually("the leaders are even", async || {
        check_even(&client, &[1, 2, 3]).await
    })
    .await?;
    assert!(
        status
            .shards
            .iter()
            .flat_map(|shard| &shard.slots)
            .all(|slots| slots.last - slots.first == 255)
    );
    cluster.identical_replicas(vec![]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scans_lists_databases_and_request_ids_go_on_across_splits() -> TestResult {
    let (mut cluster, client) = start(1, 1, "[limits]\nscan_page_pairs = 8").await?;
    let keys = fill(&client, 200, 64 << 10).await?;
    let node = cluster.node(1)?;
    let users: BTreeSet<String> = (0..40).map(|nth| format!("user{nth}")).collect();
    let request_id = |user: &String| {
        Some(RequestId {
            client_id: user.clone().into(),
            sequence: 1,
            ..Default::default()
        })
    };
    for user in &users {
        client
            .raw()
            .send(execute_request(
                database(user, "notes"),
                vec![statement("CREATE TABLE t AS SELECT 7 AS n", [])],
            ))
            .await?;
        node.increment(user, 1, request_id(user)).await?;
    }
    // The scan stands still after some megabytes, until its pages are read.
    let mut scan = node
        .key_value
        .clone()
        .scan(ScanRequest {
            prefix: "kept-".into(),
            ..Default::default()
        })
        .await?
        .into_inner();
    let mut list = SqlListRequest {
        page_size: 7,
        ..Default::default()
    };
    let mut listed = Vec::new();
    let mut scanned = Vec::new();
    let mut shard_counts = [3, 6].into_iter();
    while listed.is_empty() || !list.page_token.is_empty() {
        let page = client.admin().list_databases(list.clone()).await?;
        listed.extend(
            page.databases
                .into_iter()
                .filter_map(|info| info.database)
                .map(|database| database.user),
        );
        list.page_token = page.next_page_token;
        if let Some(shard_count) = shard_counts.next() {
            split_to(&client, shard_count).await?;
        }
    }
    while let Some(page) = scan.message().await? {
        scanned.extend(page.pairs.into_iter().map(|pair| pair.key));
    }
    assert!(
        cluster.metric(1, "cirrus_requests_rerouted_total").await? > 0.0,
        "the scan ended before the first split"
    );
    listed.sort();
    assert_eq!(listed, Vec::from_iter(users.clone()));
    assert_eq!(scanned, keys);
    eventually("the leftovers have freed their space", async || {
        let bytes: u64 = cluster
            .status()
            .await?
            .shards
            .iter()
            .map(|shard| shard.state_disk_bytes)
            .sum();
        ensure!(bytes < 16 << 20, "{bytes} bytes");
        Ok(())
    })
    .await?;

    cluster.kill9(1).await?;
    cluster.restart(1).await?;
    for user in &users {
        assert_eq!(
            cluster
                .node(1)?
                .increment(user, 1, request_id(user))
                .await?,
            1,
            "{user} counted twice"
        );
        let found = client
            .raw()
            .send(execute_request(
                database(user, "notes"),
                vec![statement("SELECT n FROM t", [])],
            ))
            .await?;
        assert_eq!(single_integer(&found.results[0])?, 7);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_whose_keys_were_separated_still_gets_its_reply() -> TestResult {
    let (cluster, client) = start(1, 1, "").await?;
    let increment = |key: &'static str| WriteOperation {
        operation: Some(write_operation::Operation::Increment(IncrementRequest {
            key: key.into(),
            delta: 1,
            ..Default::default()
        })),
    };
    let mut node = cluster.node(1)?.key_value;
    let mut send = async |sequence| {
        let request_id = Some(RequestId {
            client_id: "client".into(),
            sequence,
            ..Default::default()
        });
        node.batch(BatchRequest {
            operations: ["foo", "bar"].map(increment).into(),
            request_id,
        })
        .await
        .map(tonic::Response::into_inner)
    };
    let first = send(1).await?;
    split_to(&client, 2).await?;
    assert_eq!(send(1).await?, first);
    send(2).await?;
    assert_eq!(
        (client.get("foo").await?, client.get("bar").await?),
        (Some("2".into()), Some("2".into()))
    );
    Ok(())
}

/// Increments 16 keys through one pipeline, with many requests in flight, and checks each sum.
async fn count_in_order(client: &Client, address: String, ends: &AtomicBool) -> Result<()> {
    let (sender, mut receiver) = client.raw().pipeline_to(&address).await?;
    let mut answers = BTreeMap::new();
    for id in (0..u64::MAX).take_while(|_| !ends.load(Ordering::Relaxed)) {
        let increment = IncrementRequest {
            key: format!("{address}-{}", id % 16).into(),
            delta: 1,
            ..Default::default()
        };
        sender
            .send(PipelineRequest {
                id,
                request: Some(Request::Increment(increment)),
                unordered: None,
            })
            .await?;
        if id >= 64 {
            let answer = receiver
                .receive()
                .await?
                .context("the pipeline has ended")?;
            answers.insert(answer.id, answer.response);
        }
    }
    drop(sender);
    while let Some(answer) = receiver.receive().await? {
        answers.insert(answer.id, answer.response);
    }
    for (id, answer) in answers {
        let is_right =
            matches!(&answer, Some(Response::Increment(sum)) if sum.value == id as i64 / 16 + 1);
        ensure!(is_right, "request {id} through {address} got {answer:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelines_keep_their_order_and_fail_no_request() -> TestResult {
    // No request may fail, so no election may happen.
    let timeouts = [
        ("CIRRUS_REPLICATION_ELECTION_MIN_MS", "2000"),
        ("CIRRUS_REPLICATION_ELECTION_MAX_MS", "3000"),
    ];
    let environment = timeouts
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
    let cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        environment,
        ..Default::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    let ends = AtomicBool::new(false);
    let counting = try_join_all(
        cluster
            .endpoints()
            .into_iter()
            .map(|address| count_in_order(&client, address, &ends)),
    );
    let splitting = async {
        split_to(&client, 4).await?;
        eventually("the leaders are even", async || {
            check_even(&client, &[1, 2, 3]).await
        })
        .await?;
        ends.store(true, Ordering::Relaxed);
        Ok(())
    };
    tokio::try_join!(counting, splitting)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_shard_and_a_busy_one_split_by_themselves_but_not_for_one_hash_tag() -> TestResult {
    let (cluster, client) = start(1, 3, "").await?;
    let keys_in = |shard_id| {
        (0..u32::MAX)
            .map(|nth| format!("k{nth}"))
            .filter(move |key| SlotRange::at_founding(shard_id, 3).has_key(key.as_bytes()))
    };
    let tag = keys_in(3).next().context("a tag")?;
    for key in keys_in(1)
        .take(40)
        .flat_map(|key| [format!("{{{tag}}}{key}"), key])
    {
        let mut value = vec![0_u8; 32 << 10];
        rand::fill(value.as_mut_slice());
        client.put(key, value).await?;
    }
    client
        .admin()
        .upload_library(
            "work",
            "function spin() local t = os.clock() while os.clock() - t < 0.005 do end return 0 end",
        )
        .await?;
    set(&client, "split_mib", 1).await?;
    set(&client, "split_busy_percent", 1).await?;
    // Other tests may use all processors.
    set(&client, "split_idle_percent", 0).await?;
    // A shard counts as busy only if both of its halves are, so the keys alternate between them.
    let is_lower = |key: &String| SlotRange::at_founding(1, 2).has_key(key.as_bytes());
    let upper_keys = keys_in(2).filter(|key| !is_lower(key));
    let mut busy = keys_in(2)
        .filter(is_lower)
        .zip(upper_keys)
        .flat_map(|(lower, upper)| [lower, upper]);
    eventually("two shards have split", async || {
        for key in busy.by_ref().take(8) {
            client
                .raw()
                .send(call_request("work.spin", &key, &[]))
                .await?;
        }
        // With this pause, the calls still take several times the 1 % that counts as busy.
        tokio::time::sleep(Duration::from_millis(size(500, 0))).await;
        check_split(&client, 5).await
    })
    .await?;
    let events = cluster
        .command_line()
        .succeeds(&["cluster", "events", "--limit", "1000"])
        .await?;
    assert!(
        events.contains("shard 1: the split into shard 4 has begun: it is larger than 1 MiB"),
        "{events}"
    );
    assert!(
        events.contains("shard 2: the split into shard 5 has begun: it is busy"),
        "{events}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_refuses_waits_and_cancels() -> TestResult {
    let (mut cluster, client) = start(3, 1, "").await?;
    let cirrus = cluster.command_line();
    assert!(
        cirrus
            .succeeds(&["cluster", "split", "1"])
            .await?
            .contains("has 2 data shards")
    );
    eventually("a key of the upper half is in the new shard", async || {
        let found = cirrus.json(&["cluster", "locate", "foo"]).await?;
        ensure!(found["slot"] == 12182 && found["shard_id"] == 2, "{found}");
        Ok(())
    })
    .await?;
    for (argument, refusal) in [
        ("--to=1", "cannot be merged"),
        ("--to=1025", "2 to 1024, not 1025"),
        ("3", "1 to 2, not 3"),
    ] {
        assert!(
            cirrus
                .fails(&["cluster", "split", argument])
                .await?
                .contains(refusal),
            "{argument}"
        );
    }
    let repeated = client
        .admin()
        .split_shards(SplitShardsRequest {
            shard_id: 1,
            shard_count: 2,
            ..Default::default()
        })
        .await?;
    assert_eq!(repeated.plan.context("no plan")?.splits, []);

    cluster.kill9(3).await?;
    eventually("the splits wait", async || {
        let run = cirrus
            .run(&["cluster", "split", "--to", "4", "--no-wait"])
            .await?;
        ensure!(run.output.contains("waits: node 3 is down"), "{run:?}");
        Ok(())
    })
    .await?;
    eventually("the status shows the waiting split", async || {
        ensure!(
            cirrus
                .succeeds(&["status"])
                .await?
                .contains("waits: node 3 is down")
        );
        Ok(())
    })
    .await?;
    assert!(
        cirrus
            .succeeds(&["cluster", "split", "--cancel"])
            .await?
            .contains("has 2 data shards")
    );
    // A node that has lost its disk gets the new shard as well.
    cluster.wipe(3)?;
    cluster.start_again(3)?;
    cluster.wait_ready().await?;
    assert_eq!(cluster.identical_replicas(vec![]).await?.len(), 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_goes_on_when_a_split_separates_its_keys() -> TestResult {
    let (cluster, client) = start(1, 1, "").await?;
    client
        .admin()
        .upload_library(
            "work",
            "function run(one, other) kv.incr(one) return kv.incr(other) end",
        )
        .await?;
    client
        .admin()
        .schedule_procedure(schedule_of_two_halves())
        .await?;
    split_to(&client, 2).await?;
    let before = client.increment("bar", 0).await?;
    eventually("the schedule changes both keys", async || {
        let counts = client
            .batch(Batch::new().increment("foo", 0).increment("bar", 0))
            .await?;
        assert_eq!(counts[0], counts[1]);
        ensure!(client.increment("bar", 0).await? > before + 1);
        Ok(())
    })
    .await?;
    assert!(
        !cluster
            .command_line()
            .succeeds(&["status"])
            .await?
            .contains("nightly")
    );
    Ok(())
}

fn schedule_of_two_halves() -> ScheduleProcedureRequest {
    ScheduleProcedureRequest {
        name: "nightly".into(),
        procedure: "work.run".into(),
        key: "foo".into(),
        more_keys: vec!["bar".into()],
        every_ms: 100,
        ..Default::default()
    }
}
