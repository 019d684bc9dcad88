//! What becomes of connections when their node stops.

use anyhow::Result;
use cirrus_gateway::drain::Phase;

use crate::client::connect;
use crate::memory::Node;

#[tokio::test]
async fn a_pipeline_that_has_arrived_is_answered_as_a_whole() -> Result<()> {
    let node = Node::new();
    let mut client = connect(&node);
    client.expect("PING", "PONG").await?;
    client.send(&"INCR n\n".repeat(2000)).await?;
    node.drain.advance(Phase::Closing);

    for count in 1..=2000 {
        client.expect("", &count.to_string()).await?;
    }
    assert!(client.read().await.is_err());
    Ok(())
}

#[tokio::test]
async fn a_blocked_client_is_closed_without_having_popped_anything() -> Result<()> {
    let node = Node::new();
    let [mut worker, mut pusher] = [&node; 2].map(connect);
    worker.send("BLPOP jobs 0").await?;
    pusher.await_blocked(1).await?;
    pusher.expect("WATCH other", "OK").await?;
    node.drain.advance(Phase::Closing);

    pusher.expect("RPUSH jobs one", "1").await?;
    assert!(worker.read().await.is_err());
    pusher.expect("LLEN jobs", "1").await
}

#[tokio::test]
async fn a_transaction_may_finish_until_the_stop_is_overdue() -> Result<()> {
    let node = Node::new();
    let [mut idle, mut quick, mut slow] = [&node; 3].map(connect);
    idle.expect("PING", "PONG").await?;
    quick.expect("WATCH n", "OK").await?;
    slow.expect("MULTI", "OK").await?;
    node.drain.advance(Phase::Closing);
    assert!(idle.read().await.is_err());

    quick.expect("MULTI", "OK").await?;
    quick.expect("INCR n", "QUEUED").await?;
    quick.expect("EXEC", "[1]").await?;
    assert!(quick.read().await.is_err());

    slow.expect("INCR n", "QUEUED").await?;
    node.drain.advance(Phase::Overdue);
    assert!(slow.read().await.is_err());
    Ok(())
}
