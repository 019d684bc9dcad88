//! Looks up shards in a cluster's status, and finds keys that belong to them.

use anyhow::{Context as _, Result};
use cirrus_proto::routing;
use cirrus_proto::v1::{ShardStatus, StatusResponse};

/// Returns the shard that holds a key, according to the slots in the cluster's status.
pub fn shard_of(status: &StatusResponse, key: &str) -> Result<u32> {
    let slot = u32::from(routing::slot(key.as_bytes()));
    let holds = |shard: &&ShardStatus| {
        shard
            .slots
            .iter()
            .any(|range| (range.first..=range.last).contains(&slot))
    };
    Ok(status
        .shards
        .iter()
        .find(holds)
        .with_context(|| format!("no shard holds slot {slot}"))?
        .shard_id)
}

/// Returns a shard's part of a node's status.
pub fn shard_status(status: &StatusResponse, shard_id: u32) -> Result<&ShardStatus> {
    let named = |shard: &&ShardStatus| shard.shard_id == shard_id;
    status
        .shards
        .iter()
        .find(named)
        .with_context(|| format!("shard {shard_id} is not in the status"))
}

/// Returns the first `count` of the keys `name-0`, `name-1`, … that are in one shard.
pub fn keys_of_shard(
    status: &StatusResponse,
    shard_id: u32,
    name: &str,
    count: usize,
) -> Vec<String> {
    let keys = (0..1_000_000u32).map(|number| format!("{name}-{number}"));
    keys.filter(|key| shard_of(status, key).is_ok_and(|shard| shard == shard_id))
        .take(count)
        .collect()
}
