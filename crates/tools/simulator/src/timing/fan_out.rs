//! Checks that one user's messages to many users of other shards share their log entries, and still
//! arrive once and in order.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::ListTimersRequest;
use cirrus_tests::node_client::call_request;

use super::cluster::{Cluster, NODES};

const FOLLOWERS: u64 = 300;
/// Each follower gets this many messages in a row, if the order is checked.
const POSTS: u64 = 3;
/// If each message had log entries of its own, it would need two or more.
const MESSAGES_PER_ENTRY_MIN: u64 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const LIBRARY: &str = r#"
---@procedure post
function post(author, handler, followers, text)
    for number = 1, tonumber(followers) do
        send("follower" .. number, "blog." .. handler, text)
    end
    return "sent"
end

---@procedure deliver
---@on message
function deliver(follower, text)
    local key = "{" .. follower .. "}/timeline"
    kv.put(key, (kv.get(key) or "") .. text)
end

---@procedure count
---@on message
function count(follower)
    kv.incr("{" .. follower .. "}/unread")
    kv.incr("deliveries")
end
"#;

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?;
    let uploader = client.clone();
    cluster.block_on(async move { uploader.admin().upload_library("blog", LIBRARY).await })??;

    share_entries(cluster, &client)?;
    cluster.block_on(keep_order(client.clone()))??;
    cluster.block_on(share_a_counter(client))?
}

fn share_entries(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let entries_before = log_entries(cluster)?;
    let client = client.clone();
    cluster.block_on(async move {
        post(&client, "deliver", FOLLOWERS, "0").await?;
        await_deliveries(&client).await
    })??;

    let entries = log_entries(cluster)? - entries_before;
    let result = format!("{FOLLOWERS} messages have taken {entries} log entries");
    cluster.note(&result);
    ensure!(entries * MESSAGES_PER_ENTRY_MIN <= FOLLOWERS, "{result}");
    Ok(())
}

/// Posts again and again, while earlier posts are still under way.
async fn keep_order(client: Client) -> Result<()> {
    let mut expected = "0".to_owned();
    for number in 1..=POSTS {
        let text = number.to_string();
        post(&client, "deliver", FOLLOWERS, &text).await?;
        expected.push_str(&text);
    }
    await_deliveries(&client).await?;

    for number in 1..=FOLLOWERS {
        let key = format!("{{follower{number}}}/timeline");
        let timeline = client.get(key).await?.unwrap_or_default();
        ensure!(
            timeline == expected,
            "follower {number} has got {timeline:?}"
        );
    }
    Ok(())
}

/// Delivers messages whose handlers all need one further user, and so cannot run at the same time.
async fn share_a_counter(client: Client) -> Result<()> {
    post(&client, "count", FOLLOWERS, "").await?;
    await_deliveries(&client).await?;

    let deliveries = client.get("deliveries").await?.unwrap_or_default();
    ensure!(
        deliveries == FOLLOWERS.to_string(),
        "{FOLLOWERS} messages were counted as {deliveries:?}"
    );
    Ok(())
}

async fn post(client: &Client, handler: &str, followers: u64, text: &str) -> Result<()> {
    let followers = followers.to_string();
    let request = call_request("blog.post", "author", &[handler, &followers, text]);
    client.raw().send(request).await?;
    Ok(())
}

async fn await_deliveries(client: &Client) -> Result<()> {
    loop {
        let waiting = client.raw().send(ListTimersRequest::default()).await?;
        if waiting.timers.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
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
