//! Tests that damage on a leader's disk neither reaches its followers nor ends its group.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Cluster, Settings, TestNode, soon, until};

/// A value that no compression changes, so that it can be found in a file.
const NEEDLE: &str = "q8Zr3Lw0Xv7Tn2Kc9Hb5Jm1Yd6Fs4Gp";

/// Changes [`NEEDLE`] in all files of a directory that have this extension.
fn damage_files(directory: &Path, extension: &str) {
    let mut damaged_files = 0;
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|found| found != extension) {
            continue;
        }
        let contents = std::fs::read(&path).unwrap();
        let mut windows = contents.windows(NEEDLE.len());
        if let Some(offset) = windows.position(|window| window == NEEDLE.as_bytes()) {
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            file.write_all_at(b"damage", offset as u64).unwrap();
            damaged_files += 1;
        }
    }
    assert!(damaged_files > 0, "{} has no needle", directory.display());
}

async fn add_learner(cluster: &Cluster, node: &TestNode) {
    let bound = Duration::from_secs(5);
    cluster
        .on_leader("add a learner", async |shard| {
            shard.add_learner(node.member(), bound).await
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_with_unnoticed_damage_is_refused_and_its_sender_learns_of_it() {
    let settings = Settings::default().with_short_log();
    let cluster = Cluster::start(1, settings.clone()).await;
    let leader = &cluster.0[0];
    let needle_index = cluster.put("needle", NEEDLE).await.applied_index;
    while leader.purged_upto() < Some(needle_index) {
        cluster.put("other", "value").await;
    }
    let files = leader.replication.files.state_of(1).join("state-000001");
    damage_files(&files, "sst");

    let newcomer = TestNode::start(2, settings).await;
    add_learner(&cluster, &newcomer).await;
    until("the leader knows", || leader.shard().state().is_damaged()).await;

    let copy = newcomer.replication.shard(1);
    assert!(copy.is_none_or(|copy| copy.applied_next() == 0));
    cluster.put("other", "still").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_read_a_sector_of_its_snapshot_counts_as_damaged() {
    const EIO: i32 = 5;
    let settings = Settings::default().with_short_log();
    let unreadable = Settings {
        table_read_errno: Some(EIO),
        ..settings.clone()
    };
    let cluster = Cluster::start(1, unreadable).await;
    let leader = &cluster.0[0];
    let first_index = cluster.put("key", "value").await.applied_index;
    while leader.purged_upto() < Some(first_index) {
        cluster.put("other", "value").await;
    }
    assert!(!leader.shard().state().is_damaged());

    let newcomer = TestNode::start(2, settings).await;
    add_learner(&cluster, &newcomer).await;
    until("the leader knows", || leader.shard().state().is_damaged()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_gets_a_snapshot_instead_of_a_damaged_entry() {
    let mut cluster = Cluster::start(1, Settings::default()).await;
    cluster.put("needle", NEEDLE).await;
    // After a restart, the log's entries are only on the disk.
    let leader = cluster.0.remove(0).crash_and_restart().await;
    leader.until_it_leads().await;
    damage_files(&leader.data.path().join("log"), "segment");
    let group = leader.shard();
    cluster.0.push(leader);

    let newcomer = TestNode::start(2, Settings::default()).await;
    add_learner(&cluster, &newcomer).await;
    cluster.0.push(newcomer);
    cluster.until_all_have("needle", NEEDLE).await;

    assert!(cluster.0[0].purged_upto().is_some());
    assert!(group.takes_part(), "the leader's group has not failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_replica_goes_on_after_a_compaction_has_met_the_damage() {
    let cluster = Cluster::start(1, Settings::default()).await;
    let node = &cluster.0[0];
    cluster.put("needle", NEEDLE).await;
    let first_state = node.shard().state().clone();
    first_state.flush().unwrap();
    let files = node.replication.files.state_of(1).join("state-000001");
    damage_files(&files, "sst");

    // Each flush adds a file whose keys surround the needle, and a few of them start a compaction.
    let deadline = soon();
    while first_state.flush().is_ok() {
        assert!(Instant::now() < deadline, "no compaction has failed");
        cluster.put("a", "before").await;
        cluster.put("z", "before").await;
    }

    // A snapshot needs a flush, so the group fails.
    node.shard().group().trigger().snapshot().await.unwrap();
    until("the state is reopened", || {
        !Arc::ptr_eq(node.shard().state(), &first_state)
    })
    .await;

    cluster.put("z", "after").await;
    node.shard().state().flush().unwrap();
    cluster.until_all_have("z", "after").await;
    assert!(node.shard().state().is_damaged());
}
