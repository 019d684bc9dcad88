//! What connections see of each other.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::Result;
use cirrus_tests::redis::show;

use crate::client::connect;
use crate::memory::Node;

#[tokio::test]
async fn pipelined_commands_keep_their_order_and_share_requests() -> Result<()> {
    let node = Node::new();
    let mut client = connect(&node);
    client
        .send(&"INCR n\nMULTI\nGET n\nEXEC\n".repeat(1000))
        .await?;
    for count in 1..=1000 {
        for expected in [&count.to_string(), "OK", "QUEUED", &format!("[{count}]")] {
            client.expect("", expected).await?;
        }
    }
    assert!(node.requests.load(Relaxed) < 20);
    Ok(())
}

#[tokio::test]
async fn watch_notices_a_key_that_was_created_and_deleted_again() -> Result<()> {
    let node = Node::new();
    let [mut watcher, mut other] = [&node; 2].map(connect);
    for (key, outcome) in [("k", "nil"), ("unrelated", "[1]")] {
        watcher.expect("WATCH k", "OK").await?;
        other
            .expect(&format!("SET {key} 1\nDEL {key}"), "1")
            .await?;
        watcher.expect("MULTI\nINCR n\nEXEC", outcome).await?;
    }
    watcher
        .expect("WATCH k\nSET k 1\nDEL k\nMULTI\nINCR n\nEXEC", "nil")
        .await
}

#[tokio::test]
async fn blocked_clients_are_served_in_order_and_one_that_has_left_takes_nothing() -> Result<()> {
    let node = Node::new();
    let [mut gone, mut first, mut second, mut pusher] = [&node; 4].map(connect);
    for (client, count) in [&mut gone, &mut first, &mut second].into_iter().zip(1..) {
        client.send("BLPOP other jobs 0").await?;
        pusher.await_blocked(count).await?;
    }
    drop(gone);
    pusher.expect("RPUSH jobs a b c", "3").await?;
    first.expect("", "[jobs a]").await?;
    second.expect("", "[jobs b]").await?;
    first.expect("BLPOP other 0.01", "nil").await?;
    first.send("XREAD BLOCK 0 STREAMS s $").await?;
    pusher.await_blocked(1).await?;
    pusher
        .expect("XADD s 1 f v\nLRANGE jobs 0 -1", "[c]")
        .await?;
    first.expect("", "[[s [[1-0 [f v]]]]]").await
}

#[tokio::test]
async fn a_message_is_delivered_only_if_its_transaction_commits_and_only_within_its_redis()
-> Result<()> {
    let node = Node::new();
    let [mut subscriber, mut publisher, mut tenant] = [&node; 3].map(connect);
    subscriber
        .expect("PSUBSCRIBE n*", "[psubscribe n* 1]")
        .await?;
    tenant.expect("AUTH dbx\nPUBLISH news private", "0").await?;
    tenant.expect("CLIENT KILL TYPE pubsub", "0").await?;
    publisher
        .expect(
            "SELECT 4\nWATCH k\nINCR k\nMULTI\nPUBLISH news aborted\nEXEC",
            "nil",
        )
        .await?;
    publisher
        .expect("MULTI\nPUBLISH news one\nPUBLISH news two\nEXEC", "[1 1]")
        .await?;
    subscriber.expect("", "[pmessage n* news one]").await?;
    subscriber.expect("", "[pmessage n* news two]").await
}

#[tokio::test]
async fn a_scan_returns_everything_although_what_it_has_returned_is_deleted() -> Result<()> {
    let mut client = connect(&Node::new());
    for (add, scan, delete) in [("INCR", "SCAN", "DEL"), ("SADD s", "SSCAN s", "SREM s")] {
        client
            .call(&String::from_iter(
                (0..1000).map(|number| format!("{add} e{number}\n")),
            ))
            .await?;
        let mut cursor = "0".to_owned();
        let mut seen = BTreeSet::new();
        while cursor != "0" || seen.is_empty() {
            let step = client.call(&format!("{scan} {cursor}")).await?;
            cursor = show(&step.elements()[0]);
            seen.extend(step.elements()[1].elements().iter().map(show));
            client
                .expect(
                    &format!("{delete} {}", show(&step.elements()[1].elements()[0])),
                    "1",
                )
                .await?;
        }
        assert_eq!(seen.len(), 1000);
    }
    Ok(())
}
