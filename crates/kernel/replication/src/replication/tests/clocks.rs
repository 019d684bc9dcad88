//! Tests that values expire on time even if a node's clock is wrong.

use std::collections::BTreeMap;

use cirrus_kv::{ExpiryCheck, ShardHead};
use cirrus_proto::v1::{GetRequest, WriteCondition, write_condition};

use super::*;

const HOUR_MS: u64 = 60 * 60 * 1000;

fn put_for(key: &'static str, ttl_ms: u64) -> Command {
    let request = PutRequest {
        key: key.into(),
        value: "1".into(),
        ttl_ms,
        ..PutRequest::default()
    };
    Command::own(Kind::Put(request))
}

fn sweep() -> Command {
    Command::own(Kind::SweepExpired(pb::SweepExpired { limit: 100 }))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_clock_is_a_day_ahead_deletes_nothing() {
    let settings = Settings {
        clocks_ahead_ms: BTreeMap::from([(2, 24 * HOUR_MS)]),
        ..Settings::default()
    };
    let cluster = Cluster::start(3, settings).await;
    cluster
        .on_leader("put", async |shard| {
            shard.execute(put_for("key", HOUR_MS), soon()).await
        })
        .await;
    for leader in [2, 3, 1] {
        cluster.transfer_to(leader).await;
        cluster
            .on_leader("sweep", async |shard| shard.execute(sweep(), soon()).await)
            .await;
        cluster
            .on_leader("put", async |shard| {
                shard.execute(put_for("other", HOUR_MS), soon()).await
            })
            .await;
        cluster.until_all_have("key", "1").await;
    }
    // The shard's clock has not jumped ahead either, so a value with a short time to live still
    // expires.
    cluster
        .on_leader("put", async |shard| {
            shard.execute(put_for("short", 1), soon()).await
        })
        .await;
    let deadline = soon();
    while cluster
        .0
        .iter()
        .any(|node| value(&node.shard(), "short").is_some())
    {
        assert!(Instant::now() < deadline, "the value does not expire");
        cluster
            .on_leader("sweep", async |shard| shard.execute(sweep(), soon()).await)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_an_answer_called_expired_never_comes_back() {
    // The clocks differ by almost the allowed 500 ms.
    let settings = Settings {
        clocks_ahead_ms: BTreeMap::from([(2, 450)]),
        ..Settings::default()
    };
    let cluster = Cluster::start(3, settings).await;
    cluster.transfer_to(1).await;
    cluster
        .on_leader("put", async |shard| {
            shard.execute(put_for("key", 400), soon()).await
        })
        .await;
    cluster.transfer_to(2).await;
    cluster.0[1].until_it_leads().await;
    // This command only reads: its condition does not hold, since the value has expired according
    // to the clock of node 2.
    let condition = Some(WriteCondition {
        kind: Some(write_condition::Kind::IfPresent(true)),
    });
    let request = PutRequest {
        key: "key".into(),
        value: "2".into(),
        condition,
        ..PutRequest::default()
    };
    let command = Command::own(Kind::Put(request));
    let read = cluster
        .on_leader("read", async |shard| {
            shard.execute(command.clone(), soon()).await
        })
        .await;
    assert!(
        matches!(&read.reply.kind, Some(reply::Kind::Put(response)) if !response.applied),
        "{read:?}"
    );
    cluster.transfer_to(1).await;
    cluster.0[0].until_it_leads().await;
    let shard = cluster.0[0].shard();
    let expiry = ExpiryCheck::at(shard.clock().now().now_ms);
    let request = GetRequest {
        key: "key".into(),
        ..GetRequest::default()
    };
    assert!(
        !cirrus_kv::get(&shard.view(), &expiry, &request, &Limits::DEFAULT)
            .unwrap()
            .found
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_relies_on_an_expiry_stores_the_clock_first() {
    let node = TestNode::lead_alone(Settings::default()).await;
    let shard = node.shard();
    shard.execute(put_for("key", 1), soon()).await.unwrap();
    let stored = || ShardHead::load(&shard.view()).unwrap().clock_ms;
    let expiry_ms = stored() + 1;
    until("the value has expired", || {
        shard.clock().now().now_ms >= expiry_ms
    })
    .await;
    assert!(stored() < expiry_ms);
    shard.store_clock(soon()).await.unwrap();
    assert!(stored() >= expiry_ms && value(&shard, "key").is_none());
}
