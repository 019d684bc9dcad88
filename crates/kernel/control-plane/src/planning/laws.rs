//! Checks the planner's promises about disks and parallel moves, mostly on random clusters.

#![allow(clippy::unwrap_used)]

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::tests::cluster;
use super::*;

const GIB: u64 = 1 << 30;
const SEEDS: u64 = 150;

/// Returns a cluster with a node for each disk, whose empty shards are on the first three nodes.
fn cluster_with_disks(zones: &[&str], disks_gib: &[u64], shard_count: u32) -> Draft {
    let mut draft = cluster(zones, shard_count);
    for (node, disk_gib) in draft.observed.nodes.values_mut().zip(disks_gib) {
        node.disk_bytes = Some(disk_gib * GIB);
        node.free_bytes = disk_gib * GIB;
    }
    for shard in draft.layout.shards.values_mut() {
        shard.voters = vec![1, 2, 3];
    }
    draft.choose_leaders();
    report(&mut draft);
    draft
}

fn facts_mut(draft: &mut Draft, shard_id: u32) -> &mut ShardFacts {
    let report = draft.observed.shards.get_mut(&shard_id).unwrap();
    report.as_mut().unwrap()
}

/// Lets the nodes carry out the layout, and report the result. Checks that no disk overflows.
fn report(draft: &mut Draft) {
    for (shard_id, shard) in draft.layout.shards.clone() {
        let facts = facts_mut(draft, shard_id);
        facts.voters = shard.voters.iter().copied().collect();
        facts.leader_node_id = shard.leader;
    }

    for (node_id, node) in &mut draft.observed.nodes {
        node.replica_bytes.clear();
        for (shard_id, facts) in draft.observed.shards.range(CATALOG_SHARD + 1..) {
            let facts = facts.as_ref().unwrap();
            if facts.voters.contains(node_id) {
                node.replica_bytes.insert(*shard_id, facts.bytes);
            }
        }
        if let Some(disk_bytes) = node.disk_bytes {
            let stored_bytes: u64 = node.replica_bytes.values().sum();
            assert!(stored_bytes <= disk_bytes, "node {node_id} overflows");
            node.free_bytes = disk_bytes - stored_bytes;
        }
    }
}

fn zone_count(draft: &Draft, shard: &ShardLayout) -> usize {
    let zones = shard.voters.iter().map(|id| &draft.layout.nodes[id].zone);
    zones.collect::<BTreeSet<_>>().len()
}

/// Plans until nothing changes, and returns the moves. Checks the laws that hold in each round.
fn settle(draft: &mut Draft) -> Vec<Move> {
    let mut moves = Vec::new();
    for _ in 0..500 {
        let before = draft.layout.clone();
        draft.advance();
        if draft.layout == before {
            return moves;
        }

        let traffic = draft.traffic(draft.running());
        let mut counts = traffic.sent.values().chain(traffic.received.values());
        assert!(counts.all(|count| *count <= 2), "{draft:?}");
        for (shard_id, shard) in draft.data_shards() {
            let zones_before = zone_count(draft, &before.shards[shard_id]);
            assert!(zone_count(draft, shard) >= zones_before, "{draft:?}");
        }

        moves.extend(draft.running().cloned());
        report(draft);
    }
    panic!("the moves never end: {:?}", draft.events.last());
}

fn used_share(node: &NodeFacts, further_bytes: u64) -> f64 {
    let Some(disk_bytes) = node.disk_bytes else {
        return 0.0;
    };
    (disk_bytes - node.free_bytes + further_bytes) as f64 / disk_bytes as f64
}

/// Returns a cluster whose first three nodes have up to 95 % of the smallest of their disks in use.
/// The others have just joined, and some of them report no capacity.
fn random_cluster(random: &mut StdRng) -> Draft {
    let node_count: usize = random.random_range(4..=9);
    let zone_count: usize = random.random_range(1..=4);
    let shard_count: u32 = random.random_range(3..=16);
    let zones: Vec<&str> = (0..node_count)
        .map(|_| ["a", "b", "c", "d"][random.random_range(0..zone_count)])
        .collect();
    let disks_gib: Vec<u64> = (0..node_count)
        .map(|_| [100, 100, 130, 400, 3000][random.random_range(0..5_usize)])
        .collect();
    let mut draft = cluster_with_disks(&zones, &disks_gib, shard_count);

    for (_, node) in draft.observed.nodes.range_mut(4..) {
        if random.random_bool(0.1) {
            node.disk_bytes = None;
            node.free_bytes = u64::MAX;
        }
    }

    let smallest_gib = disks_gib[..3].iter().min().unwrap();
    let total_bytes = smallest_gib * GIB * random.random_range(5..=95_u64) / 100;
    let parts: Vec<u64> = (0..shard_count)
        .map(|_| random.random_range(1..=10))
        .collect();
    let part_bytes = total_bytes / parts.iter().sum::<u64>();
    for (shard_id, part) in (1..).zip(parts) {
        let facts = facts_mut(&mut draft, shard_id);
        facts.bytes = part * part_bytes;
        facts.entries_per_second = random.random_range(0.0..3000.0);
    }
    report(&mut draft);
    draft
}

#[test]
fn moves_end_and_leave_no_disk_nearly_full_while_another_has_room() {
    for seed in 0..SEEDS {
        let mut draft = random_cluster(&mut StdRng::seed_from_u64(seed));
        settle(&mut draft);
        assert_eq!(draft.plan().moves, [], "seed {seed}");

        let nodes = &draft.observed.nodes;
        for (shard_id, shard) in draft.data_shards() {
            let bytes = draft.facts(*shard_id).unwrap().bytes;
            let is_nearly_full = |id: &&u64| used_share(&nodes[*id], 0) > 0.85;
            for from in shard.voters.iter().filter(is_nearly_full) {
                for (to, node) in nodes.iter().filter(|(id, _)| !shard.voters.contains(id)) {
                    let has_room = used_share(node, bytes) < 0.45;
                    let is_in_same_zone = node.zone == nodes[from].zone;
                    assert!(
                        !(has_room && is_in_same_zone),
                        "seed {seed}: shard {shard_id} stays on node {from}, and not on node {to}"
                    );
                }
            }
        }
    }
}

#[test]
fn no_replica_moves_back_and_forth_while_the_free_space_varies() {
    for seed in 0..SEEDS {
        let mut random = StdRng::seed_from_u64(seed);
        let mut draft = random_cluster(&mut random);
        settle(&mut draft);

        // A node that is just at a mark may cause a move. But no such move is ever undone.
        let mut seen = BTreeSet::new();
        for _ in 0..20 {
            for node in draft.observed.nodes.values_mut() {
                let compaction_bytes = node.disk_bytes.unwrap_or(0) / 100 * 3;
                let taken_bytes = random.random_range(0..=compaction_bytes);
                node.free_bytes = node.free_bytes.saturating_sub(taken_bytes);
            }
            draft.advance();
            for moving in draft.running() {
                let reverse = (moving.shard_id, moving.to_node_id, moving.from_node_id);
                assert!(!seen.contains(&reverse), "seed {seed}: {moving:?}");
                seen.insert((moving.shard_id, moving.from_node_id, moving.to_node_id));
            }
            report(&mut draft);
        }
    }
}

#[test]
fn a_replica_that_is_still_arriving_drives_no_other_one_away() {
    let mut draft = cluster_with_disks(&[""; 5], &[100; 5], 2);
    draft.layout.shards.get_mut(&1).unwrap().voters = vec![1, 2, 4];
    for shard_id in 1..=2 {
        facts_mut(&mut draft, shard_id).bytes = 30 * GIB;
    }
    report(&mut draft);

    draft.start(Move {
        shard_id: 2,
        from_node_id: 3,
        to_node_id: 4,
        bytes: 30 * GIB,
        ..Move::default()
    });
    let destination = draft.observed.nodes.get_mut(&4).unwrap();
    destination.free_bytes -= 29 * GIB;

    draft.advance();
    for moving in draft.running() {
        assert!(!moving.reason.contains("disk space"), "{moving:?}");
    }
}

#[test]
fn small_disks_share_the_load_at_first_and_never_fill_up_beside_large_ones() {
    let mut draft = cluster_with_disks(&[""; 6], &[100, 100, 100, 3000, 3000, 3000], 8);
    settle(&mut draft);
    let mut nodes = draft.observed.nodes.values();
    assert!(nodes.all(|node| node.replica_bytes.len() == 4));

    for shard_gib in 1..=250 {
        for shard_id in 1..=8 {
            facts_mut(&mut draft, shard_id).bytes = shard_gib * GIB;
        }
        report(&mut draft);
        for moving in settle(&mut draft) {
            assert!(moving.to_node_id > 3 || shard_gib < 50, "{moving:?}");
        }
        for (_, node) in draft.observed.nodes.range(..=3) {
            assert!(used_share(node, 0) < 0.6, "{shard_gib} GiB: {node:?}");
        }
    }
}

#[test]
fn the_plan_lists_the_moves_off_full_disks() {
    let mut draft = cluster_with_disks(&[""; 6], &[100, 100, 100, 3000, 3000, 3000], 2);
    for shard_id in 1..=2 {
        facts_mut(&mut draft, shard_id).bytes = 49 * GIB;
    }
    report(&mut draft);

    let mut planned = draft.plan().moves;
    planned.retain(|next| next.shard_id != CATALOG_SHARD);
    assert_eq!(planned[0].reason, "node 1 is short of disk space");
    let mut happened = settle(&mut draft);
    happened.retain(|moving| moving.shard_id != CATALOG_SHARD);
    assert_eq!(planned.len(), happened.len());
}

#[test]
fn a_larger_cluster_replaces_a_dead_node_with_more_moves_at_once() {
    let moves_at_once = |node_count: usize| {
        let zones = vec![""; node_count];
        let mut draft = cluster_with_disks(&zones, &vec![100; node_count], 4 * node_count as u32);
        settle(&mut draft);
        let dead = draft.observed.nodes.get_mut(&1).unwrap();
        dead.silent_for = Some(Duration::from_secs(600));
        draft.note_silence();
        draft.choose_leaders();
        report(&mut draft);

        draft.advance();
        draft.running().count()
    };
    let few = moves_at_once(4);
    let many = moves_at_once(16);
    assert!(few <= 6 && many > 6, "{few} and {many}");
}

#[test]
fn the_time_left_allows_for_one_node_that_receives_from_many() {
    let mut draft = cluster_with_disks(&[""; 13], &[1000; 13], 52);
    for shard_id in 1..=52 {
        facts_mut(&mut draft, shard_id).bytes = 4 * GIB;
    }
    report(&mut draft);
    draft.observed.nodes.get_mut(&13).unwrap().refuses_replicas = true;
    settle(&mut draft);
    draft.observed.nodes.get_mut(&13).unwrap().refuses_replicas = false;

    let plan = draft.plan();
    let arriving = plan.moves.iter().filter(|next| next.to_node_id == 13);
    let arriving_mib: u64 = arriving.map(|next| next.bytes >> 20).sum();
    assert!(arriving_mib > 0, "{plan:?}");
    // Two nodes send at a time, each at 64 MiB a second.
    assert!(plan.seconds_left >= arriving_mib / 128, "{plan:?}");
}

#[test]
fn leftovers_only_keep_their_own_shard_from_being_balanced() {
    let mut draft = cluster_with_disks(&[""; 4], &[100; 4], 8);
    facts_mut(&mut draft, 1).has_leftovers = true;
    let obstacles = draft.plan().obstacles.concat();
    assert!(obstacles.contains("rebalancing shard 1 "), "{obstacles}");

    let moves = settle(&mut draft);
    assert_eq!(draft.shards_on(4).len(), 6);
    assert!(moves.iter().all(|moving| moving.shard_id != 1));
}

#[test]
fn leftovers_make_no_node_look_overloaded() {
    let mut draft = cluster_with_disks(&[""; 6], &[1000; 6], 12);
    settle(&mut draft);
    let facts = facts_mut(&mut draft, 1);
    facts.has_leftovers = true;
    facts.bytes = 10 * GIB;
    facts.entries_per_second = 20_000.0;
    report(&mut draft);
    assert_eq!(settle(&mut draft), []);
}

#[test]
fn splits_that_follow_each_other_do_not_count_on_the_same_free_space() {
    let mut draft = cluster_with_disks(&[""; 3], &[80; 3], 3);
    for shard_id in 1..=3 {
        facts_mut(&mut draft, shard_id).bytes = 16 * GIB;
    }
    report(&mut draft);
    assert_eq!(draft.split_obstacle(3), None);

    for shard_id in 1..=2 {
        facts_mut(&mut draft, shard_id).has_leftovers = true;
    }
    let obstacle = draft.split_obstacle(3).unwrap();
    assert!(obstacle.contains("earlier splits"), "{obstacle}");
}

#[test]
fn a_shard_at_its_limit_can_split_until_the_status_warns_of_the_disks() {
    const RESERVE_BYTES: u64 = 512 << 20;
    for disk_gib in [20, 64, 100, 500] {
        let mut draft = cluster_with_disks(&[""; 3], &[disk_gib; 3], 1);
        draft.note_disks();
        let limit_bytes = draft.layout.split_mib() << 20;
        facts_mut(&mut draft, 1).bytes = limit_bytes;
        for node in draft.observed.nodes.values_mut() {
            node.free_bytes = disk_gib * GIB / 5 - RESERVE_BYTES;
        }
        assert_eq!(draft.split_obstacle(1), None, "{disk_gib} GiB");
    }
}

#[test]
fn a_large_shard_stays_whole_on_three_nodes_and_is_spread_when_a_fourth_stays() {
    let mut draft = cluster_with_disks(&[""; 4], &[200; 4], 1);
    facts_mut(&mut draft, 1).bytes = 10 * GIB;
    report(&mut draft);
    settle(&mut draft);
    assert_eq!(draft.layout.split_mib(), 16 << 10);

    draft.observed.spare_for = Duration::from_secs(600);
    draft.advance();
    assert!(draft.layout.running_split().is_some());

    facts_mut(&mut draft, 1).bytes = 5 * GIB;
    let half = draft.observed.shards[&1].clone();
    draft.observed.shards.insert(2, half);
    draft.enter_shards();
    report(&mut draft);
    settle(&mut draft);
    assert_eq!(draft.shards_on(4).len(), 1);
    assert_eq!(draft.layout.split_mib(), 2048);
}
