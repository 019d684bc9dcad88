//! Counts a shard's votes, for the warnings, for a node that wants to stop, and for a node that
//! returns without its data.

use cirrus_proto::v1::ShardStatus;

/// Returns the number of votes in a shard. A replica that has lost its data still has one.
pub fn voter_count(shard: &ShardStatus) -> usize {
    shard.voters.len() + shard.lost_voters.len()
}

/// Whether the voters that have their data, and whose node ids `counts` accepts, are a majority.
pub fn has_majority(shard: &ShardStatus, counts: impl Fn(u64) -> bool) -> bool {
    let counted = shard.voters.iter().filter(|id| counts(**id));
    counted.count() * 2 > voter_count(shard)
}
