//! Finds what is wrong in the status of a whole cluster, and names the remedy.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_proto::internal::v1::StoredLayout;
use cirrus_proto::settings::{self, REPLACE_AFTER_SECONDS, REPLICATION_FACTOR};
use cirrus_proto::v1::{NodeState, NodeStatus, ShardStatus, StatusResponse};
use cirrus_proto::{CATALOG_SHARD, feature_level};
use cirrus_replication::DiskHealth;

use crate::wording::{listed, named_nodes, named_shards};

/// A node whose system clock differs by more than this from the median of all nodes' clocks uses a
/// corrected time.
const CLOCK_SKEW_MAX_MS: u64 = 500;
const LAG_ENTRIES_MAX: u64 = 10_000;
/// A lock that is older has outlived its transaction's time, and waits for a shard that does not
/// answer.
const LOCK_AGE_MAX_MS: u64 = 5000;
/// A disk that will be full sooner than this is reported.
const DISK_FULL_IN_SECONDS_MIN: u64 = 24 * 60 * 60;

pub(super) fn warnings(status: &StatusResponse, layout: &StoredLayout) -> Vec<String> {
    let mut warnings = [of_links(status), of_shards(status, layout)].concat();
    warnings.extend(of_locks(status));
    for node in &status.nodes {
        warnings.extend(
            [
                of_presence(node, status, layout),
                of_disk(node),
                of_clock(node, status),
                of_flags(node, status),
            ]
            .into_iter()
            .flatten(),
        );
    }
    if status
        .nodes
        .iter()
        .any(|node| node.details.is_none() && node.state() != NodeState::Drained)
    {
        warnings.push(
            "if a node runs but does not answer, its log and its page /readyz say why".to_owned(),
        );
    }
    warnings.extend(of_settings(status));
    for node in &status.nodes {
        let problems = node
            .details
            .iter()
            .flat_map(|details| &details.backup_problems);
        warnings.extend(problems.map(|problem| {
            format!(
                "node {} cannot write backups: {problem}. See `cirrus backup status`",
                node.node_id
            )
        }));
    }
    for (node_id, details) in status
        .nodes
        .iter()
        .filter_map(|node| Some((node.node_id, node.details.as_ref()?)))
    {
        if !details.security_problem.is_empty() {
            warnings.push(format!(
                "node {node_id}: {}. See `cirrus cert status` and `cirrus key status`",
                details.security_problem
            ));
        }
        if details.accepts_plain_despite_tls {
            warnings.push(format!(
                "node {node_id} still lets anybody in without TLS: restart it without --insecure"
            ));
        }
    }
    if layout.restore_token() != 0 {
        warnings.push(
            "the cluster is being restored, and refuses requests. If no `cirrus restore` is \
             running, repeat it"
                .to_owned(),
        );
    }
    if layout.is_recovering() {
        warnings.push(
            "a recovery is not complete, so shards may not serve. If no `cirrus recover` is \
             running, repeat it"
                .to_owned(),
        );
    }
    if layout.paused {
        warnings.push(
            "moves are paused, so no dead node is replaced: `cirrus cluster resume`".to_owned(),
        );
    }
    if status
        .nodes
        .iter()
        .flat_map(|node| &node.details)
        .any(|details| details.feature_level_max > status.feature_level)
    {
        warnings.push("an upgrade is not complete: `cirrus upgrade status`".to_owned());
    }
    if status.node(status.answering_node_id).is_none() {
        warnings.push(format!(
            "node {} is not ready: {}",
            status.answering_node_id, status.not_ready
        ));
    }
    warnings
}

fn of_links(status: &StatusResponse) -> Vec<String> {
    const REMEDY: &str =
        "check the firewalls, routes and names between them, and do not stop a node until then";
    let mut warnings = Vec::new();
    for node in &status.nodes {
        let id = node.node_id;
        let is_mutual = |other: &u64| {
            status
                .node(*other)
                .is_some_and(|other| other.unreached_node_ids.contains(&id))
        };
        let (mutual, one_way): (Vec<u64>, Vec<u64>) =
            node.unreached_node_ids.iter().copied().partition(is_mutual);
        for other in mutual.into_iter().filter(|other| id < *other) {
            warnings.push(format!(
                "the link between nodes {id} and {other} is broken, although both run: {REMEDY}"
            ));
        }
        if !one_way.is_empty() {
            warnings.push(format!(
                "node {id} cannot connect to {}: {REMEDY}",
                named_nodes(&one_way)
            ));
        }
    }
    warnings
}

/// Whether a node has a broken link. Only a node that runs can have one.
fn has_broken_link(node: &NodeStatus, status: &StatusResponse) -> bool {
    let is_unreached = status
        .nodes
        .iter()
        .any(|other| other.unreached_node_ids.contains(&node.node_id));
    is_unreached || !node.unreached_node_ids.is_empty()
}

fn of_shards(status: &StatusResponse, layout: &StoredLayout) -> Vec<String> {
    let those = |is_one: &dyn Fn(&ShardStatus) -> bool| {
        let ids: Vec<u32> = status
            .shards
            .iter()
            .filter(|shard| is_one(shard))
            .map(|shard| shard.shard_id)
            .collect();
        (!ids.is_empty()).then(|| named_shards(&ids))
    };
    let mut warnings = Vec::new();
    // A recovery gives up data, and is no remedy for a majority that runs behind a broken link.
    let is_cut_up = |shard: &ShardStatus| {
        let voters = || shard.voters.iter().filter_map(|id| status.node(*id));
        let running = voters().filter(|node| {
            node.reachable || node.details.is_some() || has_broken_link(node, status)
        });
        voters().any(|node| has_broken_link(node, status))
            && running.count() * 2 > shard.voters.len() + shard.lost_voters.len()
    };
    if let Some(shards) = those(&|shard| shard.leader_node_id == 0 && is_cut_up(shard)) {
        warnings.push(format!(
            "no leader is known for {shards}, so requests fail: repair the broken links"
        ));
    }
    if let Some(shards) = those(&|shard| shard.leader_node_id == 0 && !is_cut_up(shard)) {
        warnings.push(format!(
            "there is no leader for {shards}, so requests fail: if nodes are down, start them. If \
             they are lost: `cirrus recover`"
        ));
    }
    let is_up = |id: &u64| {
        status
            .node(*id)
            .is_some_and(|node| (node.reachable || node.details.is_some()) && !node.disk_failed)
    };
    let is_weakened =
        |shard: &ShardStatus| !shard.lost_voters.is_empty() || !shard.voters.iter().all(is_up);
    if let Some(shards) = those(&|shard| shard.leader_node_id != 0 && is_weakened(shard)) {
        warnings.push(format!(
            "a replica is missing in {shards}: do not stop another node"
        ));
    }
    let wanted = layout.replicas_wanted();
    let is_short =
        |shard: &ShardStatus| (1..wanted).contains(&(shard.voters.len() + shard.lost_voters.len()));
    if let Some(shards) = those(&|shard| shard.shard_id != CATALOG_SHARD && is_short(shard)) {
        warnings.push(format!(
            "there are fewer than {wanted} replicas of {shards}: see `cirrus cluster plan`"
        ));
    }
    let staying = status
        .nodes
        .iter()
        .filter(|node| !node.state().is_leaving())
        .count() as u64;
    let factor = layout.setting(&REPLICATION_FACTOR);
    // Whoever has only ever run a single node knows that it has no replicas.
    if status.nodes.len() + layout.removed_node_ids.len() > 1 && staying < factor {
        warnings.push(format!(
            "the shards have at most {staying} of {factor} replicas: `cirrus cluster add`"
        ));
    }
    for shard in status
        .shards
        .iter()
        .filter(|shard| !shard.problem.is_empty())
    {
        let shard_id = shard.shard_id;
        let node_id = status.answering_node_id;
        if layout
            .shards
            .get(&shard_id)
            .is_none_or(|wanted| wanted.voters.contains(&node_id))
        {
            warnings.push(format!(
                "shard {shard_id} lost its data on node {node_id}: {}",
                shard.problem
            ));
        }
    }
    warnings
}

/// Names no user, since every account may read the warnings.
fn of_locks(status: &StatusResponse) -> Option<String> {
    let old = || {
        status
            .shards
            .iter()
            .filter(|shard| shard.oldest_lock_ms > LOCK_AGE_MAX_MS)
    };
    let seconds = old().map(|shard| shard.oldest_lock_ms).max()? / 1000;
    let shards = named_shards(&old().map(|shard| shard.shard_id).collect::<Vec<_>>());
    Some(format!(
        "a transaction has held a lock in {shards} for {seconds} s, so requests for its users \
         wait. The lock goes once the shard of the transaction's first key answers: start the \
         nodes that are down, and repair broken links"
    ))
}

fn of_presence(
    node: &NodeStatus,
    status: &StatusResponse,
    layout: &StoredLayout,
) -> Option<String> {
    let usable = status
        .nodes
        .iter()
        .filter(|node| node.reachable && node.state() == NodeState::Active)
        .count() as u64;
    let id = node.node_id;
    let is_needed = || {
        status
            .shards
            .iter()
            .any(|shard| shard.leader_node_id == 0 && shard.voters.contains(&id))
    };
    Some(match &node.details {
        _ if !node.refusal.is_empty() => {
            format!(
                "node {id} refuses node {}: {}",
                status.answering_node_id, node.refusal
            )
        }
        None if has_broken_link(node, status) => return None,
        None if is_needed() => {
            format!(
                "node {id} does not answer: start it with its data. No node can be replaced in a \
                 shard without a leader"
            )
        }
        None if status.feature_level < feature_level::LAYOUT => format!(
            "node {id} does not answer: start it. If it is gone, start an empty node with \
             --node-id {id} and --join"
        ),
        None if node.state() == NodeState::Drained => return None,
        None if node.state().is_leaving() => {
            format!("node {id} is leaving, and does not answer: `cirrus cluster plan`")
        }
        None if node.state() == NodeState::Active
            && usable >= layout.setting(&REPLICATION_FACTOR) =>
        {
            format!(
                "node {id} does not answer: start it. Other nodes get its replicas after {} s, or \
                 now with `cirrus cluster drain {id}`",
                layout.setting(&REPLACE_AFTER_SECONDS)
            )
        }
        None if node.replicas == 0 => {
            format!("node {id} does not answer: start it, or `cirrus cluster remove {id}`")
        }
        None => {
            format!(
                "node {id} does not answer: start it, or add a node and `cirrus cluster replace \
                 {id} --with NEW`"
            )
        }
        Some(details) if !details.not_ready.is_empty() => {
            format!("node {id} is not ready: {}", details.not_ready)
        }
        Some(_) if node.lag_entries > LAG_ENTRIES_MAX => {
            format!(
                "node {id} is {} entries behind. If it does not catch up: `cirrus cluster drain \
                 {id}`",
                node.lag_entries
            )
        }
        Some(_) => return None,
    })
}

fn of_flags(node: &NodeStatus, status: &StatusResponse) -> Option<String> {
    let id = node.node_id;
    let details = node.details.as_ref()?;
    if !details.foreign_node.is_empty() {
        return Some(format!(
            "{} belongs to another cluster, and expects one of its nodes at the address of node \
             {id}. If nodes have started without their disks and created this cluster, stop them \
             now: clients write to the wrong cluster",
            details.foreign_node
        ));
    }
    if details.would_found_alone && status.nodes.len() > 1 {
        return Some(format!(
            "node {id} would create a second cluster if it lost its disk: restart it with --join \
             instead of --expect 1"
        ));
    }
    (node.zone.is_empty() && status.nodes.iter().any(|other| !other.zone.is_empty()))
        .then(|| format!("node {id} has no zone, although others have: restart it with --zone"))
}

fn of_disk(node: &NodeStatus) -> Option<String> {
    const REMEDY: &str = "Free some space, or `cirrus cluster add`";
    let id = node.node_id;
    if node.disk_failed {
        return Some(format!(
            "node {id} cannot write its log: repair its disk, and restart it"
        ));
    }
    if has_hung_disk(node) {
        let seconds = node.disk_wait_ms / 1000;
        return Some(format!(
            "the disk of node {id} has not responded for {seconds} s. If it does not recover: \
             `cirrus cluster drain {id}`"
        ));
    }
    if node.disk_low && node.reachable {
        return Some(format!(
            "the disk of node {id} is nearly full: it stores no new data. {REMEDY}"
        ));
    }
    let details = node.details.as_ref()?;
    if !details.new_replica_problem.is_empty() {
        let problem = &details.new_replica_problem;
        return Some(format!(
            "node {id} cannot create a replica ({problem}). Repair that, or `cirrus cluster drain \
             {id}`"
        ));
    }
    if (1..DISK_FULL_IN_SECONDS_MIN).contains(&details.disk_full_in_seconds) {
        let hours = details.disk_full_in_seconds.div_ceil(3600);
        return Some(format!(
            "the disk of node {id} will be full within {hours} h. {REMEDY}"
        ));
    }
    (details.disk_free_bytes < details.disk_total_bytes / 5)
        .then(|| format!("the disk of node {id} is over 80 % full. {REMEDY}"))
}

fn of_clock(node: &NodeStatus, status: &StatusResponse) -> Option<String> {
    let mut clocks: Vec<i64> = status
        .nodes
        .iter()
        .filter(|node| node.reachable)
        .map(|node| node.clock_ahead_ms)
        .collect();
    clocks.sort_unstable();
    let ahead_ms = node
        .clock_ahead_ms
        .saturating_sub(*clocks.get(clocks.len() / 2)?);
    (node.reachable && ahead_ms.unsigned_abs() > CLOCK_SKEW_MAX_MS).then(|| {
        let id = node.node_id;
        let seconds = ahead_ms.unsigned_abs() as f64 / 1000.0;
        let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
        format!(
            "the clock of node {id} is {seconds:.1} s {direction} the others: synchronise the \
             clocks, for example with chrony"
        )
    })
}

fn of_settings(status: &StatusResponse) -> Vec<String> {
    let mut nodes_by_value: BTreeMap<&str, BTreeMap<u64, Vec<u64>>> = BTreeMap::new();
    for node in &status.nodes {
        for (name, value) in node
            .details
            .iter()
            .flat_map(|details| &details.shared_settings)
        {
            nodes_by_value
                .entry(name)
                .or_default()
                .entry(*value)
                .or_default()
                .push(node.node_id);
        }
    }
    let describe = |(name, values): (&str, BTreeMap<u64, Vec<u64>>)| {
        let values: Vec<String> = values
            .iter()
            .map(|(value, ids)| {
                format!(
                    "{value} on node{} {}",
                    if ids.len() > 1 { "s" } else { "" },
                    listed(ids)
                )
            })
            .collect();
        let remedy = match settings::find(name) {
            Ok(_) => format!("`cirrus cluster settings set {name} VALUE`"),
            Err(_) => "configure all nodes alike, and restart those that change".to_owned(),
        };
        format!("{name} is {}: {remedy}", values.join(", but "))
    };
    nodes_by_value
        .into_iter()
        .filter(|(_, values)| values.len() > 1)
        .map(describe)
        .collect()
}

pub(super) fn has_hung_disk(node: &NodeStatus) -> bool {
    DiskHealth {
        wait: Duration::from_millis(node.disk_wait_ms),
        has_failed: node.disk_failed,
    }
    .hangs()
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::NodeDetails;

    use super::*;

    #[test]
    fn nobody_is_advised_to_replace_a_node_that_a_majority_needs() {
        let nodes = (1..=3)
            .map(|node_id| NodeStatus {
                node_id,
                ..Default::default()
            })
            .collect();
        let shards = vec![ShardStatus {
            voters: vec![1, 2, 3],
            ..Default::default()
        }];
        let status = StatusResponse {
            answering_node_id: 1,
            feature_level: 2,
            nodes,
            shards,
            ..Default::default()
        };
        let found = warnings(&status, &StoredLayout::default()).join("\n");
        assert!(
            found.contains("node 2 does not answer: start it with its data")
                && !found.contains("`cirrus cluster"),
            "{found}"
        );
    }

    #[test]
    fn a_broken_link_is_named_and_nobody_is_advised_to_recover_or_to_start_a_running_node() {
        let node = |(node_id, unreached_node_ids)| NodeStatus {
            node_id,
            unreached_node_ids,
            ..Default::default()
        };
        let nodes = [(1, vec![2, 3]), (2, vec![1]), (3, vec![])]
            .map(node)
            .to_vec();
        let shards = vec![ShardStatus {
            voters: vec![1, 2, 3],
            ..Default::default()
        }];
        let status = StatusResponse {
            answering_node_id: 1,
            feature_level: 2,
            nodes,
            shards,
            ..Default::default()
        };
        let found = warnings(&status, &StoredLayout::default()).join("\n");
        assert!(
            found.contains("between nodes 1 and 2")
                && found.contains("node 1 cannot connect to node 3"),
            "{found}"
        );
        assert!(
            !found.contains("cirrus recover") && !found.contains("start it"),
            "{found}"
        );
    }

    #[test]
    fn an_old_lock_is_reported_with_its_shard_and_without_a_user() {
        let shard = |(shard_id, oldest_lock_ms)| ShardStatus {
            shard_id,
            oldest_lock_ms,
            hot_users: vec![cirrus_proto::v1::HotUser {
                user: "grace".into(),
                waits: 9,
            }],
            ..Default::default()
        };
        let status = |ages: [(u32, u64); 2]| StatusResponse {
            shards: ages.map(shard).to_vec(),
            ..Default::default()
        };
        assert_eq!(of_locks(&status([(1, 0), (2, 5000)])), None);
        let found = of_locks(&status([(1, 40), (2, 7300)])).unwrap_or_default();
        assert!(
            found.contains("in shard 2 for 7 s") && !found.contains("grace"),
            "{found}"
        );
    }

    #[test]
    fn the_last_node_of_several_is_reported_as_the_only_copy() {
        let nodes = vec![NodeStatus {
            node_id: 1,
            details: Some(NodeDetails::default()),
            ..Default::default()
        }];
        let status = StatusResponse {
            answering_node_id: 1,
            nodes,
            ..Default::default()
        };
        assert_eq!(warnings(&status, &StoredLayout::default()), [""; 0]);
        let found = warnings(
            &status,
            &StoredLayout {
                removed_node_ids: vec![2],
                ..Default::default()
            },
        );
        assert!(
            found.concat().contains("at most 1 of 3 replicas"),
            "{found:?}"
        );
    }

    #[test]
    fn the_wrong_clock_is_named_even_if_it_is_the_answering_nodes() {
        let node = |(node_id, clock_ahead_ms)| NodeStatus {
            node_id,
            clock_ahead_ms,
            reachable: true,
            details: Some(NodeDetails::default()),
            ..Default::default()
        };
        let nodes = [(1, 0), (2, -9000), (3, -9010)].map(node).to_vec();
        let found = warnings(
            &StatusResponse {
                answering_node_id: 1,
                nodes,
                ..Default::default()
            },
            &StoredLayout::default(),
        );
        assert!(
            found.len() == 1 && found[0].starts_with("the clock of node 1 is 9.0 s ahead"),
            "{found:?}"
        );
    }
}
