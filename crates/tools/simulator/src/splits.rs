//! Splits shards while the faults go on, and checks that scans see each key exactly once.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::SplitShardsRequest;
use cirrus_tests::placement::{check_split, scanned_keys};
use cirrus_tests::wait::within;

use crate::host::Settings;
use crate::progress::{PATIENCE, Progress};

const PREFIX: &str = "kept-";

fn unchanging_keys() -> Vec<String> {
    (10..30).map(|nth| format!("{PREFIX}{nth}")).collect()
}

/// Writes keys that nobody changes afterwards, so that only a split can bring them into a new
/// shard.
pub(crate) async fn prepare(client: &Client) -> Result<()> {
    for key in unchanging_keys() {
        within(PATIENCE, "a key is written", async || {
            Ok(client.put(key.clone(), "value").await?)
        })
        .await?;
    }
    Ok(())
}

/// Asks for the splits at random times. Returns after the world has healed, and all splits are
/// complete.
pub(crate) async fn run(client: Client, settings: Settings, progress: Arc<Progress>) -> Result<()> {
    let ask = |shard_count| {
        client.admin().split_shards(SplitShardsRequest {
            shard_count,
            ..Default::default()
        })
    };
    let mut asked = settings.shards;
    let goal = settings.shards + settings.splits;
    while !progress.is_healed.load(Ordering::Relaxed) {
        // Any request may fail during a fault.
        if asked < goal && rand::random_ratio(1, 8) && ask(asked + 1).await.is_ok() {
            asked += 1;
        }
        if let Ok(found) = scanned_keys(&client, PREFIX).await {
            ensure!(found == unchanging_keys(), "a scan found {found:?}");
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    within(PATIENCE, "the splits are complete", async || {
        ask(goal).await?;
        check_split(&client, goal).await
    })
    .await?;
    let found = within(PATIENCE, "the keys are scanned", async || {
        scanned_keys(&client, PREFIX).await
    })
    .await?;
    ensure!(found == unchanging_keys(), "the last scan found {found:?}");
    Ok(())
}
