//! A node without a quorum does not pass for a healthy one.

use anyhow::Result;

use crate::client::connect;
use crate::memory::Node;

#[tokio::test]
async fn a_cut_off_node_fails_health_checks_and_disconnects_those_who_wait() -> Result<()> {
    let node = Node::new();
    let [mut subscriber, mut worker, mut balancer] = [&node; 3].map(connect);
    subscriber.expect("SUBSCRIBE c", "[subscribe c 1]").await?;
    worker.send("BLPOP jobs 0").await?;
    balancer.await_blocked(1).await?;

    node.standing.lock().is_cut_off = true;
    for command in ["PING", "ROLE", "INFO replication"] {
        balancer.expect(command, "-MASTERDOWN…").await?;
    }
    for mut client in [subscriber, worker] {
        let error = client.read().await.unwrap_err();
        assert_eq!(error.to_string(), "the connection is closed");
    }

    node.standing.lock().is_cut_off = false;
    balancer.expect("PING", "PONG").await
}
