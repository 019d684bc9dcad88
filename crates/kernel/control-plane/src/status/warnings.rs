//! The rules that find which [conditions](Condition) hold in a status, and name the remedies.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_diagnosis::majority::{has_majority, voter_count};
use cirrus_diagnosis::second_cluster_risk;
use cirrus_proto::internal::v1::StoredLayout;
use cirrus_proto::settings::{self, REPLACE_AFTER_SECONDS, REPLICATION_FACTOR};
use cirrus_proto::v1::{HealthFinding, NodeState, NodeStatus, ShardStatus, StatusResponse};
use cirrus_proto::{CATALOG_SHARD, feature_level};
use cirrus_replication::DiskHealth;

use super::timer_warnings::timer_findings;
use crate::health::Condition;
use crate::wording::{name_if_any, named_nodes};

/// A node whose system clock differs by more than this from the median of all nodes' clocks uses a
/// corrected time.
const CLOCK_SKEW_MAX_MS: u64 = 500;
const LAG_ENTRIES_MAX: u64 = 10_000;
/// A lock that is older has outlived its transaction's time, and waits for a shard that does not
/// answer.
const LOCK_AGE_MAX_MS: u64 = 5000;
/// A disk that will be full sooner than this is reported.
const DISK_FULL_IN_SECONDS_MIN: u64 = 24 * 60 * 60;
/// A disk whose fsyncs take longer is reported even if the other disks are no quicker.
const SYNC_LATENCY_MAX_US: u64 = 400_000;
/// A disk whose fsyncs take longer gets a note. Even a spinning disk is usually quicker.
const SYNC_LATENCY_USUAL_MAX_US: u64 = 30_000;
/// What a shard reports as its leader if it knows none.
const NO_LEADER: u64 = 0;

/// Returns all findings: about links and shards, then about each node, then about the cluster.
pub(crate) fn findings(status: &StatusResponse, layout: &StoredLayout) -> Vec<HealthFinding> {
    let mut found = vec![
        Condition::LinkBroken.findings(link_warnings(status)),
        Condition::NoLeader.findings(leader_warnings(status)),
        Condition::DisksFull.findings(space_warning(status)),
        Condition::ReplicaMissing.findings(replica_warnings(status, layout)),
        Condition::ReplicaFailed.findings(lost_data_warnings(status, layout)),
        damage_findings(status),
        Condition::LockStuck.findings(lock_warning(status)),
    ];

    for node in &status.nodes {
        found.extend([
            reported_findings(node),
            Vec::from_iter(presence_finding(node, status, layout)),
            Condition::ConnectionsRefused.findings(accept_warning(node)),
            Condition::DiskFailed.findings(failed_disk_warning(node)),
            Condition::DiskFilling.findings(filling_disk_warning(node)),
            Condition::NodeSlow.findings(slow_disk_warning(node)),
            Condition::NodeSlow.findings(slow_processor_warning(node)),
            Condition::ClockSkew.findings(clock_warning(node, status)),
            Condition::Misconfigured.findings(command_line_warning(node, status)),
        ]);
    }

    let is_answering_node_listed = status.node(status.answering_node_id).is_some();
    if !is_answering_node_listed {
        let message = not_ready_message(status.answering_node_id, &status.not_ready);
        found.push(vec![Condition::NotReady.finding(message)]);
    }

    found.extend([
        Condition::NodeDown.findings(silence_hint(status)),
        Condition::Misconfigured.findings(setting_warnings(status)),
        timer_findings(status),
        unfinished_work_findings(layout),
        Condition::UpgradeUnfinished.findings(upgrade_warning(status)),
    ]);
    found.concat()
}

pub(super) fn not_ready_message(node_id: u64, reason: &str) -> String {
    format!("node {node_id} is not ready: {reason}")
}

fn silence_hint(status: &StatusResponse) -> Option<String> {
    const HINT: &str = "if a node is running but does not answer, check the node's log and its \
                        /readyz endpoint";
    let is_missed =
        |node: &NodeStatus| node.details.is_none() && node.state() != NodeState::Drained;
    status.nodes.iter().any(is_missed).then(|| HINT.to_owned())
}

/// Returns what may explain slow requests. Unlike a warning, a note fails no check, since it may be
/// normal for the hardware.
pub(crate) fn notes(status: &StatusResponse) -> Vec<String> {
    status.nodes.iter().filter_map(slow_disk_note).collect()
}

/// Returns the problems that a node's details name.
fn reported_findings(node: &NodeStatus) -> Vec<HealthFinding> {
    let Some(details) = &node.details else {
        return Vec::new();
    };

    let id = node.node_id;
    let mut found = details.findings.clone();
    for problem in &details.backup_problems {
        found.push(Condition::BackupsStopped.finding(format!(
            "node {id} cannot write backups: {problem}. See `cirrus backup status`"
        )));
    }
    if !details.security_problem.is_empty() {
        found.push(Condition::CredentialsOutdated.finding(format!(
            "node {id}: {}. See `cirrus cert status` and `cirrus key status`",
            details.security_problem
        )));
    }
    if details.accepts_plain_despite_tls {
        found.push(Condition::Misconfigured.finding(format!(
            "node {id} still accepts unauthenticated connections without TLS: restart it without \
             --insecure"
        )));
    }
    if !details.new_replica_problem.is_empty() {
        found.push(Condition::ReplicaFailed.finding(format!(
            "node {id} cannot create a replica ({}). Fix the cause, or move the node's replicas \
             away with `cirrus cluster drain {id}`",
            details.new_replica_problem
        )));
    }
    if !details.foreign_node.is_empty() {
        found.push(Condition::ForeignCluster.finding(format!(
            "{} belongs to another cluster, and expects one of its nodes at the address of node \
             {id}. If nodes have started without their disks and created this cluster, stop them \
             now: clients write to the wrong cluster",
            details.foreign_node
        )));
    }
    found
}

/// Warns of a restore, a recovery or a pause that an operator has begun and not ended.
fn unfinished_work_findings(layout: &StoredLayout) -> Vec<HealthFinding> {
    let mut found = Vec::new();
    if layout.restore_token() != 0 {
        found.push(Condition::RestoreUnfinished.finding(restore_text(layout)));
    }
    if layout.is_recovering() {
        let text = "a recovery from quorum loss is not complete, so shards may be unavailable. If \
                    `cirrus recover` is no longer running, run it again";
        found.push(Condition::RecoveryUnfinished.finding(text.to_owned()));
    }
    if layout.paused {
        let text = "replica moves are paused, so dead nodes are not replaced; run `cirrus cluster \
                    resume`";
        found.push(Condition::MovesPaused.finding(text.to_owned()));
    }
    found
}

/// Says why the cluster is closed.
fn restore_text(layout: &StoredLayout) -> String {
    let Some(job) = layout.restore() else {
        return "the cluster refuses requests, because a restore that an old version began is \
                unfinished. If `cirrus restore` is no longer running, run it again"
            .to_owned();
    };
    if job.is_active() {
        return "the cluster is being restored, and refuses requests: see `cirrus jobs`".to_owned();
    }
    format!(
        "the restore has failed, and the cluster refuses requests. Repeat the restore, or run \
         `cirrus jobs cancel {}`",
        job.job_name()
    )
}

/// Reminds of an upgrade until it is finalized.
fn upgrade_warning(status: &StatusResponse) -> Option<String> {
    let is_upgraded = |node: &NodeStatus| {
        let details = node.details.as_ref();
        details.is_some_and(|details| details.feature_level_max > status.feature_level)
    };
    if status.feature_level == feature_level::UNKNOWN || !status.nodes.iter().any(is_upgraded) {
        return None;
    }

    let text = if status.nodes.iter().all(is_upgraded) {
        "the upgrade is not finalized, so the new features are off, and you can still downgrade \
         by one minor version. Once you trust this version, run `cirrus upgrade finalize`"
    } else {
        "an upgrade is not complete: see `cirrus upgrade status`"
    };
    Some(text.to_owned())
}

fn link_warnings(status: &StatusResponse) -> Vec<String> {
    const REMEDY: &str = "check the firewalls, routes and DNS names between the nodes, and do not \
                          stop a node until the link works";
    let mut warnings = Vec::new();
    for node in &status.nodes {
        let id = node.node_id;
        let mut one_way = Vec::new();
        for &other_id in &node.unreached_node_ids {
            let other = status.node(other_id);
            let is_mutual = other.is_some_and(|other| other.unreached_node_ids.contains(&id));
            if !is_mutual {
                one_way.push(other_id);
            } else if id < other_id {
                // Both nodes report this link, and it is named only once.
                warnings.push(format!(
                    "the link between nodes {id} and {other_id} is broken, although both run: \
                     {REMEDY}"
                ));
            }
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

/// Whether the answering node has a link to a node, or has got its answer.
fn is_heard(node: &NodeStatus) -> bool {
    node.reachable || node.details.is_some()
}

fn has_leader(shard: &ShardStatus) -> bool {
    shard.leader_node_id != NO_LEADER
}

/// Names the shards that meet a condition; `None` if there are none.
fn name_shards_where(
    status: &StatusResponse,
    condition: &dyn Fn(&ShardStatus) -> bool,
) -> Option<String> {
    let shards = status.shards.iter().filter(|shard| condition(shard));
    let shard_ids: Vec<u32> = shards.map(|shard| shard.shard_id).collect();
    name_if_any(&shard_ids)
}

/// Warns of the shards without a leader.
fn leader_warnings(status: &StatusResponse) -> Vec<String> {
    let mut warnings = Vec::new();

    // A routine election needs no warning.
    let is_overdue = |shard: &ShardStatus| !has_leader(shard) && !shard.electing;
    let runs = |shard: &ShardStatus| has_majority(shard, |id| is_up(id, status));

    // A recovery gives up data, and is no remedy for a majority that runs behind a broken link.
    let needs_links = |shard: &ShardStatus| is_overdue(shard) && is_partitioned(shard, status);
    if let Some(shards) = name_shards_where(status, &needs_links) {
        warnings.push(format!(
            "no leader is known for {shards}, so requests fail: repair the broken network links \
             between the nodes"
        ));
    }

    // Nor is it a remedy for a majority that only needs time.
    let is_leaderless = |shard: &ShardStatus| is_overdue(shard) && !needs_links(shard);
    let is_electing = |shard: &ShardStatus| is_leaderless(shard) && runs(shard);
    if let Some(shards) = name_shards_where(status, &is_electing) {
        warnings.push(format!(
            "there is no leader for {shards} yet, but a quorum is running and is electing a \
             leader. If this persists, look for slow disks and network links, and do not stop a \
             node"
        ));
    }

    let needs_nodes = |shard: &ShardStatus| is_leaderless(shard) && !runs(shard);
    if let Some(shards) = name_shards_where(status, &needs_nodes) {
        warnings.push(format!(
            "there is no leader for {shards}, so requests fail: if nodes are down, start them. If \
             the nodes are permanently lost, see `cirrus recover`"
        ));
    }
    warnings
}

/// Whether a majority of a shard's voters runs, and some of them have a broken link.
fn is_partitioned(shard: &ShardStatus, status: &StatusResponse) -> bool {
    let is_cut_off = |id| {
        status
            .node(id)
            .is_some_and(|node| has_broken_link(node, status))
    };
    let runs = |id| is_cut_off(id) || status.node(id).is_some_and(is_heard);
    shard.voters.iter().any(|id| is_cut_off(*id)) && has_majority(shard, runs)
}

/// Warns of the shards that refuse writes, since too few of their running voters have free space.
fn space_warning(status: &StatusResponse) -> Option<String> {
    let has_space = |id| status.node(id).is_some_and(|node| !node.disk_low);
    let is_full = |shard: &ShardStatus| {
        has_majority(shard, |id| is_up(id, status))
            && !has_majority(shard, |id| is_up(id, status) && has_space(id))
    };
    let shards = name_shards_where(status, &is_full)?;
    Some(format!(
        "writes to {shards} fail, since no majority of the replicas has free space: free some \
         space, or enlarge the disks"
    ))
}

/// Warns of the shards that have fewer working replicas than they should.
fn replica_warnings(status: &StatusResponse, layout: &StoredLayout) -> Vec<String> {
    let mut warnings = Vec::new();

    let is_weakened = |shard: &ShardStatus| has_leader(shard) && misses_voter(shard, status);
    if let Some(shards) = name_shards_where(status, &is_weakened) {
        warnings.push(format!(
            "a replica is missing in {shards}: do not stop another node"
        ));
    }

    for node in &status.nodes {
        let id = node.node_id;
        let awaits_snapshot = |shard: &ShardStatus| shard.voters_awaiting_snapshot.contains(&id);
        if let Some(shards) = name_shards_where(status, &awaits_snapshot) {
            warnings.push(format!(
                "node {id} waits for a snapshot of {shards}: do not stop another node"
            ));
        }
    }

    // A count of 0 means that the shard's voters are not known.
    let wanted = layout.replicas_wanted();
    let is_short = |shard: &ShardStatus| {
        shard.shard_id != CATALOG_SHARD && (1..wanted).contains(&voter_count(shard))
    };
    if let Some(shards) = name_shards_where(status, &is_short) {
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
    let has_had_several_nodes = status.nodes.len() + layout.removed_node_ids.len() > 1;
    if has_had_several_nodes && staying < factor {
        warnings.push(format!(
            "the shards have at most {staying} of {factor} replicas, because the cluster has too \
             few nodes; add a node with `cirrus cluster add`"
        ));
    }
    warnings
}

/// Whether one of a shard's voters has lost its data, is down, or cannot write.
fn misses_voter(shard: &ShardStatus, status: &StatusResponse) -> bool {
    let all_are_up = shard.voters.iter().all(|id| is_up(*id, status));
    !shard.lost_voters.is_empty() || !all_are_up
}

/// Whether a node runs, and can write.
fn is_up(node_id: u64, status: &StatusResponse) -> bool {
    status
        .node(node_id)
        .is_some_and(|node| is_heard(node) && !node.disk_failed)
}

/// Warns of the answering node's unusable replicas, unless the layout has moved them elsewhere.
fn lost_data_warnings(status: &StatusResponse, layout: &StoredLayout) -> Vec<String> {
    let node_id = status.answering_node_id;
    let mut warnings = Vec::new();
    for shard in &status.shards {
        let shard_id = shard.shard_id;
        let wanted = layout.shards.get(&shard_id);
        let has_moved = wanted.is_some_and(|wanted| !wanted.voters.contains(&node_id));
        if !shard.problem.is_empty() && !has_moved {
            warnings.push(format!(
                "shard {shard_id} lost its data on node {node_id}: {}",
                shard.problem
            ));
        }
    }
    warnings
}

/// Warns of the shards that have replicas with damaged blocks.
fn damage_findings(status: &StatusResponse) -> Vec<HealthFinding> {
    let mut found = Vec::new();
    for shard in &status.shards {
        let shard_id = shard.shard_id;
        let has_damage = |node: &&NodeStatus| {
            let details = node.details.as_ref();
            details.is_some_and(|details| details.damaged_shards.contains(&shard_id))
        };
        let damaged_nodes = status.nodes.iter().filter(has_damage);
        let node_ids: Vec<u64> = damaged_nodes.map(|node| node.node_id).collect();
        if node_ids.is_empty() {
            continue;
        }

        let nodes = named_nodes(&node_ids);
        let damage = format!("shard {shard_id} has a damaged block on {nodes}");
        let has_intact_voter = shard.voters.iter().any(|id| !node_ids.contains(id));
        found.push(if has_intact_voter {
            Condition::ReplicaFailed.finding(format!(
                "{damage}: the damaged replica is rebuilt once an intact replica is the leader. \
                 Check the disk, and do not stop another node"
            ))
        } else {
            Condition::DataDamaged.finding(format!(
                "{damage}: no replica is intact, so requests for that block fail. Check the disk, \
                 and use `cirrus restore` to fill a new cluster from a backup"
            ))
        });
    }
    found
}

/// Warns of locks that are held for too long. Names no user, since every account may read the
/// warnings.
fn lock_warning(status: &StatusResponse) -> Option<String> {
    let shards = name_shards_where(status, &|shard| shard.oldest_lock_ms > LOCK_AGE_MAX_MS)?;
    let ages_ms = status.shards.iter().map(|shard| shard.oldest_lock_ms);
    let seconds = ages_ms.max()? / 1000;
    Some(format!(
        "a transaction has held a lock in {shards} for {seconds} s, so requests for the locked \
         users wait. Start the nodes that are down, and repair broken network links, so that the \
         transaction can finish"
    ))
}

/// Warns of a node that refuses the answering one, does not answer, is not ready, or lags.
fn presence_finding(
    node: &NodeStatus,
    status: &StatusResponse,
    layout: &StoredLayout,
) -> Option<HealthFinding> {
    let id = node.node_id;
    if !node.refusal.is_empty() {
        return Some(Condition::LinkBroken.finding(format!(
            "node {id} refuses node {}: {}",
            status.answering_node_id, node.refusal
        )));
    }
    let Some(details) = &node.details else {
        let message = silence_warning(node, status, layout)?;
        return Some(Condition::NodeDown.finding(message));
    };

    if !details.not_ready.is_empty() {
        return Some(Condition::NotReady.finding(not_ready_message(id, &details.not_ready)));
    }
    if node.lag_entries > LAG_ENTRIES_MAX {
        return Some(Condition::ReplicaBehind.finding(format!(
            "node {id} is {} entries behind in replication. If the node does not catch up, run \
             `cirrus cluster drain {id}`",
            node.lag_entries
        )));
    }
    None
}

/// Chooses the remedy for a node that does not answer; `None` if it needs none.
fn silence_warning(
    node: &NodeStatus,
    status: &StatusResponse,
    layout: &StoredLayout,
) -> Option<String> {
    let id = node.node_id;
    // The node runs, and its link or its processor has a warning of its own.
    if has_broken_link(node, status) || node.processor_slow {
        return None;
    }

    let needs_node = |shard: &ShardStatus| !has_leader(shard) && shard.voters.contains(&id);
    if status.shards.iter().any(needs_node) {
        return Some(format!(
            "node {id} does not answer: start it with its data. The node cannot be replaced until \
             each of its shards has a leader"
        ));
    }

    let usable_nodes = status
        .nodes
        .iter()
        .filter(|other| other.reachable && other.state() == NodeState::Active)
        .count() as u64;
    let can_others_take_over = usable_nodes >= layout.setting(&REPLICATION_FACTOR);
    let warning = match node.state() {
        NodeState::Drained => return None,
        state if state.is_leaving() => {
            format!("node {id} is leaving, and does not answer: see `cirrus cluster plan`")
        }
        NodeState::Active if can_others_take_over => format!(
            "node {id} does not answer: start it. Its replicas move to other nodes after {} s, or \
             immediately with `cirrus cluster drain {id}`",
            layout.setting(&REPLACE_AFTER_SECONDS)
        ),
        _ if node.replicas == 0 => {
            format!("node {id} does not answer: start it, or run `cirrus cluster remove {id}`")
        }
        _ => format!(
            "node {id} does not answer: start it, or add a node and run `cirrus cluster replace \
             {id} --with NEW`"
        ),
    };
    Some(warning)
}

/// Warns of a node whose command line could lead to a second cluster, or lacks a zone.
fn command_line_warning(node: &NodeStatus, status: &StatusResponse) -> Option<String> {
    let id = node.node_id;
    let details = node.details.as_ref()?;
    if details.would_found_alone && status.nodes.len() > 1 {
        return Some(second_cluster_risk(id));
    }

    let has_any_zone = status.nodes.iter().any(|other| !other.zone.is_empty());
    if node.zone.is_empty() && has_any_zone {
        return Some(format!(
            "node {id} has no zone, although other nodes have zones: restart it with --zone"
        ));
    }
    None
}

/// Warns of a node that new clients cannot reach, although its peers' connections still work.
fn accept_warning(node: &NodeStatus) -> Option<String> {
    let problem = &node.details.as_ref()?.accept_problem;
    if problem.is_empty() {
        return None;
    }

    let id = node.node_id;
    Some(format!(
        "node {id} cannot accept connections, or could not recently: {problem}. Check its limit on \
         open files (ulimit -n), and its machine's file descriptors and memory"
    ))
}

fn failed_disk_warning(node: &NodeStatus) -> Option<String> {
    let id = node.node_id;
    if node.disk_failed {
        return Some(format!(
            "node {id} cannot write its log: repair its disk, and restart it"
        ));
    }
    if has_hung_disk(node) {
        let seconds = node.disk_wait_ms / 1000;
        return Some(format!(
            "the disk of node {id} has not responded for {seconds} s. If the disk does not \
             recover, run `cirrus cluster drain {id}`"
        ));
    }
    None
}

/// Warns of the gravest lack of space on a node's disk.
fn filling_disk_warning(node: &NodeStatus) -> Option<String> {
    const REMEDY: &str = "Free some space, or add a node with `cirrus cluster add`";
    let id = node.node_id;
    if node.disk_low && node.reachable {
        return Some(format!(
            "the disk of node {id} is nearly full: it stores no new data. {REMEDY}"
        ));
    }

    let details = node.details.as_ref()?;
    // 0 seconds means that there is no forecast.
    if (1..DISK_FULL_IN_SECONDS_MIN).contains(&details.disk_full_in_seconds) {
        let hours = details.disk_full_in_seconds.div_ceil(3600);
        return Some(format!(
            "the disk of node {id} will be full within {hours} h. {REMEDY}"
        ));
    }
    if details.disk_free_bytes < details.disk_total_bytes / 5 {
        return Some(format!("the disk of node {id} is over 80 % full. {REMEDY}"));
    }
    None
}

/// Warns of a disk that works, but slowly.
fn slow_disk_warning(node: &NodeStatus) -> Option<String> {
    if node.disk_failed || has_hung_disk(node) {
        return None;
    }

    let id = node.node_id;
    let latency_ms = node.sync_latency_us / 1000;
    if node.disk_slow {
        return Some(format!(
            "the disk of node {id} is slow, or was slow recently: an fsync now takes {latency_ms} \
             ms. If the disk does not recover, run `cirrus cluster drain {id}`"
        ));
    }
    if node.sync_latency_us > SYNC_LATENCY_MAX_US {
        return Some(format!(
            "the disk of node {id} is slow: an fsync takes {latency_ms} ms. Check the disk, its \
             limits, and what else uses it"
        ));
    }
    None
}

/// Names a disk that delays writes, but too little for a warning.
fn slow_disk_note(node: &NodeStatus) -> Option<String> {
    let has_warning = node.disk_failed || has_hung_disk(node) || slow_disk_warning(node).is_some();
    if has_warning || !node.reachable || node.sync_latency_us <= SYNC_LATENCY_USUAL_MAX_US {
        return None;
    }

    let id = node.node_id;
    let latency_ms = node.sync_latency_us / 1000;
    Some(format!(
        "node {id} may have a slow disk: its last fsyncs took {latency_ms} ms, which can delay \
         writes. Check the disk, its limits, and what else uses it"
    ))
}

/// Warns of a node that is starved of processor time.
fn slow_processor_warning(node: &NodeStatus) -> Option<String> {
    if !node.processor_slow {
        return None;
    }

    let id = node.node_id;
    let delay_ms = node.processor_delay_us / 1000;
    Some(format!(
        "the CPU of node {id} is slow, or was slow recently: tasks now wait {delay_ms} ms to run. \
         Check the node's CPU limit and other processes on its machine, or run `cirrus cluster \
         drain {id}`"
    ))
}

/// Warns of a clock that differs from the median. The answering node's clock is no standard, since
/// it may be the wrong one.
fn clock_warning(node: &NodeStatus, status: &StatusResponse) -> Option<String> {
    let median_ms = median_clock_ahead_ms(status)?;
    let ahead_ms = node.clock_ahead_ms.saturating_sub(median_ms);
    if !node.reachable || ahead_ms.unsigned_abs() <= CLOCK_SKEW_MAX_MS {
        return None;
    }

    let id = node.node_id;
    let seconds = ahead_ms.unsigned_abs() as f64 / 1000.0;
    let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
    Some(format!(
        "the clock of node {id} is {seconds:.1} s {direction} the others: synchronise the clocks, \
         for example with chrony"
    ))
}

/// Returns how far the median of the reachable nodes' clocks is ahead of the answering node's.
fn median_clock_ahead_ms(status: &StatusResponse) -> Option<i64> {
    let reachable = status.nodes.iter().filter(|node| node.reachable);
    let mut clocks: Vec<i64> = reachable.map(|node| node.clock_ahead_ms).collect();
    clocks.sort_unstable();
    clocks.get(clocks.len() / 2).copied()
}

/// The ids of the nodes that have each value of a setting.
type NodesByValue = BTreeMap<u64, Vec<u64>>;

/// Warns of the settings that should be the same on all nodes, and are not.
fn setting_warnings(status: &StatusResponse) -> Vec<String> {
    let mut by_name: BTreeMap<&str, NodesByValue> = BTreeMap::new();
    for node in &status.nodes {
        let Some(details) = &node.details else {
            continue;
        };
        for (name, value) in &details.shared_settings {
            let nodes_by_value = by_name.entry(name).or_default();
            nodes_by_value.entry(*value).or_default().push(node.node_id);
        }
    }

    by_name
        .into_iter()
        .filter(|(_, nodes_by_value)| nodes_by_value.len() > 1)
        .map(|(name, nodes_by_value)| describe_disagreement(name, &nodes_by_value))
        .collect()
}

fn describe_disagreement(name: &str, nodes_by_value: &NodesByValue) -> String {
    let values: Vec<String> = nodes_by_value
        .iter()
        .map(|(value, node_ids)| format!("{value} on {}", named_nodes(node_ids)))
        .collect();
    let is_cluster_setting = settings::find(name).is_ok();
    let remedy = if is_cluster_setting {
        format!("set one value for all nodes with `cirrus cluster settings set {name} VALUE`")
    } else {
        "configure the same value on all nodes, and restart the changed nodes".to_owned()
    };
    format!("{name} is {}: {remedy}", values.join(", but "))
}

pub(super) fn has_hung_disk(node: &NodeStatus) -> bool {
    let disk = DiskHealth {
        wait: Duration::from_millis(node.disk_wait_ms),
        ..DiskHealth::default()
    };
    disk.hangs()
}

#[cfg(test)]
mod tests {
    use cirrus_proto::v1::NodeDetails;

    use super::*;

    fn warnings(status: &StatusResponse, layout: &StoredLayout) -> Vec<String> {
        let found = findings(status, layout).into_iter();
        found.map(|finding| finding.message).collect()
    }

    /// Returns the critical conditions of three healthy nodes with one shard, after a change.
    fn critical_after(change: impl FnOnce(&mut [NodeStatus])) -> Vec<String> {
        let node = |node_id| NodeStatus {
            node_id,
            reachable: true,
            details: Some(NodeDetails::default()),
            ..Default::default()
        };
        let shard = ShardStatus {
            leader_node_id: 1,
            voters: vec![1, 2, 3],
            ..Default::default()
        };
        let mut status = StatusResponse {
            answering_node_id: 1,
            nodes: [1, 2, 3].map(node).to_vec(),
            shards: vec![shard],
            ..Default::default()
        };
        change(&mut status.nodes);

        let found = findings(&status, &StoredLayout::default()).into_iter();
        let critical = found.filter(HealthFinding::is_critical);
        critical.map(|finding| finding.condition).collect()
    }

    fn switch_off(node: &mut NodeStatus) {
        node.reachable = false;
        node.details = None;
    }

    #[test]
    fn a_full_disk_is_critical_only_if_no_majority_has_space() {
        assert_eq!(critical_after(|nodes| nodes[1].disk_low = true), [""; 0]);
        assert_eq!(critical_after(|nodes| switch_off(&mut nodes[2])), [""; 0]);
        let both = critical_after(|nodes| {
            nodes[1].disk_low = true;
            switch_off(&mut nodes[2]);
        });
        assert_eq!(both, ["disks_full"]);
    }

    #[test]
    fn a_damaged_block_is_critical_only_if_no_replica_is_intact() {
        let with_damage_on = |count| {
            critical_after(|nodes| {
                for node in nodes.iter_mut().take(count) {
                    node.details.as_mut().unwrap().damaged_shards = vec![0];
                }
            })
        };
        assert_eq!(with_damage_on(2), [""; 0]);
        assert_eq!(with_damage_on(3), ["data_damaged"]);
    }

    #[test]
    fn stopped_backups_are_critical_also_on_a_node_that_sends_no_findings() {
        let found = critical_after(|nodes| {
            nodes[1].details.as_mut().unwrap().backup_problems = vec!["403".to_owned()];
        });
        assert_eq!(found, ["backups_stopped"]);
    }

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
    fn a_node_that_accepts_no_connections_is_named() {
        let warning = |problem: &str| {
            let details = NodeDetails {
                accept_problem: problem.to_owned(),
                ..Default::default()
            };
            accept_warning(&NodeStatus {
                node_id: 2,
                details: Some(details),
                ..Default::default()
            })
        };
        assert_eq!(warning(""), None);
        let found = warning("Too many open files");
        assert!(found.is_some_and(|text| text.starts_with("node 2 cannot accept connections")));
    }

    #[test]
    fn a_slow_disk_is_named_even_if_the_others_are_slow_too() {
        let warning = |sync_latency_us, disk_slow| {
            slow_disk_warning(&NodeStatus {
                node_id: 2,
                sync_latency_us,
                disk_slow,
                ..Default::default()
            })
        };
        assert_eq!(warning(150_000, false), None);
        for found in [warning(150_000, true), warning(1_000_000, false)] {
            assert!(found.is_some_and(|text| text.starts_with("the disk of node 2 is slow")));
        }
    }

    #[test]
    fn a_slow_disk_gets_a_note_until_it_gets_a_warning() {
        let node = |sync_latency_us| NodeStatus {
            node_id: 2,
            reachable: true,
            sync_latency_us,
            ..Default::default()
        };
        assert_eq!(slow_disk_note(&node(5000)), None);

        let note = slow_disk_note(&node(91_000));
        assert!(note.is_some_and(|text| text.contains("node 2") && text.contains("91 ms")));
        assert_eq!(slow_disk_warning(&node(91_000)), None);

        assert_eq!(slow_disk_note(&node(1_000_000)), None);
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
    fn a_recovery_is_advised_only_if_no_majority_runs() {
        let warnings_with = |running: u64| {
            let nodes = (1..=3).map(|node_id| NodeStatus {
                node_id,
                reachable: node_id <= running,
                ..Default::default()
            });
            let shard = ShardStatus {
                voters: vec![1, 2, 3],
                ..Default::default()
            };
            let status = StatusResponse {
                answering_node_id: 1,
                nodes: nodes.collect(),
                shards: vec![shard],
                ..Default::default()
            };
            leader_warnings(&status).join("\n")
        };

        assert!(warnings_with(1).contains("cirrus recover"));
        assert!(!warnings_with(2).contains("cirrus recover"));
        assert!(warnings_with(2).contains("is electing"));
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
        assert_eq!(lock_warning(&status([(1, 0), (2, 5000)])), None);
        let found = lock_warning(&status([(1, 40), (2, 7300)])).unwrap_or_default();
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
