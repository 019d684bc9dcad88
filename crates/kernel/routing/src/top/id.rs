//! The ids in the answer to `Cluster.Top`. Each begins with the id of its node.

use cirrus_evaluator::CallId;
use cirrus_proto::Failure;

/// An error quotes at most this much of an invalid id.
const QUOTED_CHARS_MAX: usize = 64;

pub(super) struct ActivityId {
    pub(super) node_id: u64,
    pub(super) local: LocalId,
}

pub(super) enum LocalId {
    /// "1-5-9f", as in the list of running calls.
    Call(CallId),
    /// "1-a9f", which the node's monitor knows.
    Registered(u64),
    /// "1-w5-9f", which the scheduler of shard 5 knows.
    Waiter { shard_id: u32, number: u64 },
}

impl ActivityId {
    pub(super) fn parse(text: &str) -> Result<ActivityId, Failure> {
        Self::try_parse(text).ok_or_else(|| {
            let excerpt: String = text.chars().take(QUOTED_CHARS_MAX).collect();
            Failure::invalid_field(
                "id",
                format!("{excerpt:?} is not a valid id; use an id that `cirrus top` lists"),
            )
        })
    }

    fn try_parse(text: &str) -> Option<ActivityId> {
        let (node_id, rest) = text.split_once('-')?;
        let local = if let Some(number) = rest.strip_prefix('a') {
            LocalId::Registered(u64::from_str_radix(number, 16).ok()?)
        } else if let Some(waiter) = rest.strip_prefix('w') {
            let (shard_id, number) = waiter.split_once('-')?;
            LocalId::Waiter {
                shard_id: shard_id.parse().ok()?,
                number: u64::from_str_radix(number, 16).ok()?,
            }
        } else {
            LocalId::Call(CallId::parse(text).ok()?)
        };
        Some(ActivityId {
            node_id: node_id.parse().ok()?,
            local,
        })
    }
}
