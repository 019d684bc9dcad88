//! With the library `outbox`, an order changes the customer's shard and the item's shard exactly once, although every message arrives
//! twice.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use anyhow::{Context as _, Result};
use cirrus_client::Client;
use cirrus_client::v1::{CallRequest, LuaValue, ScanRequest};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use futures::TryStreamExt as _;
use serde_json::Value;

fn read(file: &str) -> Result<String> {
    Ok(std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file))?)
}

/// Returns the source of orders.lua from docs/procedures.md.
fn example() -> Result<String> {
    let page = read("docs/procedures.md")?;
    let start = page.find("-- orders.lua\n").context("the page has no orders.lua")?;
    let end = page[start..].find("```").context("a block without an end")?;
    Ok(page[start..start + end].to_owned())
}

async fn call(client: &Client, procedure: &str, key: &str, values: Vec<LuaValue>) -> Result<()> {
    let request = CallRequest {
        procedure: procedure.to_owned(),
        key: key.to_owned().into(),
        values,
        typed_result: true,
        ..Default::default()
    };
    client.raw().send(request).await?;
    Ok(())
}

/// Delivers each waiting message twice, by calling the procedure that it names. In practice, this happens if the program that delivers
/// messages dies before it deletes a delivered one. Returns the number of messages.
async fn deliver(client: &Client) -> Result<usize> {
    let waiting = client.raw().scan(ScanRequest { prefix: "outbox:".into(), ..Default::default() });
    let waiting: Vec<_> = waiting.try_collect().await?;
    for pair in &waiting {
        let message: Value = serde_json::from_slice(&pair.value)?;
        let id = std::str::from_utf8(&pair.key)?.rsplit(':').next().context("an id")?.to_owned();
        let value = cirrus_client::json::from_json(&message["value"]).map_err(anyhow::Error::msg)?;
        let (procedure, to) =
            (message["procedure"].as_str().context("a name")?, message["to"].as_str().context("a key")?);
        for _ in 0..2 {
            call(client, procedure, to, vec![id.clone().into(), value.clone()]).await?;
        }
        client.delete(pair.key.clone()).await?;
    }
    Ok(waiting.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn though_its_messages_arrive_twice() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions { nodes: 1, shards: 8, ..Default::default() }).await?;
    let client = cluster.client(true).await?;
    client.admin().upload_library("outbox", read("crates/devtools/src/outbox.luau")?).await?;
    client.admin().upload_library("orders", example()?).await?;
    client.put("shoes", "5").await?;
    for (customer, order, pieces) in [("ada", "o1", 3), ("bob", "o2", 4), ("eve", "o3", 2)] {
        call(&client, "orders.place", customer, vec![order.into(), "shoes".into(), pieces.into()]).await?;
    }
    assert_eq!((deliver(&client).await?, deliver(&client).await?, deliver(&client).await?), (3, 3, 0));
    let value = async |key: &str| anyhow::Ok(String::from_utf8(client.get(key).await?.unwrap_or_default().to_vec())?);
    let mut sold = 0;
    for (order, pieces) in [("{ada}:o1", 3), ("{bob}:o2", 4), ("{eve}:o3", 2)] {
        match &*value(order).await? {
            "confirmed" => sold += pieces,
            other => assert_eq!(other, "sold out"),
        }
    }
    assert_eq!(value("shoes").await?, (5 - sold).to_string());
    assert!(sold > 0);
    Ok(())
}
