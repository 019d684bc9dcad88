#![allow(clippy::unwrap_used)]

use super::*;

fn node(node_id: u64, incarnation: u8, starts: u64) -> Node {
    let address = format!("a{node_id}:1");
    let incarnation = Incarnation::new([incarnation; 16]);
    Node {
        node_id,
        incarnation,
        starts,
        address,
        http_address: String::new(),
    }
}

fn greeting(cluster_id: &str, node: Node, start_record: u64) -> pb::Greeting {
    // Give each start record a different start id.
    let start_id = 1000 + start_record;
    pb::Greeting {
        cluster_id: cluster_id.to_owned(),
        node: Some(node.into()),
        start_record,
        start_id,
        feature_level_max: feature_level::MIN,
        ..Default::default()
    }
}

#[test]
fn a_node_below_the_lowest_level_is_refused_even_while_the_level_is_unknown() {
    let peers = Peers::alone(node(1, 1, 1), 1, 7);
    peers.set_cluster("c");
    let too_old = pb::Greeting {
        feature_level_max: feature_level::MIN - 1,
        ..greeting("c", node(2, 2, 1), 1)
    };
    let refusal = peers.meet(&too_old).unwrap_err();
    assert!(refusal.contains("install a newer version"), "{refusal}");
}

#[test]
fn only_nodes_that_are_who_they_should_be_are_met() {
    let peers = Peers::alone(node(1, 1, 1), 1, 7);
    let meet = |cluster: &str, node: Node, start_record| {
        peers.meet(&greeting(cluster, node, start_record))
    };

    assert!(
        meet("c", node(2, 2, 1), 1)
            .unwrap_err()
            .contains("belongs to no cluster yet")
    );
    peers.set_cluster("c");
    assert!(
        meet("other", node(2, 2, 1), 1)
            .unwrap_err()
            .contains("belongs to cluster \"other\"")
    );
    assert!(
        meet("c", node(1, 2, 1), 1)
            .unwrap_err()
            .contains("the same id")
    );

    meet("c", node(2, 2, 3), 100).unwrap();
    meet("c", node(2, 2, 3), 100).unwrap();
    assert!(peers.accept_last_record(&node(2, 2, 3), 150));
    assert!(
        meet("c", node(2, 2, 2), 90)
            .unwrap_err()
            .contains("older copy"),
        "fewer starts"
    );
    assert!(
        meet("c", node(2, 2, 3), 99)
            .unwrap_err()
            .contains("older copy"),
        "another start with the same count"
    );
    assert!(
        meet("c", node(2, 2, 4), 150)
            .unwrap_err()
            .contains("older copy"),
        "it lacks one record"
    );
    assert!(
        meet("c", node(2, 2, 9), 155)
            .unwrap_err()
            .contains("older copy"),
        "starts do not make up for it"
    );
    let moved = Node {
        address: "new:1".to_owned(),
        ..node(2, 2, 4)
    };
    let refusal = meet("c", moved.clone(), 151).unwrap_err();
    assert!(
        refusal.contains("which runs at a2:1") && !refusal.contains("older copy"),
        "{refusal}"
    );
    peers.link_ended(&node(2, 2, 3));
    meet("c", moved, 151).unwrap();
    assert_eq!(peers.addresses(&node(2, 2, 3)), ["new:1", "a2:1"]);
    assert!(
        !peers.accept_last_record(&node(2, 2, 3), 150),
        "a later start took its place"
    );
    // This greeting comes from a copy that has the same number of starts and the same first record
    // as the original.
    let twin = pb::Greeting {
        start_id: 8,
        ..greeting("c", node(2, 2, 4), 151)
    };
    assert!(peers.meet(&twin).unwrap_err().contains("older copy"));

    // The node greeted this one before the catalog listed it. It must greet once more before its
    // reports count.
    meet("c", node(2, 7, 1), 1).unwrap();
    peers.learn(node(2, 7, 1), vec![Incarnation::new([2; 16])]);
    assert!(!peers.accept_last_record(&node(2, 7, 1), 500));
    meet("c", node(2, 7, 1), 1).unwrap();
    assert!(peers.accept_last_record(&node(2, 7, 1), 500));
    assert!(
        meet("c", node(2, 2, 9), 999)
            .unwrap_err()
            .contains("obsolete data directory")
    );
    assert!(peers.is_replaced(&node(2, 2, 9)) && !peers.is_replaced(&node(2, 7, 1)));
    meet("c", node(2, 7, 1), 1).unwrap();

    let next_start = Peers::alone(node(1, 1, 2), 9, 8);
    next_start.set_cluster("c");
    next_start.recall(peers.records());
    let meet = |node: Node, start_record| next_start.meet(&greeting("c", node, start_record));
    assert!(
        meet(node(2, 7, 2), 500).unwrap_err().contains("older copy"),
        "noticed after this node restarted, too"
    );
    meet(node(2, 7, 2), 501).unwrap();
}

#[test]
fn a_greeting_in_a_nodes_name_keeps_it_out_of_nothing() {
    let peers = Peers::alone(node(1, 1, 1), 1, 7);
    peers.set_cluster("c");
    peers.meet(&greeting("c", node(2, 2, 3), 100)).unwrap();
    let own = peers.admit(&greeting("c", node(2, 2, 3), 100)).unwrap();
    let moved = Node {
        address: "elsewhere:1".to_owned(),
        ..node(2, 2, 90)
    };
    for forged in [node(2, 2, 90), moved, node(2, 9, 1)] {
        peers.admit(&greeting("c", forged, u64::MAX / 2)).unwrap();
    }
    assert!(peers.is_still_admitted(&own));
    assert!(peers.accept_last_record(&node(2, 2, 3), 150));
    assert_eq!(
        peers.addresses(&node(2, 2, 3)),
        ["a2:1", "elsewhere:1"],
        "it runs where it was met"
    );
    peers.link_ended(&node(2, 2, 3));
    peers.admit(&greeting("c", node(2, 2, 4), 151)).unwrap();
    peers.meet(&greeting("c", node(2, 2, 4), 151)).unwrap();
    assert!(
        !peers.is_still_admitted(&own),
        "a later start took its place"
    );
    assert!(
        peers
            .admit(&greeting("c", node(2, 2, 3), 100))
            .unwrap_err()
            .contains("older copy")
    );
}

#[test]
fn a_node_that_is_refused_for_an_older_copy_knows_it() {
    let peers = Peers::alone(node(1, 1, 1), 1, 7);
    peers.refused_by(2, Some("another cluster".to_owned()));
    assert_eq!(peers.outdated(), None);
    peers.refused_by(3, Some(format!("node 1 at a1:1 {OLDER_COPY}")));
    assert!(peers.outdated().unwrap().contains("node 1"));
}
