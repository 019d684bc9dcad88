//! Tests that concurrent requests share a stream, and keep the promises of plain calls on it.

use std::time::Duration;

use cirrus_client::{Client, ClientConfig, Failure, Reason, v1};
use futures::future::{join_all, try_join_all};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::fake_cluster::{FakeNode, Step, Support};
use crate::{config, one_node, two_nodes, two_nodes_for, until};

fn pipelined_count(node: &FakeNode) -> usize {
    node.script().pipelines.requests.len()
}

fn was_pipelined(node: &FakeNode, key: &str) -> bool {
    let script = node.script();
    let mut requests = script.pipelines.requests.iter();
    requests.any(|request| request.put.key == key)
}

/// Sends concurrent puts, and checks that each gets its own answer.
async fn burst(client: &Client) {
    let puts = (0..20).map(|length| client.put("burst", vec![0; length]));
    let versions = try_join_all(puts).await.unwrap();
    assert_eq!(versions, Vec::from_iter(0..20));
}

/// Sends bursts until some of their requests arrive on a stream.
async fn open_stream(client: &Client, node: &FakeNode) {
    let deadline = Instant::now() + Duration::from_secs(10);
    let count_before = pipelined_count(node);
    while pipelined_count(node) == count_before {
        assert!(Instant::now() < deadline, "no stream is opened");
        burst(client).await;
    }
}

/// Starts a put that the node never answers, and waits until it has arrived.
async fn hang(client: &Client, node: &FakeNode) -> JoinHandle<()> {
    node.then(Step::Hang);
    let client = client.with_timeout(Duration::from_secs(600));
    let hanging = tokio::spawn(async move {
        // Some tests end the node or the stream under it.
        drop(client.put("hanging", "").await);
    });
    until("the put hangs", || node.script().steps.is_empty()).await;
    hanging
}

/// Makes the client's next requests go on a stream, which a hanging put keeps from being idle.
async fn keep_stream_open(client: &Client, node: &FakeNode) -> [JoinHandle<()>; 2] {
    let company = hang(client, node).await;
    loop {
        open_stream(client, node).await;
        let hanging = hang(client, node).await;
        if was_pipelined(node, "hanging") {
            return [company, hanging];
        }
    }
}

fn without_ids(nodes: &[&FakeNode]) -> ClientConfig {
    ClientConfig {
        request_ids: false,
        ..config(nodes)
    }
}

#[tokio::test]
async fn concurrent_requests_share_one_stream_and_pass_a_slow_one() {
    let (node, client) = one_node().await;
    keep_stream_open(&client, &node).await;

    let count_before = pipelined_count(&node);
    burst(&client).await;

    assert_eq!(pipelined_count(&node), count_before + 20);
    assert_eq!(node.script().pipelines.open, 1);
}

#[tokio::test]
async fn a_lone_request_is_a_plain_call() {
    let (node, client) = one_node().await;
    client.put("lone", "").await.unwrap();
    assert_eq!(node.script().pipelines.asked, 0);

    open_stream(&client, &node).await;
    client.put("lone", "").await.unwrap();
    assert!(!was_pipelined(&node, "lone"));
}

#[tokio::test]
async fn large_requests_and_a_client_without_pipelining_stay_off_the_stream() {
    let (node, client) = one_node().await;
    keep_stream_open(&client, &node).await;

    client.put("plain", vec![0; 5_000]).await.unwrap();
    client.without_pipelining().put("plain", "").await.unwrap();
    assert!(!was_pipelined(&node, "plain"));
}

#[tokio::test]
async fn a_node_that_is_old_or_refuses_the_stream_gets_plain_calls() {
    for support in [Support::OnlyOrdered, Support::Refused] {
        let (node, client) = one_node().await;
        node.script().pipelines.support = support;

        // The second stream shows that the client has seen the answer to the first.
        while node.script().pipelines.asked < 2 {
            burst(&client).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(pipelined_count(&node), 0, "{support:?}");
    }
}

#[tokio::test]
async fn a_pipelined_request_has_its_own_timeout_failure_and_leader_hint() {
    let (first, second, client) = two_nodes(0).await;
    keep_stream_open(&client, &first).await;

    first.then(Step::Fail(Failure::new(Reason::KeyTooLarge, "no")));
    let patient = client.with_timeout(Duration::from_secs(77));
    let error = patient.put("refused", "").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::KeyTooLarge));
    assert!(!error.outcome_unknown);
    let timeout_ms = first.script().pipelines.requests.last().unwrap().timeout_ms;
    assert_eq!(timeout_ms, 76_950);

    first.then(Step::Hang);
    let impatient = client.with_timeout(Duration::from_millis(50));
    assert!(impatient.put("slow", "").await.unwrap_err().outcome_unknown);
    until("the put hangs", || first.script().steps.is_empty()).await;

    first.then(Step::HintLeader(second.address.clone()));
    client.put("forwarded", "").await.unwrap();
    assert!(was_pipelined(&first, "slow") && was_pipelined(&first, "forwarded"));
    assert_eq!(client.raw().leader_address(b"k").unwrap(), second.address);
}

#[tokio::test]
async fn a_write_on_a_broken_stream_is_sent_again_under_the_same_request_id() {
    let (first, second, client) = two_nodes(0).await;
    keep_stream_open(&client, &first).await;

    first.then(Step::EndPipeline(Failure::invalid_field("request", "no")));
    client.put("broken", "").await.unwrap();

    let lost = first.script().pipelines.requests.pop().unwrap().put;
    assert!(lost.key == "broken" && lost.request_id.is_some());
    assert!(second.script().puts.contains(&lost));
}

#[tokio::test]
async fn a_write_without_an_id_on_a_broken_stream_has_an_unknown_outcome() {
    let (first, second, client) = two_nodes_for(0, without_ids).await;
    keep_stream_open(&client, &first).await;

    // For a plain call, this failure would prove that nothing has happened.
    first.then(Step::EndPipeline(Failure::invalid_field("request", "no")));
    let error = client.put("broken", "").await.unwrap_err();

    assert!(error.outcome_unknown, "{error}");
    assert!(second.script().puts.is_empty());
}

#[tokio::test]
async fn a_write_that_a_stopping_node_has_not_read_moves_on_even_without_an_id() {
    let (first, second, client) = two_nodes_for(0, without_ids).await;
    keep_stream_open(&client, &first).await;

    first.then(Step::EndPipeline(Failure::new(Reason::ShuttingDown, "bye")));
    client.put("unread", "").await.unwrap();

    assert!(was_pipelined(&first, "unread"));
    assert!(second.script().puts.iter().any(|put| put.key == "unread"));
}

#[tokio::test]
async fn pipelined_writes_survive_the_end_of_their_node() {
    let (mut first, second, client) = two_nodes(0).await;
    let hanging = keep_stream_open(&client, &first).await;
    let lost = first.script().pipelines.requests.pop().unwrap().put;

    first.kill();
    try_join_all(hanging).await.unwrap();
    assert!(second.script().puts.contains(&lost));
}

#[tokio::test]
async fn requests_after_a_new_token_do_not_use_the_old_one() {
    let (node, client) = one_node().await;
    client.authorization().set_token("old").unwrap();
    keep_stream_open(&client, &node).await;

    client.authorization().set_token("new").unwrap();
    node.script().pipelines.requests.clear();
    open_stream(&client, &node).await;

    for request in &node.script().pipelines.requests {
        assert_eq!(request.authorization.as_deref(), Some("Bearer new"));
    }
}

#[tokio::test]
async fn credentials_that_a_stream_refuses_are_shown_again() {
    let (node, client) = one_node().await;
    keep_stream_open(&client, &node).await;

    node.then(Step::Fail(Failure::new(Reason::Unauthenticated, "changed")));
    client.put("again", "").await.unwrap();
    client.put("later", "").await.unwrap();

    assert!(was_pipelined(&node, "again") && !was_pipelined(&node, "later"));
}

#[tokio::test]
async fn a_stream_that_nobody_waits_for_is_closed_and_its_requests_are_cancelled() {
    let (node, client) = one_node().await;
    for hanging in keep_stream_open(&client, &node).await {
        hanging.abort();
    }

    until("the stream is closed", || node.script().pipelines.open == 0).await;
    until("both puts are cancelled", || node.script().given_up == 2).await;
    open_stream(&client, &node).await;
}

#[tokio::test]
async fn a_request_does_not_wait_behind_a_full_stream() {
    let (node, client) = one_node().await;
    keep_stream_open(&client, &node).await;

    let count_before = pipelined_count(&node);
    let patient = client.with_timeout(Duration::from_secs(600));
    for _ in 0..1_100 {
        node.then(Step::Hang);
    }
    tokio::spawn(async move { join_all((0..1_100).map(|_| patient.put("slow", ""))).await });
    until("the puts hang", || node.script().steps.is_empty()).await;

    client.put("quick", "").await.unwrap();
    assert_eq!(pipelined_count(&node), count_before + 1_023);
}

#[tokio::test]
async fn send_many_returns_each_outcome_in_order_although_the_first_comes_last() {
    let (node, client) = one_node().await;
    node.then(Step::Delay(Duration::from_millis(100)));
    node.then(Step::Fail(Failure::new(Reason::KeyTooLarge, "no")));

    let put = |length| v1::PutRequest {
        value: vec![0; length].into(),
        ..Default::default()
    };
    let outcomes = client.raw().send_many((0..1_000).map(put).collect()).await;

    assert_eq!(outcomes.len(), 1_000);
    assert_eq!(outcomes.iter().filter(|it| it.is_err()).count(), 1);
    for (outcome, length) in outcomes.iter().zip(0..) {
        assert!(outcome.iter().all(|answer| answer.version == length));
    }
}
