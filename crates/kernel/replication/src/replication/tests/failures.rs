//! Tests that a failed group is counted, and restarted from its log and state.

use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::task::Poll;
use std::time::Duration;

use cirrus_proto::Reason;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use openraft::network::{NetStreamAppend as _, RPCOption, RaftNetworkFactory as _};
use tokio::time::Instant;

use super::{
    BOUND, Cluster, DiskStall, HALF_WRITTEN, PANICS, PANICS_APART, Settings, TestNode, increment,
    incremented, put, soon, until, value,
};
use crate::raft::network::NetworkFactory;
use crate::raft::types::AppendRequest;
use crate::snapshot::followers::Followers;

static METRICS: LazyLock<PrometheusHandle> =
    LazyLock::new(|| PrometheusBuilder::new().install_recorder().unwrap());

/// Returns how often a shard's group has failed, according to the metric. Each test in this file
/// uses a different shard, because all tests in the process share the metrics.
fn failures(shard_id: u32) -> u64 {
    counted("cirrus_group_failures_total", shard_id)
}

fn counted(name: &str, shard_id: u32) -> u64 {
    let prefix = format!("{name}{{shard=\"{shard_id}\"}} ");
    let rendered = METRICS.render();
    rendered
        .lines()
        .find_map(|line| line.strip_prefix(&prefix))
        .map_or(0, |count| count.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_panics_is_restarted_with_all_that_it_acknowledged() {
    let settings = Settings {
        shard_id: 21,
        ..Settings::default()
    };
    let node = TestNode::lead_alone(settings).await;
    assert_eq!(failures(21), 0);
    let before = node.shard();
    before.execute(increment("counter"), soon()).await.unwrap();
    let stall = DiskStall::begin(&node);
    let in_flight = before.submit(increment("counter"), soon(), None).unwrap();
    until("it is evaluated", || node.evaluations.begun() == 2).await;
    before
        .group()
        .external_request(|_| panic!("as the test wants"))
        .await
        .unwrap();
    let failure = in_flight.outcome().await.unwrap_err();
    assert!(
        matches!(failure.reason, Reason::OutcomeUnknown | Reason::NotLeader),
        "{failure}"
    );
    drop(stall);

    until("another group runs", || {
        !Arc::ptr_eq(&node.shard(), &before)
    })
    .await;
    node.until_it_leads().await;
    let counted = incremented(
        &node
            .shard()
            .execute(increment("counter"), soon())
            .await
            .unwrap(),
    );
    match failure.reason {
        Reason::OutcomeUnknown => assert!((2..=3).contains(&counted), "{counted}"),
        _ => assert_eq!(counted, 2, "nothing happened, as it said"),
    }
    assert_eq!(failures(21), 1);
    assert_eq!(node.replication.failed(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_whose_state_machine_panics_is_restarted() {
    let node = TestNode::lead_alone(Settings {
        shard_id: 41,
        ..Settings::default()
    })
    .await;
    assert_eq!(failures(41), 0);
    let before = node.shard();
    before.execute(increment("counter"), soon()).await.unwrap();

    before
        .group()
        .external_state_machine_request(|_| panic!("as the test wants"))
        .await
        .unwrap();
    // openraft only notices the panic when it has an entry to apply.
    let deadline = soon();
    while failures(41) == 0 {
        assert!(Instant::now() < deadline, "the failure is not noticed");
        before
            .execute(
                put("key", "value"),
                Instant::now() + Duration::from_millis(100),
            )
            .await
            .unwrap_err();
    }

    until("another group runs", || {
        !Arc::ptr_eq(&node.shard(), &before)
    })
    .await;
    node.until_it_leads().await;
    assert_eq!(
        incremented(
            &node
                .shard()
                .execute(increment("counter"), soon())
                .await
                .unwrap()
        ),
        2
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_follower_acknowledges_only_what_is_on_its_disk() {
    let cluster = Cluster::start(
        2,
        Settings {
            shard_id: 30,
            ..Settings::default()
        },
    )
    .await;
    cluster.put("key", "first").await;
    cluster.until_all_have("key", "first").await;
    cluster.transfer_to(1).await;
    let [leader, follower] = &cluster.0[..] else {
        panic!("two nodes")
    };
    leader.until_it_leads().await;
    let stall = DiskStall::begin(follower);
    let last = follower.shard().log().state().last;
    let pending = leader
        .shard()
        .submit(
            put("key", "second"),
            Instant::now() + Duration::from_secs(4),
            None,
        )
        .unwrap();
    until("the entry arrives", || {
        follower.shard().log().state().last != last
    })
    .await;
    follower
        .shard()
        .group()
        .external_request(|_| panic!("as the test wants"))
        .await
        .unwrap();
    assert_eq!(
        pending.outcome().await.unwrap_err().reason,
        Reason::OutcomeUnknown,
        "only one disk has the entry"
    );
    drop(stall);
    cluster.put("key", "last").await;
    cluster.until_all_have("key", "last").await;
}

/// A restarted replica has forgotten the lease that it granted. If it voted at once, `LEASE` reads
/// of the old leader could be stale.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_group_stays_down_until_its_leaders_lease_has_ended() {
    // The lease is much longer than the panic and the restart take by themselves, even on a busy
    // machine.
    let mut settings = Settings {
        shard_id: 31,
        ..Settings::default()
    };
    settings.timing.election_max_ms = 5000;
    let node = TestNode::lead_alone(settings).await;
    let before = node.shard();
    let failed = Instant::now();
    before
        .group()
        .external_request(|_| panic!("as the test wants"))
        .await
        .unwrap();
    until("another group runs", || {
        !Arc::ptr_eq(&node.shard(), &before)
    })
    .await;
    assert!(failed.elapsed() >= Duration::from_millis(node.settings.timing.election_max_ms));
}

/// The failed log still has the vote in memory. A restarted group would report it, although it is
/// not durable.
#[tokio::test(flavor = "multi_thread")]
async fn no_group_runs_again_after_its_nodes_log_has_failed() {
    let settings = Settings {
        shard_id: 29,
        ..Settings::default()
    };
    let node = TestNode::lead_alone(settings).await;
    assert_eq!(failures(29), 0);
    node.settings.syncs_fail.store(true, Ordering::Relaxed);
    node.shard()
        .execute(increment("counter"), soon())
        .await
        .unwrap_err();
    // The shard's supervisor may or may not see the failure before the node stops all groups.
    until("the group has stopped", || node.shard().is_stopping()).await;
    let restarted = node
        .replication
        .restart_shard(29, node.shard().state().clone())
        .await;
    assert!(
        restarted.is_err() && failures(29) <= 1,
        "the group was restarted"
    );
    assert!(node.replication.failed().is_some());
}

/// Nobody waits until the last committed id is durable, so no group notices that it was not
/// written.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_log_failed_knows_it_before_the_next_write() {
    let node = TestNode::lead_alone(Settings {
        shard_id: 28,
        ..Settings::default()
    })
    .await;
    node.settings.syncs_fail.store(true, Ordering::Relaxed);
    // An earlier write may already have failed.
    let saved = node
        .replication
        .context
        .log
        .shard(u32::MAX)
        .save_committed(None);
    assert!(
        saved.is_ok() || node.replication.failed().is_some(),
        "{saved:?}"
    );
    until("the node fails", || node.replication.failed().is_some()).await;
    assert_eq!(node.replication.disk().wait, Duration::ZERO);
}

/// Reproduces openraft issue 2116: a snapshot replaces entries that a follower has received but not
/// applied, while the follower waits for an fsync. If openraft's core panics, the supervisor must
/// restart the group.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_gets_a_snapshot_over_entries_it_did_not_apply_goes_on() {
    let settings = Settings {
        shard_id: 22,
        ..Settings::default()
    }
    .with_short_log();
    let cluster = Cluster::start(3, settings).await;
    assert_eq!(failures(22), 0);
    cluster.transfer_to(1).await;
    cluster.put("key", "first").await;
    cluster.until_all_have("key", "first").await;
    let [leader, other, follower] = &cluster.0[..] else {
        panic!("three nodes")
    };

    // The follower gets an entry that cannot be committed: its disk hangs, and the other follower
    // is cut off.
    other.gateway.close();
    let stall = DiskStall::begin(follower);
    let last = follower.shard().report().last_log_index;
    let pending = leader
        .shard()
        .submit(put("key", "pending"), soon(), None)
        .unwrap();
    until("the entry arrives", || {
        follower.shard().report().last_log_index > last
    })
    .await;
    let last = last + 1;
    // Wait until the follower has received heartbeats after that entry.
    let heartbeats = async {
        for _ in 0..3 {
            let heard = last_heard(follower).await;
            while last_heard(follower).await == heard {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    };
    tokio::time::timeout(BOUND, heartbeats).await.unwrap();

    // The other nodes continue without the follower, until they have purged the entries that it
    // needs.
    follower.gateway.close();
    other.gateway.open();
    pending.outcome().await.unwrap();
    let mut written = 0;
    while cluster
        .leader()
        .and_then(|leader| leader.purged_upto())
        .is_none_or(|purged| purged <= last)
    {
        written += 1;
        cluster.put("key", &written.to_string()).await;
        assert!(written < 10_000, "the log is never purged");
    }
    follower.gateway.open();
    until("a snapshot arrives", || {
        follower.purged_upto() > Some(last) || !follower.snapshots().is_empty()
    })
    .await;
    drop(stall);

    cluster.put("key", "last").await;
    cluster.until_all_have("key", "last").await;
    assert!(
        follower.purged_upto() > Some(last),
        "it went on without a snapshot"
    );
    assert_eq!(follower.replication.failed(), None);
}

/// Returns the time at which a replica last heard from its leader.
async fn last_heard(node: &TestNode) -> impl PartialEq {
    node.shard()
        .group()
        .with_raft_state(|state| state.vote_last_modified())
        .await
        .unwrap()
}

/// Recreates the situation of the test above again and again, under load: links break and disks
/// hang while short logs are purged.
#[tokio::test(flavor = "multi_thread")]
async fn writes_go_on_while_followers_fall_behind_the_purge_again_and_again() {
    const WRITERS: usize = 8;
    const WRITES: usize = 250;
    let settings = Settings {
        shard_id: 23,
        ..Settings::default()
    }
    .with_short_log();
    let cluster = Cluster::start(3, settings).await;
    assert_eq!(failures(23), 0);
    let writers = futures::future::join_all((0..WRITERS).map(async |writer| {
        for nth in 1..=WRITES {
            cluster
                .put(&format!("writer{writer}"), &nth.to_string())
                .await;
        }
    }));
    let faults = async {
        loop {
            for follower in &cluster.0[1..] {
                follower.gateway.close();
                tokio::time::sleep(Duration::from_millis(60)).await;
                let stall = DiskStall::begin(follower);
                follower.gateway.open();
                tokio::time::sleep(Duration::from_millis(60)).await;
                drop(stall);
            }
        }
    };
    tokio::select! {
        _ = writers => {}
        () = faults => {}
    }
    for node in &cluster.0 {
        node.gateway.open();
    }
    for writer in 0..WRITERS {
        cluster
            .until_all_have(&format!("writer{writer}"), &WRITES.to_string())
            .await;
    }
    for node in &cluster.0 {
        assert_eq!(node.replication.failed(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_panics_fails_for_good_and_costs_nobody_else_anything() {
    let settings = Settings {
        shard_id: 24,
        ..Settings::default()
    };
    let node = TestNode::lead_alone(settings).await;
    assert_eq!(counted("cirrus_evaluator_panics_total", 24), 0);
    let shard = node.shard();
    for (nth, key) in [PANICS, PANICS_APART, PANICS].into_iter().enumerate() {
        let submitted = [
            put("before", "v"),
            put(key, "v"),
            put("after", "v"),
            increment("counter"),
        ]
        .map(|command| shard.submit(command, soon(), None).unwrap());
        let [before, panicked, after, increment] = submitted.map(|submitted| submitted.outcome());
        assert_eq!(
            panicked.await.unwrap_err().reason,
            Reason::Internal,
            "{key}: final, so that nobody sends it again"
        );
        before.await.unwrap();
        after.await.unwrap();
        assert_eq!(
            incremented(&increment.await.unwrap()),
            nth as i64 + 1,
            "{key}"
        );
        assert_eq!(value(&shard, HALF_WRITTEN), None, "{key}");
        assert_eq!(
            counted("cirrus_evaluator_panics_total", 24),
            nth as u64 + 1,
            "{key}"
        );
    }
    assert_eq!(failures(24), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_whose_evaluator_does_not_start_is_restarted() {
    let settings = Settings {
        shard_id: 25,
        ..Settings::default()
    };
    let node = TestNode::lead_alone(settings).await;
    assert_eq!(failures(25), 0);
    node.shard()
        .execute(increment("counter"), soon())
        .await
        .unwrap();
    node.evaluations.refuse_evaluators(2);
    assert_eq!(
        node.shard()
            .execute(put(PANICS_APART, "v"), soon())
            .await
            .unwrap_err()
            .reason,
        Reason::Internal
    );
    let counted = loop {
        match node.shard().execute(increment("counter"), soon()).await {
            Ok(executed) => break incremented(&executed),
            Err(failure) => assert_eq!(
                failure.reason,
                Reason::NoLeader,
                "nothing happened, and it may be sent again"
            ),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    assert_eq!((counted, failures(25)), (2, 2));
    assert_eq!(node.replication.failed(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_does_not_read_its_log_for_a_follower_that_is_down() {
    let node = TestNode::lead_alone(Settings {
        shard_id: 32,
        ..Settings::default()
    })
    .await;
    let follower = TestNode::start(2, node.settings.clone()).await;
    follower.gateway.close();
    let links = node.replication.context.links.clone();
    let followers = Followers::new(
        32,
        node.shard().log().clone(),
        node.replication.context.transfers.clone(),
    );
    let mut network = NetworkFactory {
        lease: node.shard().lease().clone(),
        elections: node.shard().elections().clone(),
        shard_id: 32,
        links,
        followers,
    }
    .new_client(2, &follower.member())
    .await;
    // openraft reads the log when this stream is polled.
    let requests =
        futures::stream::poll_fn(|_| -> Poll<Option<AppendRequest>> { panic!("the log was read") });
    assert!(
        network
            .stream_append(requests, RPCOption::new(BOUND))
            .await
            .is_err()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_log_failed_gives_up_its_idle_shards_and_is_unfit_to_lead() {
    let settings = || Settings {
        shard_id: 33,
        ..Settings::default()
    };
    let mut cluster = Cluster::start(2, settings()).await;
    cluster.0.push(TestNode::start(3, settings()).await);
    let failing = &cluster.0[2];
    cluster.add_voter(failing).await;
    cluster.transfer_to(3).await;
    failing.until_it_leads().await;
    failing.settings.syncs_fail.store(true, Ordering::Relaxed);
    // An earlier write may already have failed, in which case the log refuses this one.
    let _ = failing
        .replication
        .context
        .log
        .shard(u32::MAX)
        .save_committed(None);
    until("another node leads", || {
        cluster.leader().is_some_and(|leader| leader.id != 3)
    })
    .await;
    until("the others know", || {
        cluster.0[0].replication.unfit_to_lead().contains(&3)
    })
    .await;
}
