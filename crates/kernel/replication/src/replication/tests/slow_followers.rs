//! Tests followers that are reachable but do not keep up.

use std::time::Duration;

use super::{Cluster, DiskStall, Settings, soon, until};

/// openraft does not purge entries that it is still sending. Without a limit, the log would
/// therefore grow as long as a follower's disk hangs.
#[tokio::test(flavor = "multi_thread")]
async fn one_that_is_too_slow_for_the_log_starts_over_with_a_snapshot() {
    let mut settings = Settings {
        shard_id: 26,
        ..Settings::default()
    };
    settings.timing.snapshot_log_bytes = 20_000;
    settings.timing.keep_log_bytes = 10_000;
    settings.timing.catch_up_log_bytes = 200_000;
    let cluster = Cluster::start(3, settings).await;
    cluster.transfer_to(1).await;
    let [leader, other, follower] = &cluster.0[..] else {
        panic!("three nodes")
    };
    let stall = DiskStall::begin(follower);
    let last = follower.shard().report().last_log_index;
    let value = "v".repeat(5000);
    let mut written = 0;
    while leader.purged_upto() <= Some(last) {
        written += 1;
        cluster.put(&format!("key{}", written % 10), &value).await;
        assert!(written < 10_000, "the log is never purged");
    }
    assert!(
        written > 200_000 / 5000 - 10,
        "the entries that it needed went after {written} writes already"
    );
    until("the other follower keeps little, too", || {
        other.purged_upto() > Some(last)
    })
    .await;
    drop(stall);

    cluster.put("last", "v").await;
    cluster.until_all_have("last", "v").await;
    until("a snapshot replaces its log", || {
        follower.purged_upto() > Some(last)
    })
    .await;
    leader.shard().read_barrier(soon()).await.unwrap();
    for node in &cluster.0 {
        assert_eq!(node.replication.failed(), None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_nodes_know_when_a_disk_hangs() {
    let cluster = Cluster::start(
        3,
        Settings {
            shard_id: 27,
            ..Settings::default()
        },
    )
    .await;
    cluster.transfer_to(1).await;
    let stall = DiskStall::begin(&cluster.0[2]);
    cluster.put("key", "v").await;

    // A peer is only listed from its first report on, and a commit does not wait for that.
    let disks = || cluster.0[0].replication.disks();
    until("all nodes have reported", || disks().len() == 3).await;

    let waits = |node_id: u64| disks()[&node_id].wait;
    until("node 3 reports its wait", || {
        waits(3) > Duration::from_secs(1)
    })
    .await;
    assert!(waits(1).max(waits(2)) < Duration::from_secs(1));
    drop(stall);
    until("the disk has responded", || {
        waits(3) < Duration::from_secs(1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_hangs_is_unfit_to_lead_and_can_hand_over() {
    let cluster = Cluster::start(
        3,
        Settings {
            shard_id: 34,
            ..Settings::default()
        },
    )
    .await;
    cluster.transfer_to(3).await;
    cluster.put("key", "before").await;
    let _stall = DiskStall::begin(&cluster.0[2]);
    cluster.put("key", "meanwhile").await;
    until("all know", || {
        cluster
            .0
            .iter()
            .all(|node| node.replication.unfit_to_lead().contains(&3))
    })
    .await;
    cluster.transfer_to(1).await;
    cluster.put("key", "after").await;
}
