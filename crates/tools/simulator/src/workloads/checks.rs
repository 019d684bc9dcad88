//! Checks of the whole cluster, for the end of a run and after a recovery.

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::VerifyOutcome;
use cirrus_tests::replicas::verify;
use cirrus_tests::wait::within;

use crate::progress::PATIENCE;

/// Checks that all replicas have the same data. Repeats a comparison only if replicas were missing.
pub(crate) async fn check_replicas(client: &Client, replicas_min: usize) -> Result<()> {
    let different = within(PATIENCE, "all replicas are compared", async || {
        let shards = verify(client, Vec::new()).await?;
        if let Some(different) = shards
            .iter()
            .find(|shard| shard.outcome() == VerifyOutcome::Different)
        {
            return Ok(Some(different.clone()));
        }
        for shard in shards {
            ensure!(
                shard.replicas.len() >= replicas_min && shard.outcome() == VerifyOutcome::Identical,
                "{shard:?}"
            );
        }
        Ok(None)
    })
    .await?;

    if let Some(shard) = different {
        bail!("the replicas differ: {shard:?}");
    }
    Ok(())
}

/// Checks that every shard accepts new data again.
pub(crate) async fn check_writes(client: &Client) -> Result<()> {
    within(PATIENCE, "the shard map is read", async || {
        Ok(client.raw().refresh().await?)
    })
    .await?;
    for (shard_id, slots) in client.raw().shard_map().context("no shard map")?.shards() {
        let mut keys = (0..u32::MAX).map(|nth| format!("last-{nth}"));
        let key = keys
            .find(|key| slots.has_key(key.as_bytes()))
            .context("a key")?;
        let what = format!("shard {shard_id} accepts a write");
        within(PATIENCE, &what, async || {
            Ok(client.put(key.clone(), "value").await?)
        })
        .await?;
    }
    Ok(())
}
