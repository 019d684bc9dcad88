//! Clients that misbehave cost bounded memory, and hold up nobody.

use std::sync::atomic::Ordering::Relaxed;

use anyhow::Result;
use cirrus_tests::redis::show;
use cirrus_tests::wait::eventually;

use crate::client::connect;
use crate::memory::Node;

#[tokio::test]
async fn a_malformed_request_gets_an_error_and_ends_its_connection() -> Result<()> {
    let node = Node::new();
    let cases = [
        ("*9223372036854775808\r\n", "invalid multibulk length"),
        ("*1\r\n$9223372036854775807\r\n", "invalid bulk length"),
        ("*2000000000\r\n+", "expected '$', got '+'"),
        (&"x".repeat(65_537), "too big inline request"),
        (
            "POST / HTTP/1.1\r\n\r\nSET k 1\r\n",
            "this port does not speak HTTP",
        ),
    ];
    for (request, problem) in cases {
        let mut client = connect(&node);
        client.write(request.as_bytes()).await?;
        client
            .expect("", &format!("-ERR Protocol error: {problem}"))
            .await?;
        assert_eq!(
            client.read().await.unwrap_err().to_string(),
            "the connection is closed"
        );
    }
    assert_eq!(node.buffers.in_use(), 0);
    Ok(())
}

#[tokio::test]
async fn a_small_command_cannot_ask_for_unbounded_work() -> Result<()> {
    let mut client = connect(&Node::new());
    client
        .expect("SADD s a\nSETRANGE big 1000000 x", "1000001")
        .await?;
    for command in [
        "SRANDMEMBER s -9000000000",
        "LCS big big",
        &format!("MGET{}", " big".repeat(5000)),
    ] {
        client.expect(command, "-ERR RESULT_TOO_LARGE…").await?;
    }
    client
        .expect(
            "MULTI\nDEL s\nSETBIT k 4000000000 1\nEXEC",
            "-ERR VALUE_TOO_LARGE…",
        )
        .await?;
    client.expect("SCARD s", "1").await
}

#[tokio::test]
async fn a_flush_deletes_more_than_one_command_may_handle() -> Result<()> {
    let mut client = connect(&Node::new());
    for number in 0..220 {
        client
            .expect(&format!("SETRANGE k{number} 1048000 x"), "1048001")
            .await?;
    }
    client.expect("FLUSHDB\nDBSIZE", "0").await
}

#[tokio::test]
async fn a_pipeline_may_be_sent_whole_before_any_reply_is_read() -> Result<()> {
    let value = "x".repeat(1000);
    connect(&Node::new())
        .expect(&format!("GETSET k {value}\n").repeat(5000), &value)
        .await
}

#[tokio::test]
async fn a_subscriber_that_never_reads_is_disconnected() -> Result<()> {
    let node = Node::new();
    let message = "x".repeat(100_000);
    let [mut deaf, mut reader, mut publisher] = [&node; 3].map(connect);
    for client in [&mut deaf, &mut reader] {
        client.expect("SUBSCRIBE c", "[subscribe c 1]").await?;
    }
    for _ in 0..300 {
        publisher.call(&format!("PUBLISH c {message}")).await?;
        reader.expect("", "[message c xxx…").await?;
        assert!(node.buffers.in_use() < 16 << 10);
    }
    publisher.expect("PUBSUB NUMSUB c", "[c 1]").await
}

/// The clock is paused, so that no renewals are counted.
#[tokio::test(start_paused = true)]
async fn one_element_wakes_few_of_10_000_blocked_clients() -> Result<()> {
    let node = Node::new();
    let mut blocked = Vec::from_iter((0..10_000).map(|_| connect(&node)));
    let mut pusher = connect(&node);
    for client in &mut blocked {
        client.send("BRPOP jobs 0").await?;
    }
    pusher.await_blocked(10_000).await?;
    let before = node.requests.load(Relaxed);
    pusher.expect("LPUSH jobs a", "1").await?;
    pusher.await_blocked(9999).await?;
    assert!(node.requests.load(Relaxed) - before < 5);
    drop(blocked);
    pusher.await_blocked(0).await
}

#[tokio::test]
async fn one_user_evicts_neither_the_cursors_nor_the_watches_of_another() -> Result<()> {
    let node = Node::new();
    let [mut ada, mut bob] = [&node; 2].map(connect);
    let page = bob
        .call("AUTH bob\nWATCH missing\nMSET a 1 b 1\nSCAN 0 COUNT 1")
        .await?;
    let cursor = show(&page.elements()[0]);

    ada.expect(&format!("AUTH ada\nMSET a 1 {} 1", "b".repeat(4000)), "OK")
        .await?;
    ada.call(&"SCAN 0 COUNT 1\n".repeat(1100)).await?;
    for round in 0..20 {
        let keys: String = (0..1000)
            .map(|number| format!(" {round}-{number}"))
            .collect();
        ada.expect(&format!("UNWATCH\nWATCH{keys}"), "OK").await?;
    }

    bob.expect(&format!("SCAN {cursor}"), "[0 [b]]").await?;
    bob.expect("MULTI\nGET a\nEXEC", "[1]").await
}

#[tokio::test]
async fn a_revoked_connection_ends_before_any_work() -> Result<()> {
    for command in [
        "COMMAND",
        "MULTI",
        "PUBLISH c m",
        "SCRIPT LOAD return",
        "GET k",
    ] {
        let node = Node::new();
        let mut client = connect(&node);
        client.expect("PING", "PONG").await?;

        node.standing.lock().is_revoked = true;
        client.expect(command, "-NOAUTH…").await?;
        assert_eq!(
            client.read().await.unwrap_err().to_string(),
            "the connection is closed"
        );
        assert_eq!(node.requests.load(Relaxed), 0);
    }
    Ok(())
}

#[tokio::test]
async fn a_command_that_waits_for_its_quota_ends_with_its_connection() -> Result<()> {
    let node = Node::new();
    let [mut leaving, mut other] = [&node; 2].map(connect);
    node.standing.lock().is_over_quota = true;
    leaving.send("SET k before\nCOMMAND\nSET k after").await?;
    leaving.expect("", "OK").await?;
    drop(leaving);

    node.standing.lock().is_over_quota = false;
    eventually("the connection has ended", async || {
        let info = show(&other.call("INFO clients").await?);
        anyhow::ensure!(info.contains("connected_clients:1"), "{info}");
        Ok(())
    })
    .await?;
    other.expect("GET k", "before").await
}

#[tokio::test]
async fn an_erased_users_scripts_are_gone() -> Result<()> {
    let node = Node::new();
    let mut ada = connect(&node);
    let sha1 = show(
        &ada.call("AUTH ada\nSCRIPT LOAD \"return 'secret'\"")
            .await?,
    );
    ada.expect(&format!("EVALSHA {sha1} 0"), "secret").await?;

    node.standing.lock().erasures += 1;
    ada.expect(&format!("EVALSHA {sha1} 0"), "-NOSCRIPT…").await
}
