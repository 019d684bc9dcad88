//! What a Redis port and a shard's leader both take for a batch.

use crate::internal::v1::RedisJob;
use crate::v1::RedisRoute;

/// Whether a Redis port has joined several units in the request with this route and these jobs. A
/// kill only takes such a batch apart: the port sends its units again separately.
pub fn is_redis_batch<'j>(route: RedisRoute, jobs: impl IntoIterator<Item = &'j RedisJob>) -> bool {
    let unit_count: u32 = jobs.into_iter().map(|job| job.unit_count).sum();
    route == RedisRoute::Batched && unit_count > 1
}
