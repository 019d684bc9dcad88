//! Compares the replicas of shards.

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{VerifyOutcome, VerifyRequest, VerifyResponse};

/// Compares the replicas of these shards, or of all if the list is empty.
pub async fn verify(client: &Client, shard_ids: Vec<u32>) -> Result<Vec<VerifyResponse>> {
    let mut shards = Vec::new();
    client
        .admin()
        .verify(
            VerifyRequest {
                shard_ids,
                bytes_per_second: 0,
            },
            |shard| shards.push(shard),
        )
        .await?;
    Ok(shards)
}

/// Like [`verify`], but fails unless exactly these nodes were compared, and their replicas are
/// identical.
pub async fn verify_identical(
    client: &Client,
    shard_ids: Vec<u32>,
    node_ids: &[u64],
) -> Result<Vec<VerifyResponse>> {
    let shards = verify(client, shard_ids).await?;
    for shard in &shards {
        ensure!(
            shard.outcome() == VerifyOutcome::Identical,
            "replicas are not the same: {shard:?}"
        );
        let nodes: Vec<u64> = shard
            .replicas
            .iter()
            .map(|replica| replica.node_id)
            .collect();
        ensure!(
            nodes == node_ids,
            "nodes {nodes:?} were compared: {shard:?}"
        );
        let first = &shard.replicas[0];
        let same = shard
            .replicas
            .iter()
            .all(|one| one.hash == first.hash && one.keys == first.keys);
        ensure!(
            same && shard.log_index > 0 && first.hash.len() == 32,
            "{shard:?}"
        );
    }
    Ok(shards)
}
