//! A refused request gets an error for itself alone.

use anyhow::Result;
use cirrus_proto::limits::Limits;
use cirrus_redis_commands::request;

use crate::client::connect;
use crate::memory::Node;

/// Returns a word above the limit, which would count up `n` if it were taken for commands.
fn oversized_word() -> String {
    "INCR n\r\n".repeat(Limits::DEFAULT.redis_request_bytes() / 8 + 1)
}

/// Sends a request between two increments.
async fn expect_lone_error(node: &Node, request: &[u8], error: &str) -> Result<()> {
    let mut client = connect(node);
    client.expect("SET n 0", "OK").await?;
    client
        .write(&[b"INCR n\r\n", request, b"INCR n\r\n"].concat())
        .await?;
    for reply in ["1", error, "2"] {
        client.expect("", reply).await?;
    }
    client.expect("MGET n k", "[2 nil]").await
}

#[tokio::test]
async fn the_neighbours_of_an_oversized_request_run_once() -> Result<()> {
    let node = Node::new();
    let many_bytes = request::to_bytes(&["SET", "k", &oversized_word(), "NX"]);
    expect_lone_error(&node, &many_bytes, "-ERR WRITE_SET_TOO_LARGE…").await?;

    let many_words = request::to_bytes(&vec!["DEL"; 1_100_000]);
    expect_lone_error(&node, &many_words, "-ERR TOO_MANY_OPERATIONS…").await
}

#[tokio::test]
async fn a_request_without_room_is_skipped_without_any() -> Result<()> {
    let node = Node::new();
    node.buffers.set_capacity(0);
    let set = request::to_bytes(&["SET", "k", &"x".repeat(500_000)]);
    expect_lone_error(&node, &set, "-ERR TOO_MANY_REQUESTS…").await
}

#[tokio::test]
async fn a_transaction_does_not_commit_without_a_skipped_command() -> Result<()> {
    let mut client = connect(&Node::new());
    let word = oversized_word();
    for [before, name, after] in [["MULTI", "DEL", "PING"], ["PING", "WATCH", "MULTI"]] {
        client.call(before).await?;
        client.write(&request::to_bytes(&[name, &word])).await?;
        client.expect("", "-ERR WRITE_SET_TOO_LARGE…").await?;
        client.call(after).await?;
        client.expect("INCR n\nEXEC", "-EXECABORT…").await?;
    }
    client.expect("MULTI\nINCR n\nEXEC", "[1]").await
}

#[tokio::test]
async fn a_blocked_command_outlives_a_refused_request_behind_it() -> Result<()> {
    let node = Node::new();
    node.buffers.set_capacity(0);
    let [mut blocked, mut pusher] = [&node; 2].map(connect);
    blocked.send("BLPOP jobs 0").await?;
    blocked
        .write(&request::to_bytes(&["SET", "k", &oversized_word()]))
        .await?;

    pusher.call("RPUSH jobs a").await?;
    blocked.expect("", "[jobs a]").await?;
    blocked.expect("", "-ERR WRITE_SET_TOO_LARGE…").await?;
    blocked.expect("INCR n", "1").await
}

#[tokio::test]
async fn a_quota_ends_a_connection_only_if_later_commands_would_go_astray() -> Result<()> {
    let node = Node::new();
    node.standing.lock().is_refused = true;
    let mut client = connect(&node);
    client.expect("ECHO a", "-ERR QUOTA_EXCEEDED…").await?;
    client.expect("INCR n", "1").await?;

    client.expect("SELECT 1", "-ERR QUOTA_EXCEEDED…").await?;
    assert!(client.read().await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_revocation_ends_the_skipping_of_a_request() -> Result<()> {
    let node = Node::new();
    let mut client = connect(&node);
    client.write(b"PING\r\n*2000000000\r\n").await?;
    client.expect("", "PONG").await?;

    node.standing.lock().is_revoked = true;
    client.write(b"$0\r\n\r\n").await?;
    client.expect("", "-NOAUTH…").await?;
    assert!(client.read().await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_kill_fails_a_command_only_if_it_is_alone_in_its_request() -> Result<()> {
    let node = Node::new();
    let mut client = connect(&node);
    node.standing.lock().kills_next_request = true;
    client.write(b"INCR n\r\nINCR n\r\n").await?;
    client.expect("", "1").await?;
    client.expect("", "2").await?;

    node.standing.lock().kills_next_request = true;
    client.expect("INCR n", "-ERR CALL_KILLED…").await?;
    client.expect("INCR n", "3").await
}
