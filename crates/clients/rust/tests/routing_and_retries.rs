//! Tests how the client behaves if nodes refuse or redirect its requests, hang, freeze or fail.
#![allow(clippy::unwrap_used)]

mod fake_cluster;
mod pipelining;

use std::time::Duration;

use cirrus_client::{Client, ClientConfig, Failure, Reason, v1};
use fake_cluster::{FakeNode, Step, form_cluster};
use futures::StreamExt as _;
use tokio::time::Instant;
use tonic::Status;

fn config(nodes: &[&FakeNode]) -> ClientConfig {
    ClientConfig {
        // The timeouts are long, so that a healthy node never seems slow, even on a busy machine.
        timeout: Duration::from_secs(20),
        attempt_timeout: Duration::from_secs(10),
        connect_timeout: Duration::from_secs(5),
        keepalive_timeout: Duration::from_secs(5),
        ..ClientConfig::new(nodes.iter().map(|node| node.address.clone()))
    }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while !holds() {
        assert!(Instant::now() < deadline, "waited too long until {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Returns a configuration for tests in which a request must outlast the patience of the client.
fn impatient(nodes: &[&FakeNode]) -> ClientConfig {
    ClientConfig {
        attempt_timeout: Duration::from_millis(500),
        ..config(nodes)
    }
}

async fn two_nodes(leader: usize) -> (FakeNode, FakeNode, Client) {
    two_nodes_for(leader, config).await
}

async fn two_nodes_for(
    leader: usize,
    config: fn(&[&FakeNode]) -> ClientConfig,
) -> (FakeNode, FakeNode, Client) {
    let first = FakeNode::start();
    let second = FakeNode::start();
    form_cluster(&[&first, &second], leader);
    let client = Client::connect(config(&[&first, &second])).await.unwrap();
    (first, second, client)
}

#[tokio::test]
async fn a_client_learns_of_new_nodes_although_no_leader_moves() {
    let mut first = FakeNode::start();
    form_cluster(&[&first], 0);
    let config = ClientConfig {
        refresh_interval_max: Duration::ZERO,
        ..config(&[&first])
    };
    let client = Client::connect(config).await.unwrap();

    let second = FakeNode::start();
    form_cluster(&[&first, &second], 0);
    client.put("key", "before").await.unwrap();
    until("the client knows the new node", || {
        client.raw().addresses().contains(&second.address)
    })
    .await;

    first.kill();
    client.put("key", "after").await.unwrap();
    assert_eq!(second.script().puts.len(), 1);
}

#[tokio::test]
async fn the_map_from_one_endpoint_leads_straight_to_the_leader() {
    let first = FakeNode::start();
    let second = FakeNode::start();
    form_cluster(&[&first, &second], 1);
    let client = Client::connect(config(&[&first])).await.unwrap();
    assert_eq!(client.raw().shard_count(), 1);
    assert_eq!(
        client.raw().leader_address(b"k").as_ref(),
        Some(&second.address)
    );
    for _ in 0..10 {
        assert_eq!(client.put("k", "value").await.unwrap(), 5);
    }
    assert_eq!(
        (first.script().puts.len(), second.script().puts.len()),
        (0, 10)
    );
}

#[tokio::test]
async fn a_refusal_that_names_the_leader_is_followed_at_once() {
    let (first, second, client) = two_nodes(0).await;
    first.then(Step::Fail(
        Failure::new(Reason::NotLeader, "no").with("leader", &second.address),
    ));
    client.put("k", "v").await.unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!(
        (first.script().puts.len(), second.script().puts.len()),
        (1, 2)
    );
    assert_eq!(
        client.raw().leader_address(b"k").as_ref(),
        Some(&second.address)
    );
}

#[tokio::test]
async fn an_answer_that_was_forwarded_moves_the_next_request_to_the_leader() {
    let (first, second, client) = two_nodes(0).await;
    first.then(Step::HintLeader(second.address.clone()));
    client.put("k", "v").await.unwrap();
    assert_eq!(second.script().puts.len(), 0);
    client.put("k", "v").await.unwrap();
    assert_eq!(
        (first.script().puts.len(), second.script().puts.len()),
        (1, 1)
    );
}

#[tokio::test]
async fn a_write_whose_answer_is_lost_is_sent_again_under_the_same_request_id() {
    for step in [
        Step::Stall,
        Step::Fail(Failure::new(Reason::OutcomeUnknown, "deposed")),
    ] {
        let (first, second, client) = two_nodes_for(0, impatient).await;
        first.then(step);
        client.put("k", "v").await.unwrap();
        let sent = first.script().puts.clone();
        let resent = second.script().puts.clone();
        assert_eq!((sent.len(), resent.len()), (1, 1));
        assert_eq!(sent, resent, "the same contents under the same id");
        assert_eq!(sent[0].request_id.as_ref().unwrap().sequence, 1);
        client.put("k", "v").await.unwrap();
        let last = if first.script().puts.len() > 1 {
            first.script()
        } else {
            second.script()
        }
        .puts
        .pop()
        .unwrap();
        let id = last.request_id.unwrap();
        assert_eq!((id.sequence, id.acknowledged_below), (2, 2));
    }
}

#[tokio::test]
async fn slow_requests_on_a_healthy_node_are_sent_once_and_share_their_questions() {
    const REQUESTS: usize = 100;
    let (first, second, client) = two_nodes_for(0, impatient).await;
    for _ in 0..=REQUESTS {
        first.then(Step::Delay(Duration::from_secs(2)));
    }

    let puts = futures::future::try_join_all((0..REQUESTS).map(|_| client.put("k", "v")));
    tokio::try_join!(puts, client.get("k")).unwrap();

    assert_eq!(first.script().puts.len(), REQUESTS);
    assert_eq!(first.script().gets, 1);
    assert!(second.script().puts.is_empty());
    assert!(first.script().statuses < REQUESTS / 2);
}

#[tokio::test]
async fn a_slow_request_gets_through_even_if_no_node_is_ready() {
    let (first, second, client) = two_nodes_for(0, impatient).await;
    for node in [&first, &second] {
        node.script().status.not_ready = "another shard has no leader".to_owned();
        for _ in 0..50 {
            node.then(Step::Delay(Duration::from_millis(1200)));
        }
    }
    client.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_write_survives_the_end_of_its_node() {
    let (mut first, second, client) = two_nodes(0).await;
    first.then(Step::Hang);
    let writer = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "v").await }
    });
    until("the put is there", || !first.script().puts.is_empty()).await;
    first.kill();
    writer.await.unwrap().unwrap();
    assert_eq!(first.script().puts, second.script().puts);
    // The dead node refuses connections, so requests go to the other one.
    assert!(client.get("k").await.unwrap().is_some());
}

#[tokio::test]
async fn a_last_attempt_that_runs_out_of_time_does_not_hide_why_the_others_failed() {
    let refusing = async || {
        let node = FakeNode::start();
        form_cluster(&[&node], 0);
        node.then(Step::Fail(Failure::new(
            Reason::DatabaseBusy,
            "being imported",
        )));
        // A node gives up a moment before its client, which may leave time for further attempts.
        (0..20).for_each(|_| node.then(Step::Hang));
        (
            Client::connect(config(&[&node]))
                .await
                .unwrap()
                .with_timeout(Duration::from_secs(3)),
            node,
        )
    };
    let (client, _node) = refusing().await;
    assert_eq!(
        client.get("k").await.unwrap_err().reason(),
        Some(Reason::DatabaseBusy)
    );
    // A write may have taken effect in that attempt, so its caller must not be told that it was
    // refused.
    let (client, _node) = refusing().await;
    let error = client.put("k", "v").await.unwrap_err();
    assert!(
        error.outcome_unknown && error.reason() != Some(Reason::DatabaseBusy),
        "{error}"
    );
}

#[tokio::test]
async fn without_request_ids_a_write_that_may_have_happened_is_not_sent_again() {
    let mut first = FakeNode::start();
    let second = FakeNode::start();
    form_cluster(&[&first, &second], 0);
    let client = Client::connect(ClientConfig {
        request_ids: false,
        ..config(&[&first, &second])
    })
    .await
    .unwrap();

    first.then(Step::Fail(Failure::new(Reason::OutcomeUnknown, "deposed")));
    let error = client.put("k", "v").await.unwrap_err();
    assert!(error.outcome_unknown);
    assert_eq!(error.reason(), Some(Reason::OutcomeUnknown));

    first.then(Step::Hang);
    let error = client
        .with_timeout(Duration::from_millis(300))
        .put("k", "v")
        .await
        .unwrap_err();
    assert!(error.outcome_unknown, "{error}");

    first.then(Step::Hang);
    let before = first.script().puts.len();
    let writer = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "v").await }
    });
    until("the put is there", || first.script().puts.len() > before).await;
    first.kill();
    let error = writer.await.unwrap().unwrap_err();
    assert!(error.outcome_unknown, "{error}");
    assert_eq!(second.script().puts.len(), 0);
    assert!(
        first
            .script()
            .puts
            .iter()
            .all(|put| put.request_id.is_none())
    );

    // A write that certainly had no effect is still sent again.
    client.put("k", "v").await.unwrap();
    assert_eq!(second.script().puts.len(), 1);
}

#[tokio::test]
async fn an_unknown_outcome_is_not_forgotten_when_a_later_attempt_fails_plainly() {
    let (first, second, client) = two_nodes_for(0, impatient).await;
    first.then(Step::Stall);
    second.then(Step::Fail(Failure::new(Reason::ConditionFailed, "no")));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ConditionFailed));
    assert!(error.outcome_unknown);
}

#[tokio::test]
async fn a_change_without_a_request_id_is_retried_and_keeps_its_unknown_outcome() {
    for dry_run in [false, true] {
        let node = FakeNode::start();
        form_cluster(&[&node], 0);
        let client = Client::connect(config(&[&node])).await.unwrap();
        refuse(&node, Reason::OutcomeUnknown, 1);
        refuse(&node, Reason::ChangeRefused, 1);

        let request = v1::DrainNodeRequest {
            dry_run,
            ..Default::default()
        };
        let error = client.admin().drain_node(request).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::ChangeRefused));
        assert_eq!(error.outcome_unknown, !dry_run);
    }
}

#[tokio::test]
async fn a_kill_says_not_killed_only_if_no_attempt_can_have_killed() {
    let node = FakeNode::start();
    form_cluster(&[&node], 0);
    let client = Client::connect(config(&[&node])).await.unwrap();

    refuse(&node, Reason::NotReady, 1);
    assert!(!client.admin().kill_activity("id").await.unwrap());

    refuse(&node, Reason::OutcomeUnknown, 1);
    let error = client.admin().kill_activity("id").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::KillUncertain));
    assert!(error.outcome_unknown);
}

/// Makes a node refuse this many requests.
fn refuse(node: &FakeNode, reason: Reason, count: usize) {
    for _ in 0..count {
        node.then(Step::Fail(Failure::new(reason, "refused")));
    }
}

#[tokio::test]
async fn an_overloaded_cluster_gets_few_retries() {
    const REQUESTS: usize = 300;
    let (first, _second, client) = two_nodes(0).await;
    let client = client.with_timeout(Duration::from_secs(4));
    refuse(&first, Reason::MailboxFull, 100 * REQUESTS);

    let puts = (0..REQUESTS).map(|_| client.put("k", "v"));
    let answers = futures::future::join_all(puts).await;
    assert!(answers.iter().all(Result::is_err));

    // The full budget, and ten retries for each second.
    let attempts = first.script().puts.len();
    assert!(attempts <= REQUESTS + 100 + 41, "{attempts}");
}

#[tokio::test]
async fn a_burst_beyond_the_budget_still_gets_through() {
    let (first, _second, client) = two_nodes(0).await;
    let client = client.with_timeout(Duration::from_secs(120));
    refuse(&first, Reason::TooManyRequests, 300);
    let puts = (0..300).map(|_| client.put("k", "v"));
    futures::future::try_join_all(puts).await.unwrap();
}

#[tokio::test]
async fn a_failover_and_an_unknown_outcome_need_no_budget() {
    const REQUESTS: usize = 100;
    for (first_reason, later_reason) in [
        (Reason::NoLeader, Reason::NotReady),
        (Reason::OutcomeUnknown, Reason::MailboxFull),
    ] {
        let node = FakeNode::start();
        form_cluster(&[&node], 0);
        let client = Client::connect(config(&[&node])).await.unwrap();
        // With the budget, this many retries would take longer than the timeout.
        refuse(&node, first_reason, 3 * REQUESTS);
        refuse(&node, later_reason, 5 * REQUESTS);

        let puts = (0..REQUESTS).map(|_| client.put("k", "v"));
        futures::future::try_join_all(puts).await.unwrap();
    }
}

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns the failure of a shard that refuses the time in a request's id, since its own clock
/// shows `clock_ms`.
fn refused_by_clock(clock_ms: u64) -> Step {
    Step::Fail(Failure::new(Reason::RequestIdExpired, "too old").with("clock_ms", clock_ms))
}

/// Returns the request id of the last put that arrived at this node.
fn last_id(node: &FakeNode) -> v1::RequestId {
    node.script()
        .puts
        .last()
        .unwrap()
        .request_id
        .clone()
        .unwrap()
}

#[tokio::test]
async fn a_client_whose_clock_is_wrong_takes_the_time_from_the_cluster() {
    let (first, _second, client) = two_nodes(0).await;
    client.put("k", "v").await.unwrap();
    let real_ms = last_id(&first).sent_at_ms;
    for clock_ms in [real_ms + DAY_MS, real_ms - DAY_MS] {
        let before = last_id(&first);
        first.then(refused_by_clock(clock_ms));
        client.put("k", "v").await.unwrap();
        let resent = last_id(&first);
        assert_eq!(
            (resent.sequence, resent.sent_at_ms),
            (before.sequence + 2, clock_ms),
            "a new id with the shard's time"
        );
        client.put("k", "v").await.unwrap();
        let next = last_id(&first);
        assert_eq!(
            (next.sequence, next.acknowledged_below),
            (before.sequence + 3, before.sequence + 3)
        );
        assert!(
            (clock_ms..clock_ms + DAY_MS / 2).contains(&next.sent_at_ms),
            "{next:?} after {clock_ms}"
        );
    }
    assert_eq!(
        first.script().puts.len(),
        7,
        "only the refused requests were sent twice"
    );
}

#[tokio::test]
async fn a_write_whose_time_is_refused_again_is_given_up() {
    let (first, second, client) = two_nodes(0).await;
    first.then(refused_by_clock(DAY_MS));
    first.then(refused_by_clock(2 * DAY_MS));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(
        (error.reason(), error.outcome_unknown),
        (Some(Reason::RequestIdExpired), false)
    );
    assert_eq!(
        (first.script().puts.len(), second.script().puts.len()),
        (2, 0)
    );
}

#[tokio::test]
async fn a_write_that_may_have_happened_gets_no_new_id() {
    let (first, second, client) = two_nodes_for(0, impatient).await;
    first.then(Step::Stall);
    second.then(refused_by_clock(DAY_MS));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(
        (error.reason(), error.outcome_unknown),
        (Some(Reason::RequestIdExpired), true)
    );
    assert_eq!(
        first.script().puts,
        second.script().puts,
        "each node got the request once, with the same id"
    );
}

#[tokio::test]
async fn a_callers_own_request_id_is_never_changed() {
    let (first, _second, client) = two_nodes(0).await;
    first.then(refused_by_clock(DAY_MS));
    let request_id = Some(v1::RequestId {
        client_id: "own".into(),
        sequence: 7,
        ..Default::default()
    });
    let call = v1::PutRequest {
        key: "k".into(),
        request_id: request_id.clone(),
        ..Default::default()
    };
    let error = client.raw().send(call).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::RequestIdExpired));
    assert_eq!(first.script().puts.len(), 1);
    assert_eq!(Some(last_id(&first)), request_id);
}

#[tokio::test]
async fn a_request_that_must_be_fixed_fails_at_once() {
    let (first, second, client) = two_nodes(0).await;
    first.then(Step::Fail(Failure::too_large(
        Reason::KeyTooLarge,
        "key",
        9000,
        4096,
    )));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::KeyTooLarge));
    assert_eq!(error.failure.as_ref().unwrap().metadata["limit"], "4096");
    assert!(!error.outcome_unknown);
    assert_eq!(
        (first.script().puts.len(), second.script().puts.len()),
        (1, 0)
    );
}

#[tokio::test]
async fn connecting_finds_the_one_endpoint_of_many_that_answers() {
    let node = FakeNode::start();
    form_cluster(&[&node], 0);
    // Nobody listens on these reserved ports.
    let endpoints = (2..10)
        .map(|port| format!("127.0.0.1:{port}"))
        .chain([node.address.clone()])
        .collect();
    assert!(
        Client::connect(ClientConfig {
            endpoints,
            ..config(&[&node])
        })
        .await
        .unwrap()
        .raw()
        .shard_count()
            > 0
    );
}

#[tokio::test]
async fn connecting_waits_for_a_node_that_is_only_slow() {
    let node = FakeNode::start();
    form_cluster(&[&node], 0);
    let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoints = vec![relay.local_addr().unwrap().to_string()];
    let address = node.address.clone();
    tokio::spawn(async move {
        let _unanswered = relay.accept().await.unwrap();
        while let Ok((mut client, _)) = relay.accept().await {
            let mut node = tokio::net::TcpStream::connect(&address).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut node).await },
            );
        }
    });
    let config = ClientConfig {
        endpoints,
        connect_timeout: Duration::from_millis(300),
        ..config(&[&node])
    };
    assert!(Client::connect(config).await.unwrap().raw().shard_count() > 0);
}

#[tokio::test]
async fn a_node_that_freezes_is_noticed_by_its_pings_and_gone_round() {
    let first = FakeNode::start();
    let second = FakeNode::start();
    form_cluster(&[&first, &second], 0);
    let client = Client::connect(ClientConfig {
        // Only pings can detect that the node is frozen, before an attempt times out after ten
        // seconds.
        keepalive_interval: Duration::from_millis(50),
        keepalive_timeout: Duration::from_millis(200),
        connect_timeout: Duration::from_secs(1),
        ..config(&[&first, &second])
    })
    .await
    .unwrap();
    first.then(Step::Freeze);
    let started = Instant::now();
    assert!(client.get("k").await.unwrap().is_some());
    assert!(
        started.elapsed() < Duration::from_secs(10),
        "took {:?}",
        started.elapsed()
    );
    // The kernel still accepts connections for the frozen node, but requests no longer wait for it.
    // That would take 20 s.
    let started = Instant::now();
    for _ in 0..20 {
        assert!(client.get("k").await.unwrap().is_some());
    }
    assert!(
        started.elapsed() < Duration::from_secs(10),
        "took {:?}",
        started.elapsed()
    );
    assert!(second.script().gets >= 21);
}

#[tokio::test]
async fn many_failing_requests_cause_few_refreshes_and_the_new_leader_is_found() {
    let (first, second, client) = two_nodes(0).await;
    let before = first.script().statuses + second.script().statuses;
    for _ in 0..200 {
        first.then(Step::Fail(Failure::new(Reason::NoLeader, "election")));
    }
    form_cluster(&[&first, &second], 1);
    let requests = (0..100).map(|_| client.put("k", "v"));
    for answer in futures::future::join_all(requests).await {
        answer.unwrap();
    }
    until("the map is refreshed", || {
        client.raw().leader_address(b"k").as_ref() == Some(&second.address)
    })
    .await;
    let asked = first.script().statuses + second.script().statuses - before;
    assert!(asked <= 2 * 10, "{asked} status requests for 100 failures");
}

#[tokio::test]
async fn a_leader_that_comes_back_is_used_again() {
    let (mut first, second, client) = two_nodes(0).await;
    first.kill();
    assert!(client.get("k").await.unwrap().is_some());
    let back = FakeNode::start_again(&first.address);
    form_cluster(&[&back, &second], 0);
    let deadline = Instant::now() + Duration::from_secs(5);
    while back.script().gets == 0 {
        assert!(client.get("k").await.unwrap().is_some());
        assert!(
            Instant::now() < deadline,
            "requests still go round the leader"
        );
    }
}

#[tokio::test]
async fn the_deadline_goes_along_and_a_request_given_up_is_cancelled_on_the_node() {
    let (first, _second, client) = two_nodes_for(0, impatient).await;
    client.put("k", "v").await.unwrap();
    assert_eq!(
        first.script().deadlines,
        ["19950m"],
        "the whole timeout, and a little less for the node"
    );
    first.then(Step::Hang);
    {
        let mut request = Box::pin(client.put("k", "v"));
        let arrived = until("the put is there", || first.script().puts.len() == 2);
        tokio::select! {
            biased;
            () = arrived => {}
            answer = &mut request => panic!("{answer:?}"),
        }
    }
    until("the node gives it up too", || first.script().given_up > 0).await;
}

#[tokio::test]
async fn endpoints_that_nobody_answers_are_an_error_that_names_one() {
    let mut gone = FakeNode::start();
    let address = gone.address.clone();
    gone.kill();
    let error = Client::connect(ClientConfig::new([address.clone()]))
        .await
        .err()
        .unwrap();
    assert!(error.is_unavailable());
    assert!(error.message.contains(&address), "{error}");
}

fn page(keys: &[&str]) -> v1::ScanResponse {
    let pair = |key: &&str| v1::KeyValuePair {
        key: (*key).to_owned().into(),
        ..Default::default()
    };
    v1::ScanResponse {
        pairs: keys.iter().map(pair).collect(),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_scan_goes_on_behind_the_last_pair_read() {
    let (first, second, client) = two_nodes(0).await;
    for node in [&first, &second] {
        // Each node's scan breaks off after a page. The client then continues on the other node.
        node.then(Step::PagesThenStatus(
            vec![page(&["a", "b"])],
            Status::unavailable("gone"),
        ));
        node.then(Step::PagesThenStatus(
            vec![page(&["c"])],
            Status::unavailable("gone"),
        ));
    }
    let request = v1::ScanRequest {
        limit: 4,
        keys_only: true,
        ..Default::default()
    };
    let pairs: Vec<_> = client
        .raw()
        .scan(request)
        .map(|pair| pair.unwrap().key)
        .take(4)
        .collect()
        .await;
    assert_eq!(
        pairs,
        ["a", "b", "a", "b"],
        "each node's script starts with the same page"
    );
    let mut scans = [first.script().scans.clone(), second.script().scans.clone()].concat();
    scans.sort_by_key(|scan| std::cmp::Reverse(scan.limit));
    assert_eq!(scans.len(), 2);
    assert_eq!((scans[0].start.as_ref(), scans[0].limit), (b"".as_ref(), 4));
    assert_eq!(
        (scans[1].start.as_ref(), scans[1].limit),
        (b"b\0".as_ref(), 2)
    );
}

async fn one_node() -> (FakeNode, Client) {
    let node = FakeNode::start();
    form_cluster(&[&node], 0);
    let client = Client::connect(config(&[&node])).await.unwrap();
    (node, client)
}

fn page_then_loss(page: v1::ScanResponse) -> Step {
    Step::PagesThenStatus(vec![page], Status::unavailable("gone"))
}

#[tokio::test]
async fn a_reverse_scan_continues_below_the_last_pair_read() {
    let (node, client) = one_node().await;
    let refusal = Failure::new(Reason::PermissionDenied, "revoked");
    node.then(page_then_loss(page(&["d"])));
    node.then(Step::PagesThenStatus(vec![page(&["c"])], refusal.into()));

    // The client resumes after the lost node, and the caller after the refusal.
    let mut scan = client.scan("a".."z").cursor("d").reverse();
    assert_eq!(scan.next().await.unwrap().unwrap().key, "d");
    assert_eq!(scan.next().await.unwrap().unwrap().key, "c");
    scan.next().await.unwrap_err();
    assert_eq!(scan.next().await.unwrap(), None);

    let scans = node.script().scans.clone();
    assert!(scans.iter().all(|scan| scan.reverse && scan.start == "a"));
    let cursors: Vec<_> = scans.iter().map(|scan| scan.cursor.clone()).collect();
    assert_eq!(cursors, ["d", "", ""]);
    let ends: Vec<_> = scans.into_iter().map(|scan| scan.end).collect();
    assert_eq!(ends, ["z", "d", "c"]);
}

#[tokio::test]
async fn a_count_adds_up_its_steps() {
    let (node, client) = one_node().await;
    for (count, cursor) in [(10_000, "k"), (7, "")] {
        node.then(page_then_loss(v1::ScanResponse {
            count,
            cursor: cursor.into(),
            pairs: Vec::new(),
        }));
    }

    assert_eq!(client.scan_prefix("").count().await.unwrap(), 10_007);
    assert_eq!(node.script().scans[1].cursor, "k");
}

#[tokio::test]
async fn a_missing_count_or_previous_value_is_an_error() {
    let (_node, client) = one_node().await;
    let error = client.scan_prefix("").count().await.unwrap_err();
    assert!(error.message.contains("no count"), "{error}");

    let error = client.delete_return_previous("a").await.unwrap_err();
    assert!(error.outcome_unknown);
}

#[tokio::test]
async fn a_range_deletion_that_fails_says_how_many_keys_are_gone() {
    let (node, client) = one_node().await;
    let mut deletion = client.delete_prefix("tmp/");
    assert_eq!(deletion.step().await.unwrap(), Some(500));
    assert_eq!(deletion.step().await.unwrap(), Some(1000));

    node.then(Step::Fail(Failure::new(
        Reason::PermissionDenied,
        "revoked",
    )));
    let error = deletion.run().await.unwrap_err();
    assert!(error.message.contains("deleted 1000 keys"), "{error}");

    let steps = node.script().range_deletions.clone();
    assert_eq!(steps[2].cursor, "++");
    assert_ne!(steps[0].request_id, steps[1].request_id);
}

#[tokio::test]
async fn requests_that_any_node_can_serve_avoid_a_slow_one() {
    let (slow, well, client) = two_nodes(1).await;
    // Only a node that has been reached is preferred.
    client.put("key", "value").await.unwrap();
    for node in [&slow, &well] {
        node.script().status.nodes[0].processor_slow = true;
    }
    client.raw().refresh().await.unwrap();

    for _ in 0..4 {
        let mut pairs = client.raw().scan(v1::ScanRequest::default());
        assert!(pairs.next().await.is_none());
    }
    assert!(slow.script().scans.is_empty());
    assert_eq!(well.script().scans.len(), 4);
}

#[tokio::test]
async fn values_larger_than_the_flow_control_windows_arrive_whole() {
    let (_first, second, client) = two_nodes(1).await;
    let value = vec![7u8; 3 * 1024 * 1024];
    let answers = futures::future::join_all((0..8).map(|_| client.put("k", &value))).await;
    for answer in answers {
        assert_eq!(answer.unwrap(), value.len() as u64);
    }
    assert_eq!(second.script().puts.len(), 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_carries_more_than_its_windows_in_both_directions() {
    let (_first, second, client) = two_nodes(1).await;
    let (sender, mut receiver) = client.raw().pipeline_to(&second.address).await.unwrap();
    const REQUESTS: u64 = 20_000;
    let writer = tokio::spawn(async move {
        for id in 0..REQUESTS {
            let put = v1::PutRequest {
                key: "k".into(),
                value: vec![1u8; 1024].into(),
                ..Default::default()
            };
            let request = v1::PipelineRequest {
                id,
                request: Some(v1::pipeline_request::Request::Put(put)),
                unordered: None,
            };
            sender.send(request).await.unwrap();
        }
    });
    let mut received = 0;
    while let Some(answer) = receiver.receive().await.unwrap() {
        assert_eq!(answer.id, received);
        received += 1;
    }
    writer.await.unwrap();
    assert_eq!(received, REQUESTS);
}

#[tokio::test]
async fn giving_up_a_pipelines_answers_ends_its_sender() {
    let (_first, second, client) = two_nodes(1).await;
    let (sender, receiver) = client.raw().pipeline_to(&second.address).await.unwrap();
    drop(receiver);
    let request = v1::PipelineRequest {
        id: 1,
        request: None,
        unordered: None,
    };
    let deadline = Instant::now() + Duration::from_secs(5);
    while sender.send(request.clone()).await.is_ok() {
        assert!(Instant::now() < deadline, "the stream goes on for nobody");
        tokio::task::yield_now().await;
    }
}
