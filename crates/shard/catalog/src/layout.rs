//! Stores the layout, which says where the replicas should be: a `StoredLayout` under the key
//! `layout`.

use std::time::Duration;

use bytes::Bytes;
use cirrus_kv::{Transaction, View};
use cirrus_proto::internal::v1::{self as pb, StoredLayout, Table, reply};
use cirrus_proto::{Failure, Reason, feature_level, settings};
use prost::Message as _;

use super::cluster::{CLUSTER_KEY, new_history_id, node_key};
use super::reads::{Committed, Reads, decode};
use super::{backups, events};

const LAYOUT_KEY: &[u8] = b"layout";
/// Maximum size of a change, in bytes. A layout takes about 15 bytes for each shard.
const CHANGE_BYTES_MAX: usize = 256 * 1024;

pub(super) fn read(catalog: &dyn Reads) -> Result<StoredLayout, Failure> {
    decode("layout", catalog.get(LAYOUT_KEY)?.unwrap_or_default())
}

/// Returns the layout. It is empty until the catalog's leader has stored one.
///
/// # Errors
/// INTERNAL if the stored data is unreadable.
pub fn layout(view: &dyn View) -> Result<StoredLayout, Failure> {
    read(&Committed(view))
}

/// Replaces the layout, records the events, and deletes the entries of removed nodes. Fails with
/// NOT_READY if the change is based on an earlier layout.
pub fn change_layout(
    command: &pb::ChangeLayout,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let bytes = command.encoded_len();
    if bytes > CHANGE_BYTES_MAX {
        return Err(Failure::too_large(
            Reason::ValueTooLarge,
            "layout",
            bytes,
            CHANGE_BYTES_MAX,
        ));
    }
    let mut layout = command
        .layout
        .clone()
        .ok_or_else(|| Failure::invalid_field("layout", "is missing"))?;
    let before = read(transaction)?;
    if layout.version != before.version {
        let failure = Failure::new(Reason::NotReady, "another change to the cluster came first");
        return Err(failure.retry_after(Duration::from_millis(20)));
    }
    let stored = Reads::get(transaction, CLUSTER_KEY)?;
    let stored =
        stored.ok_or_else(|| Failure::new(Reason::NotReady, "the cluster is being created"))?;
    let cluster: pb::StoredCluster = decode("cluster entry", stored)?;
    check_splits(&layout, &before, cluster.shard_count)?;
    let feature_level = raised_feature_level(&cluster, command.feature_level)?;
    // Two groups of survivors may each be recovered, and then count the same number of recoveries.
    let history_id = if layout.recoveries() == before.recoveries() {
        cluster.history_id
    } else {
        new_history_id()
    };
    let changed = pb::StoredCluster {
        feature_level,
        history_id,
        ..cluster.clone()
    };
    if changed != cluster {
        transaction.write(
            Table::Catalog,
            Bytes::from_static(CLUSTER_KEY),
            changed.encode_to_vec().into(),
        )?;
    }
    check(&layout, &before, transaction)?;
    for node_id in &layout.removed_node_ids[before.removed_node_ids.len()..] {
        transaction.remove(Table::Catalog, node_key(*node_id))?;
    }
    events::record(&command.events, transaction)?;
    if layout.recoveries() != before.recoveries() {
        backups::stop_after_recovery(layout.recoveries(), transaction)?;
    }
    layout.version += 1;
    transaction.write(
        Table::Catalog,
        Bytes::from_static(LAYOUT_KEY),
        layout.encode_to_vec().into(),
    )?;
    Ok(reply::Kind::Done(pb::Done {}))
}

fn raised_feature_level(cluster: &pb::StoredCluster, level: u32) -> Result<u32, Failure> {
    let first = feature_level::LAYOUT;
    let last = feature_level::MAX;
    match level.max(cluster.feature_level) {
        raised if (first..=last).contains(&raised) => Ok(raised),
        _ => Err(Failure::invalid_field(
            "feature_level",
            format!("must be {first} to {last}, not {level}"),
        )),
    }
}

/// Checks that the shard map only grows, by the split that was running.
fn check_splits(
    layout: &StoredLayout,
    before: &StoredLayout,
    first_shard_count: u32,
) -> Result<(), Failure> {
    let follows = match (
        layout.splits.strip_prefix(&before.splits[..]),
        before.running_split(),
    ) {
        (Some([]), running) => running.is_none() || running == layout.running_split(),
        (Some([completed]), Some(running)) => *completed == running.shard_id,
        _ => false,
    };
    if !follows
        || layout
            .planned_splits
            .iter()
            .skip(1)
            .any(|split| split.running)
    {
        return Err(Failure::invalid_field(
            "layout",
            "splits run one at a time, and cannot be undone",
        ));
    }
    layout.shard_map(first_shard_count, usize::MAX).map(drop)
}

/// Checks what every reader of the layout relies on.
fn check(layout: &StoredLayout, before: &StoredLayout, catalog: &dyn Reads) -> Result<(), Failure> {
    let invalid = |problem: String| Err(Failure::invalid_field("layout", problem));
    let Some(removed) = layout
        .removed_node_ids
        .strip_prefix(&before.removed_node_ids[..])
    else {
        return invalid("a removed node cannot return".to_owned());
    };
    let is_vacated = |id: &u64| {
        before
            .nodes
            .get(id)
            .is_some_and(|node| node.state().is_leaving())
            && !layout.nodes.contains_key(id)
            && !before
                .shards
                .values()
                .any(|shard| shard.voters.contains(id))
    };
    // A recovery also removes lost nodes whose arrival the catalog has lost.
    let is_unknown = |id: &u64| {
        before.is_recovering() && !before.nodes.contains_key(id) && !layout.nodes.contains_key(id)
    };
    if let Some(node_id) = removed.iter().find(|id| !is_vacated(id) && !is_unknown(id)) {
        return invalid(format!("node {node_id} was not drained before its removal"));
    }
    if !before.nodes.is_empty() && layout.nodes.values().all(|node| node.state().is_leaving()) {
        return invalid("at least one node must stay".to_owned());
    }
    for node_id in layout.nodes.keys() {
        if catalog.get(&node_key(*node_id))?.is_none() {
            return invalid(format!("node {node_id} is not in the cluster"));
        }
    }
    for (shard_id, shard) in &layout.shards {
        let are_nodes = shard.voters.iter().all(|id| layout.nodes.contains_key(id));
        if shard.voters.is_empty() || !are_nodes || !shard.voters.is_sorted_by(|a, b| a < b) {
            return invalid(format!(
                "the voters of shard {shard_id} must be one or more nodes, in ascending order"
            ));
        }
    }
    let mut values = layout.settings.iter().flat_map(|version| &version.values);
    values.try_for_each(|(name, value)| settings::check(name, *value))
}
