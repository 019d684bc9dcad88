//! Names nodes and shards in messages for people, and makes the usual failures of such messages.

use cirrus_proto::{Failure, Reason};

/// Returns the failure of a node that does not fit its cluster or its data directory.
pub(crate) fn conflict(text: String) -> Failure {
    Failure::new(Reason::NodeConflict, text)
}

/// Formats node ids as "node 1" or "nodes 1 and 4".
pub(crate) fn named_nodes(ids: &[u64]) -> String {
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", listed(ids))
}

/// Formats a list of ids as "1, 4 and 7".
pub(crate) fn listed(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    match &ids[..] {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        ids => ids.concat(),
    }
}

/// Names shards in a sentence, as "shard 4" or "shards 1, 4 and 7". Shortens a long list.
pub(crate) fn named_shards(shard_ids: &[u32]) -> String {
    const NAMED_MAX: usize = 12;
    let ids: Vec<u64> = shard_ids
        .iter()
        .take(NAMED_MAX)
        .map(|id| u64::from(*id))
        .collect();
    let listed = listed(&ids);
    match shard_ids.len() {
        1 => format!("shard {listed}"),
        ..=NAMED_MAX => format!("shards {listed}"),
        count => format!("{count} shards (among them {listed})"),
    }
}

/// Like [`named_shards`], but returns `None` if there are none.
pub(crate) fn name_if_any(shard_ids: &[u32]) -> Option<String> {
    if shard_ids.is_empty() {
        return None;
    }
    Some(named_shards(shard_ids))
}
