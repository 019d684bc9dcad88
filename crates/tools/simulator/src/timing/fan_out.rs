//! Checks that one user's messages to many users of other shards travel in batches, and still
//! arrive once and in order, whatever their handlers do, and through failovers and splits.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{ListTimersRequest, SplitShardsRequest};
use cirrus_tests::node_client::call_request;
use cirrus_tests::wait::within;

use super::cluster::{Cluster, NODES};

const LIBRARY: &str = include_str!("fan_out.lua");
const FOLLOWERS: u64 = 300;
/// If each message had log entries of its own, it would need two or more.
const MESSAGES_PER_ENTRY_MIN: u64 = 4;
/// The texts of the posts whose order is checked.
const TEXTS: [&str; 3] = ["a", "b", "c"];
/// A quarter of the 900 runs of `raffle` win, give or take four standard deviations. If the runs
/// that a batch discards drew again, only a sixteenth would.
const WINNERS: RangeInclusive<u64> = 173..=277;
const FAULT_COUNT: usize = 6;
const FAULT_DELAY_MAX_MS: u64 = 60;
const DELIVERY_TIME: Duration = Duration::from_secs(300);

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    let uploader = client.clone();
    cluster.block_on(async move { uploader.admin().upload_library("blog", LIBRARY).await })??;

    share_entries(cluster, &client)?;
    for handler in ["quote", "scan", "insert", "flaky", "relay", "raffle"] {
        let outcome = cluster.block_on(keep_order(client.clone(), handler))?;
        outcome.with_context(|| format!("with the handler {handler}"))?;
    }
    cluster.block_on(keep_odds(client.clone()))??;
    cluster.block_on(draw_anew(client.clone()))??;
    survive_faults(cluster, &client)
}

fn share_entries(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let entries_before = log_entries(cluster)?;
    let client = client.clone();
    cluster.block_on(async move {
        post(&client, "plain", "0").await?;
        await_deliveries(&client).await
    })??;

    let entries = log_entries(cluster)? - entries_before;
    let result = format!("{FOLLOWERS} messages have taken {entries} log entries");
    cluster.note(&result);
    ensure!(entries * MESSAGES_PER_ENTRY_MIN <= FOLLOWERS, "{result}");
    Ok(())
}

/// Posts again and again, while earlier posts are still under way.
async fn keep_order(client: Client, handler: &str) -> Result<()> {
    for text in TEXTS {
        post(&client, handler, text).await?;
    }
    await_deliveries(&client).await?;
    check_traces(&client, handler, &TEXTS.concat()).await
}

async fn keep_odds(client: Client) -> Result<()> {
    let stored = client.get("winners").await?.unwrap_or_default();
    let winners: u64 = std::str::from_utf8(&stored)?.parse()?;
    ensure!(WINNERS.contains(&winners), "{winners} runs have won");
    Ok(())
}

/// Lets the queues run empty between two posts, so that the messages of both have the same ids.
async fn draw_anew(client: Client) -> Result<()> {
    for text in ["a", "b"] {
        post(&client, "draw", text).await?;
        await_deliveries(&client).await?;
    }
    check_traces(&client, "draw", "ab").await
}

/// Ends a node, or splits a shard, shortly after each post.
fn survive_faults(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let mut expected = "0".to_owned();
    for number in 1..=FAULT_COUNT {
        let text = number.to_string();
        expected.push_str(&text);
        let author = client.clone();
        cluster.block_on(async move { post(&author, "plain", &text).await })??;

        let delay_ms = rand::random_range(0..FAULT_DELAY_MAX_MS);
        cluster.run_for(Duration::from_millis(delay_ms))?;
        if number % NODES.len() == 0 {
            cluster.block_on(split(client.clone()))??;
        } else {
            let node_id = NODES[rand::random_range(0..NODES.len())];
            cluster.kill(node_id, rand::random());
            cluster.start_again(&[node_id])?;
        }
    }

    let client = client.clone();
    cluster.block_on(async move {
        await_deliveries(&client).await?;
        check_traces(&client, "plain", &expected).await
    })?
}

async fn split(client: Client) -> Result<()> {
    within(DELIVERY_TIME, "a split is accepted", async || {
        let status = client.admin().status().await?;
        // The list includes the catalog's shard, so this is one more than there are.
        let request = SplitShardsRequest {
            shard_count: status.shards.len() as u32,
            ..SplitShardsRequest::default()
        };
        client.admin().split_shards(request).await?;
        Ok(())
    })
    .await
}

async fn post(client: &Client, handler: &str, text: &str) -> Result<()> {
    let followers = FOLLOWERS.to_string();
    let request = call_request("blog.post", "author", &[handler, &followers, text]);
    client.raw().send(request).await?;
    Ok(())
}

/// Waits until no message is left. A list asks the shards one after another, and so may miss a
/// message that is passed on. That cannot happen again and again.
async fn await_deliveries(client: &Client) -> Result<()> {
    const LISTS_IN_A_ROW: usize = 3;
    within(DELIVERY_TIME, "all messages are delivered", async || {
        for _ in 0..LISTS_IN_A_ROW {
            let waiting = client.raw().send(ListTimersRequest::default()).await?;
            ensure!(waiting.timers.is_empty(), "{:?}", waiting.timers.first());
        }
        Ok(())
    })
    .await
}

async fn check_traces(client: &Client, handler: &str, expected: &str) -> Result<()> {
    for number in 1..=FOLLOWERS {
        let key = format!("{{follower{number}}}/{handler}");
        let trace = client.get(key).await?.unwrap_or_default();
        ensure!(trace == expected, "follower {number} has got {trace:?}");
    }
    Ok(())
}

/// Returns the number of entries that one node has applied, in all shards together.
fn log_entries(cluster: &Cluster) -> Result<u64> {
    let node = cluster.node(NODES[0]).context("the first node is off")?;
    let mut entries = 0;
    for (_, shard) in node.replication().shards() {
        entries += shard.applied_next();
    }
    Ok(entries)
}
