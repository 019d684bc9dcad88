#![allow(clippy::unwrap_used)]

use super::*;

/// Returns a cluster with a node in each of the zones, whose shards are all on node 1.
pub(super) fn cluster(zones: &[&str], shards: u32) -> Draft {
    let facts = ShardFacts {
        voters: BTreeSet::from([1]),
        ..ShardFacts::default()
    };
    let observed = Observed {
        first_shard_count: shards,
        nodes: (1..)
            .zip(zones.iter().map(|zone| NodeFacts::fresh(zone)))
            .collect(),
        shards: (0..=shards).map(|id| (id, Some(facts.clone()))).collect(),
        spare_for: Duration::ZERO,
    };
    Draft::new(StoredLayout::default(), observed)
}

/// Plays the shards' leaders until nothing changes any more.
fn settled(mut draft: Draft) -> Draft {
    for _ in 0..1000 {
        let before = draft.layout.clone();
        draft.advance();
        // The reports name no leaders, so all shards count as having the same sender.
        assert!(draft.running().count() <= 2);
        for (shard_id, shard) in &draft.layout.shards {
            draft
                .observed
                .shards
                .get_mut(shard_id)
                .unwrap()
                .as_mut()
                .unwrap()
                .voters = shard.voters.iter().copied().collect();
        }
        if let Some(split) = draft.layout.running_split() {
            let parent = draft.observed.shards[&split.shard_id].clone();
            draft.observed.shards.insert(split.new_shard_id, parent);
            draft.enter_shards();
        }
        if draft.layout == before {
            return draft;
        }
    }
    panic!("the moves never end: {:?}", draft.events.last());
}

fn joined(mut draft: Draft, node_id: u64, zone: &str) -> Draft {
    draft.observed.nodes.insert(node_id, NodeFacts::fresh(zone));
    Draft::new(draft.layout, draft.observed)
}

fn silent(mut draft: Draft, node_id: u64, seconds: u64) -> Draft {
    draft.observed.nodes.get_mut(&node_id).unwrap().silent_for = Some(Duration::from_secs(seconds));
    draft
}

/// Returns the difference between the highest and the lowest number of data shards that count for a
/// node.
fn spread(draft: &Draft, counts: impl Fn(&ShardLayout, &u64) -> bool) -> usize {
    let per_node = || {
        draft.layout.nodes.keys().map(|id| {
            draft
                .layout
                .shards
                .values()
                .skip(1)
                .filter(|shard| counts(shard, id))
                .count()
        })
    };
    per_node().max().unwrap() - per_node().min().unwrap()
}

fn removal(node_id: u64) -> Departure {
    Departure {
        node_id,
        is_final: true,
        ..Departure::default()
    }
}

#[test]
fn replicas_and_leaders_stay_even_while_a_cluster_grows_and_shrinks() {
    let check = |draft: Draft| {
        let nodes = draft
            .layout
            .nodes
            .values()
            .filter(|node| !node.state().is_leaving())
            .count();
        let draft = settled(draft.clone());
        assert_eq!(draft.layout.nodes.len(), nodes);
        assert!(
            draft
                .layout
                .shards
                .values()
                .skip(1)
                .all(|shard| shard.voters.len() == nodes.min(3))
        );
        assert_eq!(
            draft.layout.shards[&0].voters.len(),
            if nodes >= 5 { 5 } else { nodes.min(3) }
        );
        assert!(
            spread(&draft, |shard, id| shard.voters.contains(id)) <= 1,
            "{draft:?}"
        );
        assert!(
            spread(&draft, |shard, id| shard.leader == *id) <= 1,
            "{draft:?}"
        );
        draft
    };
    for shards in [1, 2, 8, 17] {
        let mut draft = (2..=7).fold(cluster(&[""], shards), |draft, node_id| {
            check(joined(draft, node_id, ""))
        });
        for node_id in 1..=4 {
            draft.depart(removal(node_id)).unwrap();
            draft = check(draft);
        }
    }
}

#[test]
fn every_shard_survives_the_loss_of_a_zone_once_there_are_three() {
    let draft = settled(joined(settled(cluster(&["a", "a", "a", "b"], 8)), 5, "c"));
    for shard in draft.layout.shards.values() {
        assert!(
            shard.voters.len() == 3 && shard.voters.ends_with(&[4, 5]),
            "{shard:?}"
        );
    }
}

#[test]
fn nodes_with_a_large_or_busy_shard_get_fewer_others() {
    for (bytes, entries_per_second) in [(50 << 30, 0.0), (0, 20_000.0)] {
        let mut draft = settled(cluster(&[""; 6], 12));
        let heavy = draft.observed.shards.get_mut(&1).unwrap().as_mut().unwrap();
        heavy.bytes = bytes;
        heavy.entries_per_second = entries_per_second;
        let draft = settled(draft);
        assert!(
            draft.layout.shards[&1]
                .voters
                .iter()
                .all(|id| draft.shards_on(*id).len() <= 3),
            "{draft:?}"
        );
    }
}

#[test]
fn a_silent_node_loses_its_replicas_only_after_the_limit_and_only_to_another_node() {
    let four = settled(cluster(&[""; 4], 8));
    assert_eq!(settled(silent(four.clone(), 2, 599)).layout, four.layout);
    assert!(settled(silent(four, 2, 600)).shards_on(2).is_empty());
    let three = settled(silent(settled(cluster(&[""; 3], 8)), 2, 600));
    assert_eq!(three.shards_on(2).len(), 9);
    assert!(three.plan().obstacles[0].contains("cluster add"));
}

#[test]
fn the_plan_lists_the_moves_that_then_happen() {
    let mut draft = joined(settled(cluster(&[""; 3], 8)), 4, "");
    draft.layout.paused = true;
    let mut draft = settled(draft);
    assert!(draft.shards_on(4).is_empty());
    let planned: Vec<String> = draft
        .plan()
        .moves
        .iter()
        .map(|next| format!("{} is complete", describe(next)))
        .collect();
    draft.layout.paused = false;
    let mut happened = settled(draft).events;
    happened.retain(|event| event.ends_with("is complete"));
    assert_eq!((planned.len(), planned), (6, happened));
}

#[test]
fn a_move_to_a_node_that_vanishes_is_taken_back() {
    let mut draft = joined(settled(cluster(&[""; 3], 8)), 4, "");
    draft.advance();
    assert_eq!(draft.shards_on(4).len(), 2);
    let draft = settled(silent(draft, 4, 31));
    assert!(
        draft
            .layout
            .shards
            .values()
            .all(|shard| shard.voters == [1, 2, 3])
    );
}

#[test]
fn a_refusal_names_what_would_be_lost() {
    let of = |nodes: usize| settled(cluster(&vec![""; nodes], 2));
    let anyway = Departure {
        accept_fewer_replicas: true,
        ..removal(1)
    };
    let mut leaderless = of(4);
    leaderless.observed.shards.insert(2, None);
    for (mut draft, departure, expected) in [
        (of(1), anyway, "all data would be lost"),
        (of(3), removal(1), "2 replicas instead of 3"),
        (of(3), removal(9), "its nodes are 1, 2 and 3"),
        (silent(of(3), 2, 1), anyway, "start the nodes that are down"),
        (
            silent(joined(of(3), 4, ""), 4, 1),
            removal(1),
            "can take shards 0, 1 and 2 from node 1",
        ),
        (leaderless, anyway, "no leader answers for shard 2"),
    ] {
        let message = draft.depart(departure).unwrap_err().message;
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_move_that_hangs_gives_way() {
    let mut balancing = joined(settled(cluster(&[""; 3], 8)), 4, "");
    balancing.advance();
    let mut cut_off = balancing.clone();
    cut_off
        .observed
        .shards
        .values_mut()
        .flatten()
        .for_each(|facts| facts.unreached = BTreeSet::from([4]));
    cut_off.advance();
    assert_eq!(cut_off.running().count(), 0);
    let mut repairing = silent(balancing, 3, 600);
    repairing.advance();
    assert_eq!(
        repairing
            .running()
            .map(|moving| moving.from_node_id)
            .collect::<Vec<_>>(),
        [3, 3]
    );
}

#[test]
fn a_voter_that_is_down_goes_before_one_that_the_majority_needs() {
    let mut draft = settled(cluster(&[""; 5], 0));
    draft.depart(removal(5)).unwrap();
    draft.advance();
    let mut draft = silent(silent(draft, 1, 1), 2, 1);
    draft.advance();
    assert_eq!(draft.layout.shards[&0].voters, [1, 3, 4, 5]);
}

#[test]
fn a_split_waits_until_its_nodes_are_ready_and_then_cannot_be_cancelled() {
    let mut draft = settled(cluster(&["", "", ""], 2));
    draft
        .plan_splits(cirrus_proto::v1::SplitShardsRequest {
            shard_count: 4,
            ..Default::default()
        })
        .unwrap();
    for is_ready in [false, true] {
        draft.observed.nodes.get_mut(&3).unwrap().is_ready = is_ready;
        draft.advance();
        assert_eq!(
            draft.layout.running_split().is_some(),
            is_ready,
            "{:?}",
            draft.plan()
        );
    }
    draft.cancel_splits();
    assert_eq!(draft.layout.planned_splits.len(), 1);
}

#[test]
fn a_shard_that_is_being_split_off_is_no_obstacle() {
    let mut draft = settled(cluster(&["", "", ""], 2));
    let request = cirrus_proto::v1::SplitShardsRequest {
        shard_count: 3,
        ..Default::default()
    };
    draft.plan_splits(request).unwrap();
    draft.advance();
    let new_shard_id = draft.layout.running_split().unwrap().new_shard_id;

    draft.observed.shards.insert(new_shard_id, None);
    let plan = draft.plan();
    assert!(!plan.obstacles.concat().contains("no leader"), "{plan:?}");
    assert!(plan.incomplete);

    draft.observed.shards.insert(1, None);
    assert_eq!(
        draft.plan().obstacles[0],
        "no leader answers for shard 1; see `cirrus status`"
    );
}

#[test]
fn the_only_shard_can_be_split() {
    let request = cirrus_proto::v1::SplitShardsRequest {
        shard_count: 2,
        ..Default::default()
    };
    let mut draft = settled(cluster(&[""], 1));
    draft.plan_splits(request).unwrap();
    assert_eq!(draft.layout.planned_splits.len(), 1);
}

#[test]
fn a_busy_shard_waits_for_an_idle_processor_and_a_large_one_does_not() {
    for (is_for_load, idle_percent, splits) in
        [(true, 49, false), (true, 50, true), (false, 0, true)]
    {
        let mut draft = settled(cluster(&[""; 3], 1));
        for (node_id, node) in &mut draft.observed.nodes {
            node.idle_processor_percent = if *node_id == 3 { idle_percent } else { 0 };
        }
        let facts = draft.observed.shards.get_mut(&1).unwrap().as_mut().unwrap();
        facts.slots = Some(SlotRange::ALL);
        facts.split_reason = "it has a reason".to_owned();
        facts.split_is_for_load = is_for_load;

        draft.advance();
        assert_eq!(draft.layout.running_split().is_some(), splits);
        let warnings = draft.split_warnings().concat();
        assert_eq!(warnings.contains("of a CPU core idle"), !splits);
    }
}

fn shard_count(draft: &Draft) -> usize {
    draft.data_shards().count()
}

#[test]
fn every_node_gets_data_in_the_end_and_no_shard_is_split_without_need() {
    for nodes in 1..=13_usize {
        let mut draft = settled(cluster(&vec![""; nodes], 1));
        assert_eq!(shard_count(&draft), (nodes / 3).max(1), "{nodes} nodes");
        let is_announced = draft.plan().obstacles.concat().contains("after 600 s");
        assert_eq!(is_announced, nodes > 3 && !nodes.is_multiple_of(3));

        draft.observed.spare_for = Duration::from_secs(600);
        let draft = settled(draft);
        assert_eq!(shard_count(&draft), nodes.div_ceil(3), "{nodes} nodes");
        for node_id in draft.layout.nodes.keys() {
            let mut shards = draft.data_shards();
            let has_data = shards.any(|(_, shard)| shard.voters.contains(node_id));
            assert!(has_data, "node {node_id} in {draft:?}");
        }
    }
}

#[test]
fn no_shard_is_split_for_nodes_that_cannot_take_it_or_only_replace_others() {
    let five = joined(joined(settled(cluster(&[""; 3], 1)), 4, ""), 5, "");
    let six = joined(settled(five), 6, "");
    assert_eq!(six.plan().splits[0].reason, "3 nodes would hold no data");

    let mut replacing = six.clone();
    replacing.depart(removal(1)).unwrap();
    let mut paused = six.clone();
    paused.layout.paused = true;
    let mut forbidden = six.clone();
    forbidden.layout.settings = vec![cirrus_proto::v1::ClusterSettings {
        values: [("split_spare_seconds".to_owned(), 0)].into(),
        ..Default::default()
    }];

    for draft in [replacing, paused, forbidden, silent(six, 6, 1)] {
        assert_eq!(draft.plan().splits, []);
        assert_eq!(shard_count(&settled(draft)), 1);
    }
}

fn with_factor(mut draft: Draft, factor: u64) -> Draft {
    let values = [("replication_factor".to_owned(), factor)].into();
    draft
        .layout
        .settings
        .push(cirrus_proto::v1::ClusterSettings {
            values,
            ..Default::default()
        });
    draft
}

#[test]
fn the_catalog_survives_as_many_lost_nodes_as_the_data() {
    let five = settled(with_factor(cluster(&["a", "a", "a", "b", "c"], 4), 5));
    assert!(
        five.layout
            .shards
            .values()
            .all(|shard| shard.voters.len() == 5),
        "{five:?}"
    );
    let three = settled(with_factor(five, 3));
    assert!(
        three
            .layout
            .shards
            .values()
            .all(|shard| shard.voters.len() == 3),
        "{three:?}"
    );
}

#[test]
fn the_plan_names_shards_that_no_node_has_space_for() {
    let mut draft = joined(settled(cluster(&[""; 2], 2)), 3, "");
    draft.observed.nodes.get_mut(&3).unwrap().free_bytes = 1000;
    draft
        .observed
        .shards
        .get_mut(&2)
        .unwrap()
        .as_mut()
        .unwrap()
        .bytes = 1000;
    let obstacles = settled(draft).plan().obstacles;
    assert!(
        obstacles.len() == 1 && obstacles[0].contains("another replica of shard 2"),
        "{obstacles:?}"
    );
}

#[test]
fn a_node_that_cannot_create_replicas_holds_up_no_repair() {
    let mut draft = silent(
        joined(joined(settled(cluster(&[""; 3], 8)), 4, ""), 5, ""),
        3,
        600,
    );
    draft.advance();
    assert!(draft.running().any(|moving| moving.to_node_id == 4));
    draft.observed.nodes.get_mut(&4).unwrap().refuses_replicas = true;
    let draft = settled(draft);
    assert!(
        draft
            .layout
            .shards
            .values()
            .all(|shard| shard.voters == [1, 2, 5]),
        "{draft:?}"
    );
    assert!(draft.plan().obstacles[0].contains("node 4 cannot store"));
}

#[test]
fn a_drained_node_that_has_become_a_voter_is_no_longer_safe_to_stop() {
    let mut draft = joined(settled(cluster(&[""; 3], 2)), 4, "");
    draft
        .depart(Departure {
            node_id: 4,
            ..Departure::default()
        })
        .unwrap();
    draft.advance();
    assert_eq!(draft.state(4), NodeState::Drained);
    draft
        .observed
        .shards
        .get_mut(&1)
        .unwrap()
        .as_mut()
        .unwrap()
        .voters = BTreeSet::from([1, 2, 4]);
    draft.advance();
    assert_eq!(draft.state(4), NodeState::Draining);
    draft
        .observed
        .shards
        .get_mut(&1)
        .unwrap()
        .as_mut()
        .unwrap()
        .voters = BTreeSet::from([1, 2, 3]);
    draft.advance();
    assert_eq!(draft.state(4), NodeState::Drained);
}

#[test]
fn a_new_cluster_keeps_its_leaders_whichever_shards_report_first() {
    let mut all = cluster(&[""; 3], 4).observed;
    all.shards
        .values_mut()
        .flatten()
        .for_each(|facts| facts.voters = BTreeSet::from([1, 2, 3]));
    let mut first = all.clone();
    first.shards.extend([(2, None), (3, None)]);
    let mut draft = Draft::new(StoredLayout::default(), first);
    draft.advance();
    let draft = settled(Draft::new(draft.layout, all));
    assert_eq!(
        Vec::from_iter(draft.layout.shards.values().map(|shard| shard.leader)),
        [1, 2, 3, 1, 2]
    );
}
