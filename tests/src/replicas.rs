//! Compares the replicas of shards.

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{VerifyOutcome, VerifyRequest, VerifyResponse};

use crate::cluster::TestCluster;
use crate::wait::eventually;

/// Compares the replicas of these shards, or of all if the list is empty.
pub async fn verify(client: &Client, shard_ids: Vec<u32>) -> Result<Vec<VerifyResponse>> {
    let mut shards = Vec::new();
    client.admin().verify(VerifyRequest { shard_ids, bytes_per_second: 0 }, |shard| shards.push(shard)).await?;
    Ok(shards)
}

/// Like [`verify`], but fails unless exactly these nodes were compared, and their replicas are identical.
pub async fn verify_identical(client: &Client, shard_ids: Vec<u32>, node_ids: &[u64]) -> Result<Vec<VerifyResponse>> {
    let shards = verify(client, shard_ids).await?;
    for shard in &shards {
        ensure!(shard.outcome() == VerifyOutcome::Identical, "replicas are not the same: {shard:?}");
        let nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node_id).collect();
        ensure!(nodes == node_ids, "nodes {nodes:?} were compared: {shard:?}");
        let first = &shard.replicas[0];
        let same = shard.replicas.iter().all(|one| one.hash == first.hash && one.keys == first.keys);
        ensure!(same && shard.log_index > 0 && first.hash.len() == 32, "{shard:?}");
    }
    Ok(shards)
}

impl TestCluster {
    /// Checks that all nodes have identical replicas of these shards, or of all if the list is empty.
    ///
    /// # Errors
    /// If replicas differ, or one could not be compared.
    pub async fn identical_replicas(&self, shard_ids: Vec<u32>) -> Result<Vec<VerifyResponse>> {
        // A node may be ready before all others have connected to it again.
        eventually("all nodes reach each other", async || {
            for node_id in self.awake() {
                let status = self.node(node_id)?.status().await?;
                let is_reached = |id| status.node(id).is_some_and(|node| node.reachable);
                ensure!(self.awake().into_iter().all(is_reached), "node {node_id}: {:?}", status.nodes);
            }
            Ok(())
        })
        .await?;
        verify_identical(&self.client(false).await?, shard_ids, &self.node_ids()).await
    }
}
