//! Tests three nodes with real connections between them.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cirrus_proto::Reason;
use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use futures::future::{join, join_all};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::node::{Incarnation, Node};
use crate::transport::wire::{self, MessageReader};

use super::{BOUND, Cluster, Settings, TestNode, put, soon, until, value};

#[tokio::test(flavor = "multi_thread")]
async fn entries_reach_every_node_and_an_idle_leader_still_knows_that_it_leads() {
    let cluster = Cluster::start(3, Settings::default()).await;
    join_all((0..300).map(async |nth| cluster.put(&format!("key{nth}"), &nth.to_string()).await))
        .await;
    for nth in 0..300 {
        cluster
            .until_all_have(&format!("key{nth}"), &nth.to_string())
            .await;
    }
    // No more writes follow, so only heartbeats can confirm the leader and spread the commit index.
    cluster
        .on_leader("read barrier", async |shard| {
            shard.read_barrier(soon()).await
        })
        .await;
    cluster
        .on_leader("lease barrier", async |shard| {
            shard.lease_barrier(soon()).await
        })
        .await;
    for node in &cluster.0 {
        until("its links are up", || {
            (1..=3).all(|peer| peer == node.id || node.replication.is_connected(peer))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_linearizable_read_sees_what_a_follower_has_applied_before_its_leader() {
    let cluster = Cluster::start(3, Settings::default()).await;
    cluster.transfer_to(1).await;
    cluster.put("key", "old").await;
    let leader = cluster.0[0].shard();
    let follower = cluster.0[1].shard();

    // A pause runs out after a second. If a slow machine has missed it, the round is repeated.
    for round in 0..20 {
        let pausing = leader.pause_after(leader.applied_next(), BOUND);
        let (pause, _) = join(pausing, cluster.put("other", "v")).await;
        let _pause = pause.unwrap();

        let new = round.to_string();
        let read = async {
            until("a follower shows the change", || {
                value(&follower, "key").is_some_and(|found| found == new)
            })
            .await;
            let was_behind = value(&leader, "key").unwrap() != new;
            leader.read_barrier(soon()).await.unwrap();
            assert_eq!(value(&leader, "key").unwrap(), new);
            was_behind
        };
        let (_, was_behind) = join(cluster.put("key", &new), read).await;
        if was_behind {
            return;
        }
    }
    panic!("the leader was never behind its follower");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_must_greet_again_can_be_called_meanwhile() {
    let cluster = Cluster::start(2, Settings::default()).await;
    let first = &cluster.0[0].replication;
    let second = cluster.0[1].member();
    until("the link is up", || first.is_connected(2)).await;
    let openings = || first.context.links.peers().contacts().openings(2);
    let before = openings();
    // The catalog lists a new disk only after its node has greeted.
    first.learn_node(
        Node {
            incarnation: Incarnation::default(),
            ..second.clone()
        },
        Vec::new(),
    );
    first.learn_node(second, Vec::new());
    until("the link was opened again", || {
        assert!(first.is_connected(2));
        openings() > before
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_that_are_written_to_are_hashed_at_one_entry() {
    const RATE: u64 = 1 << 40;
    let cluster = Cluster::start(3, Settings::default()).await;
    let ends = AtomicBool::new(false);
    let write = async |writer: usize| {
        for nth in 0.. {
            if ends.load(Ordering::Relaxed) {
                break;
            }
            cluster.put(&format!("key{writer}"), &nth.to_string()).await;
        }
    };
    let hash = async {
        let mut hashes = HashSet::new();
        for _ in 0..10 {
            let applied = cluster
                .0
                .iter()
                .map(|node| node.shard().applied_next())
                .max()
                .unwrap();
            let index = applied + 20;
            let shards: Vec<_> = cluster.0.iter().map(TestNode::shard).collect();
            let hashed = join_all(
                shards
                    .iter()
                    .map(|shard| shard.hash_state(index, BOUND, RATE)),
            )
            .await;
            let hashed: Vec<_> = hashed.into_iter().map(Result::unwrap).collect();
            for one in &hashed {
                assert_eq!(one.applied.log_id.unwrap().index, index);
                assert_eq!(
                    (one.hash, one.keys, one.bytes),
                    (hashed[0].hash, hashed[0].keys, hashed[0].bytes)
                );
            }
            hashes.insert(hashed[0].hash);
        }
        ends.store(true, Ordering::Relaxed);
        hashes.len()
    };
    let (hashes, _) = join(hash, join_all((0..4).map(write))).await;
    assert_eq!(hashes, 10, "each entry changes the state");

    // If the replica is already past the index, its current state is hashed. If the index is not
    // reached in time, the request fails.
    let shard = cluster.0[1].shard();
    let last = shard.applied_next() - 1;
    assert!(
        shard
            .hash_state(1, BOUND, RATE)
            .await
            .unwrap()
            .applied
            .log_id
            .unwrap()
            .index
            >= last
    );
    let failure = shard
        .hash_state(last + 1000, Duration::from_millis(100), RATE)
        .await
        .unwrap_err();
    assert_eq!(failure.reason, Reason::DeadlineExceeded);
    cluster.put("last", "1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_others_elect_a_leader_and_the_old_one_catches_up_when_it_returns() {
    let mut cluster = Cluster::start(3, Settings::default()).await;
    cluster.put("before", "1").await;
    cluster.transfer_to(1).await;
    let term = cluster.0[0].shard().report().term;
    let old = cluster.0.remove(0);
    old.gateway.close();
    old.shard().stop().await;
    old.replication.context.links.close();

    cluster.put("meanwhile", "2").await;
    let leader = cluster
        .leader()
        .map(|node| (node.id, node.shard().report().term));
    assert!(
        leader.is_some_and(|(id, new_term)| id != 1 && new_term > term),
        "{leader:?} after term {term}"
    );
    cluster.0.push(old.crash_and_restart().await);
    cluster.until_all_have("before", "1").await;
    cluster.until_all_have("meanwhile", "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_goes_where_it_is_sent_and_no_write_is_lost() {
    let cluster = Cluster::start(3, Settings::default()).await;
    for target in [2, 3, 1, 3] {
        cluster.transfer_to(target).await;
        until("the target leads", || {
            cluster.leader().is_some_and(|leader| leader.id == target)
        })
        .await;
        cluster.put("last-leader", &target.to_string()).await;
        cluster
            .until_all_have("last-leader", &target.to_string())
            .await;
    }
    let failure = cluster.on_leader("refuse", async |shard| {
        Ok(shard
            .transfer_leader(9, Duration::from_secs(1))
            .await
            .unwrap_err())
    });
    assert_eq!(
        failure.await.reason,
        Reason::InvalidField,
        "a node that is no voter"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_nothing_is_acknowledged() {
    let cluster = Cluster::start(3, Settings::default()).await;
    cluster.put("key", "before").await;
    cluster.transfer_to(1).await;
    let shard = cluster.0[0].shard();
    for node in &cluster.0 {
        node.gateway.close();
    }
    let failure = shard
        .execute(
            put("key", "alone"),
            Instant::now() + Duration::from_millis(500),
        )
        .await
        .unwrap_err();
    // Usually the outcome is unknown, since the leader cannot know whether its peers received the
    // entry. If it has already noticed that they do not answer, it refuses the command instead.
    assert!(
        matches!(
            failure.reason,
            Reason::OutcomeUnknown | Reason::NoLeader | Reason::NotLeader
        ),
        "{failure}"
    );
    assert_eq!(value(&shard, "key").unwrap(), "before");
    assert!(
        shard
            .read_barrier(Instant::now() + Duration::from_millis(500))
            .await
            .is_err()
    );

    for node in &cluster.0 {
        node.gateway.open();
    }
    cluster.put("key", "after").await;
    cluster.until_all_have("key", "after").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_comes_after_a_purge_gets_a_snapshot_and_can_send_it_on() {
    let settings = Settings::default().with_short_log();
    let mut cluster = Cluster::start(1, settings.clone()).await;
    let mut written = 0;
    while cluster.0[0].purged_upto().is_none_or(|purged| purged < 10) {
        cluster.put(&format!("key{written}"), "v").await;
        written += 1;
        assert!(written < 10_000, "the log is never purged");
    }
    for id in [2, 3] {
        let newcomer = TestNode::start(id, settings.clone()).await;
        cluster.add_voter(&newcomer).await;
        cluster.0.push(newcomer);
        for nth in 0..written {
            cluster.until_all_have(&format!("key{nth}"), "v").await;
        }
        let newcomer = &cluster.0[cluster.0.len() - 1];
        // After a snapshot has been installed, openraft purges the log up to it. The snapshot's
        // values may be readable before that.
        until("the snapshot replaces the log", || {
            newcomer.purged_upto().is_some()
        })
        .await;
        until("nothing is left behind", || {
            !newcomer
                .snapshots()
                .iter()
                .any(|name| name.starts_with("received"))
        })
        .await;
        // The next new node gets its snapshot from this one, which has never built a snapshot
        // itself.
        cluster.transfer_to(id).await;
        until("the newcomer leads", || {
            cluster.leader().is_some_and(|leader| leader.id == id)
        })
        .await;
    }
    cluster.put("last", "v").await;
    cluster.until_all_have("last", "v").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vote_of_a_term_that_no_election_reaches_is_refused() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let own = node.member();
    let stranger = Node {
        node_id: 9,
        incarnation: Incarnation::new([9; 16]),
        starts: 1,
        ..Node::default()
    };
    let opening = pb::LinkOpening {
        from: Some(pb::Greeting {
            node: Some(stranger.into()),
            ..node.replication.greeting()
        }),
        to_node_id: own.node_id,
        to_incarnation: own.incarnation.to_bytes(),
    };
    let mut stream = TcpStream::connect(own.address).await.unwrap();
    assert_eq!(wire::call(&mut stream, &opening).await.unwrap().refused, "");
    let (reader, mut writer) = stream.into_split();
    let mut answers = MessageReader::new(reader);
    for term in [u64::MAX, u64::MAX >> 2, 1 << 40] {
        let vote = pb::VoteRequest {
            vote: Some(pb::Vote {
                term,
                replica_id: 9,
                committed: false,
            }),
            last_log_id: Some(pb::LogId {
                term,
                index: u64::MAX,
            }),
            ..pb::VoteRequest::default()
        };
        let frame = pb::LinkFrame {
            shard_id: 1,
            replica_id: 1,
            call_id: 1,
            body: Some(Body::Vote(vote)),
        };
        let message = pb::LinkMessage {
            frames: vec![frame],
        };
        wire::write_messages(&mut writer, futures::stream::iter([message]))
            .await
            .unwrap();
        let answer = answers.next().await.unwrap().unwrap().frames.remove(0).body;
        assert!(
            matches!(answer, Some(Body::Failed(_))),
            "term {term}: {answer:?}"
        );
    }
    node.shard()
        .execute(put("key", "value"), soon())
        .await
        .unwrap();
    let node = node.crash_and_restart().await;
    node.until_it_leads().await;
    assert!(node.shard().report().term < 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn hashing_ends_soon_after_its_caller_has_given_up() {
    let node = TestNode::lead_alone(Settings {
        shard_id: 19,
        ..Settings::default()
    })
    .await;
    node.shard()
        .execute(put("key", "v".repeat(500_000)), soon())
        .await
        .unwrap();
    // At one byte per second, this would take days.
    let hashed = tokio::time::timeout(
        Duration::from_millis(300),
        node.shard().hash_state(1, BOUND, 1),
    )
    .await;
    assert!(hashed.is_err(), "it has ended");
    // This fails unless the hashing lets go of the state.
    node.crash_and_restart().await;
}
