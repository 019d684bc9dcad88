//! Counts a message's receivers. The leader knows no subscribers, so the node with the publisher's
//! connection sends them with the request.

use cirrus_proto::internal::v1::RedisFamily;

use crate::arguments::is;
use crate::context::ELEMENT_WORK;
use crate::{Context, Result, pattern};

/// Returns how many clients get a PUBLISH or an SPUBLISH; `None` if the request does not tell.
pub(crate) fn count_receivers(
    context: &Context<'_, '_>,
    command: &[u8],
    channel: &[u8],
) -> Result<Option<u64>> {
    let Some(audience) = context.audience else {
        return Ok(None);
    };
    let family = if is(command, "spublish") {
        RedisFamily::ShardChannel
    } else {
        RedisFamily::Channel
    };

    let topics = &audience.topics;
    let position = topics.binary_search_by_key(&(family, channel), |topic| {
        (topic.family(), &topic.name[..])
    });
    let mut receivers = match position {
        Ok(index) => topics[index].subscribers,
        Err(_) if audience.is_complete => 0,
        Err(_) => return Ok(None),
    };

    // Patterns do not apply to shard channels.
    if family == RedisFamily::Channel {
        let first_pattern = topics.partition_point(|topic| topic.family() < RedisFamily::Pattern);
        for glob in &topics[first_pattern..] {
            context.spend(ELEMENT_WORK + pattern::cost(&glob.name, channel))?;
            if pattern::matches(&glob.name, channel) {
                receivers += glob.subscribers;
            }
        }
    }
    Ok(Some(receivers))
}
