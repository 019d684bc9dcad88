//! Stores the layout, which says where the replicas should be: a `StoredLayout` under the key
//! `layout`.

use std::time::Duration;

use cirrus_kv::{Transaction, View};
use cirrus_proto::internal::v1::{self as pb, StoredLayout, Table, reply};
use cirrus_proto::{Failure, Reason, feature_level, settings};
use prost::Message as _;

use super::cluster::{new_history_id, node_key, read_cluster, write_cluster};
use super::reads::{Committed, Reads, decode, write_message};
use super::{backfills, backups, events};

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
pub(crate) fn change_layout(
    command: &pb::ChangeLayout,
    transaction: &mut Transaction<'_>,
) -> Result<reply::Kind, Failure> {
    let bytes = command.encoded_len();
    Failure::check_size(Reason::ValueTooLarge, "layout", bytes, CHANGE_BYTES_MAX)?;

    let mut layout = command
        .layout
        .clone()
        .ok_or_else(|| Failure::invalid_internal_field("layout", "is missing"))?;
    let before = read(transaction)?;
    // The command carries the version of the layout that its sender has read.
    if layout.version != before.version {
        let failure = Failure::new(
            Reason::NotReady,
            "the cluster configuration changed concurrently; retry the command",
        );
        return Err(failure.retry_after(Duration::from_millis(20)));
    }

    let Some(cluster) = read_cluster(transaction)? else {
        let text = "the cluster is being created; retry shortly";
        return Err(Failure::new(Reason::NotReady, text));
    };
    check_splits(&layout, &before, cluster.shard_count)?;

    let is_recovery = layout.recoveries() != before.recoveries();
    let mut new_cluster = cluster.clone();
    new_cluster.feature_level = raised_feature_level(&cluster, command.feature_level)?;
    if is_recovery {
        // A recovery begins a new history, which gets a random id. The number of recoveries cannot
        // identify it: two groups of survivors may each be recovered, and then have the same
        // number.
        new_cluster.history_id = new_history_id();
    }
    if new_cluster != cluster {
        write_cluster(&new_cluster, transaction)?;
    }

    check_invariants(&layout, &before, transaction)?;
    let newly_removed = &layout.removed_node_ids[before.removed_node_ids.len()..];
    for node_id in newly_removed {
        transaction.remove(Table::Catalog, node_key(*node_id))?;
    }
    events::record(&command.events, transaction)?;
    if is_recovery {
        backups::stop_after_recovery(layout.recoveries(), transaction)?;
        backfills::stop_after_recovery(transaction)?;
    }

    layout.version += 1;
    write_message(LAYOUT_KEY, &layout, transaction)?;
    Ok(reply::Kind::Done(pb::Done {}))
}

/// Returns the cluster's feature level after a request for `requested`. It never falls. Any change
/// raises an older release's level to the lowest one, at which this node already works.
fn raised_feature_level(cluster: &pb::StoredCluster, requested: u32) -> Result<u32, Failure> {
    let last = feature_level::MAX;
    let raised = requested.max(cluster.feature_level).max(feature_level::MIN);
    if raised > last {
        let problem = format!("must be at most {last}, not {requested}");
        return Err(Failure::invalid_field("feature_level", problem));
    }
    Ok(raised)
}

/// Checks that the shard map only grows, by the split that was running.
fn check_splits(
    layout: &StoredLayout,
    before: &StoredLayout,
    first_shard_count: u32,
) -> Result<(), Failure> {
    // Only the first of the planned splits may run.
    let mut later_splits = layout.planned_splits.iter().skip(1);
    if !continues_splits(layout, before) || later_splits.any(|split| split.running) {
        return Err(Failure::invalid_field(
            "layout",
            "shard splits must run one at a time, and cannot be undone; see the planned splits \
             with `cirrus cluster plan`",
        ));
    }

    // Building the map with all planned splits proves that each of them is possible.
    layout.shard_map(first_shard_count, usize::MAX)?;
    Ok(())
}

/// Whether the layout keeps all complete splits, and either keeps or completes the running one.
fn continues_splits(layout: &StoredLayout, before: &StoredLayout) -> bool {
    let Some(newly_completed) = layout.splits.strip_prefix(&before.splits[..]) else {
        return false;
    };
    let Some(running) = before.running_split() else {
        return newly_completed.is_empty();
    };

    match newly_completed {
        [] => layout.running_split() == Some(running),
        [shard_id] => *shard_id == running.shard_id,
        _ => false,
    }
}

/// Checks what every reader of the layout relies on.
fn check_invariants(
    layout: &StoredLayout,
    before: &StoredLayout,
    catalog: &dyn Reads,
) -> Result<(), Failure> {
    check_removals(layout, before)?;
    check_nodes(layout, before, catalog)?;
    check_voters(layout)?;

    for (name, value) in layout.settings.iter().flat_map(|version| &version.values) {
        settings::check(name, *value)?;
    }
    Ok(())
}

/// Checks that removed nodes stay removed, and that only drained or lost nodes join them.
fn check_removals(layout: &StoredLayout, before: &StoredLayout) -> Result<(), Failure> {
    let removed_before = &before.removed_node_ids[..];
    let Some(newly_removed) = layout.removed_node_ids.strip_prefix(removed_before) else {
        return Err(invalid_layout(
            "a removed node cannot rejoin the cluster under the same id; get a new id with `cirrus \
             cluster add`"
                .to_owned(),
        ));
    };

    for node_id in newly_removed {
        if layout.nodes.contains_key(node_id) || !may_be_removed(*node_id, before) {
            let problem = format!(
                "node {node_id} was not drained before its removal; run `cirrus cluster drain` \
                 first"
            );
            return Err(invalid_layout(problem));
        }
    }
    Ok(())
}

/// Whether a node is leaving, and is no longer a voter of any shard.
fn may_be_removed(node_id: u64, layout: &StoredLayout) -> bool {
    let Some(node) = layout.nodes.get(&node_id) else {
        // A recovery may remove a node that the layout does not list, since the catalog may have
        // lost the entry that added it.
        return layout.is_recovering();
    };

    let is_voter = layout
        .shards
        .values()
        .any(|shard| shard.voters.contains(&node_id));
    node.state().is_leaving() && !is_voter
}

/// Checks that a node stays, and that all nodes of the layout are registered.
fn check_nodes(
    layout: &StoredLayout,
    before: &StoredLayout,
    catalog: &dyn Reads,
) -> Result<(), Failure> {
    let all_are_leaving = layout.nodes.values().all(|node| node.state().is_leaving());
    if all_are_leaving && !before.nodes.is_empty() {
        return Err(invalid_layout(
            "at least one node must stay in the cluster; add another node first".to_owned(),
        ));
    }

    for node_id in layout.nodes.keys() {
        if catalog.get(&node_key(*node_id))?.is_none() {
            let problem =
                format!("node {node_id} is not in the cluster; `cirrus status` lists the nodes");
            return Err(invalid_layout(problem));
        }
    }
    Ok(())
}

fn check_voters(layout: &StoredLayout) -> Result<(), Failure> {
    for (shard_id, shard) in &layout.shards {
        let are_nodes = shard.voters.iter().all(|id| layout.nodes.contains_key(id));
        let are_ascending = shard.voters.is_sorted_by(|a, b| a < b);
        if shard.voters.is_empty() || !are_nodes || !are_ascending {
            return Err(invalid_layout(format!(
                "the voters of shard {shard_id} must be one or more nodes, in ascending order; \
                 this is a bug in Cirrus, please report it"
            )));
        }
    }
    Ok(())
}

fn invalid_layout(problem: String) -> Failure {
    Failure::invalid_field("layout", problem)
}
