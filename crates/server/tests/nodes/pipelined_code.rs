//! Calls and SQL on a pipeline behave like requests of their own.

use std::collections::BTreeMap;
use std::time::Duration;

use cirrus_proto::v1::pipeline_request::Request as Pipelined;
use cirrus_proto::v1::pipeline_response::Response as Answered;
use cirrus_proto::v1::procedures_client::ProceduresClient;
use cirrus_proto::v1::{self, PipelineRequest, PipelineResponse};
use cirrus_server::ServerConfig;
use cirrus_tests::sql::{database, execute_request, statement};
use futures::TryStreamExt as _;
use tokio::time::Instant;
use tonic::Streaming;
use tonic::transport::Channel;

use super::{BOUND, KeyValueClient, Node, get, start, start_three_nodes, start_with};

const LIBRARY: &str = "
---@procedure count
function count(key) return kv.incr(key) end

---@procedure refuse
function refuse(key) kv.incr(key); error('sold out') end

---@procedure flood
function flood(key) kv.incr(key); return string.rep('x', 100000) end

---@procedure peek
---@key key
---@read_only
function peek(key) return kv.get(key) end
";

async fn upload(node: &Node) {
    let request = v1::UploadLibraryRequest {
        name: "app".to_owned(),
        source: LIBRARY.into(),
        ..Default::default()
    };
    let mut procedures = ProceduresClient::new(node.channel.clone());
    procedures.upload_library(request).await.unwrap();
}

fn call_request(procedure: &str, key: &str) -> v1::CallRequest {
    v1::CallRequest {
        procedure: procedure.to_owned(),
        key: key.to_owned().into(),
        ..Default::default()
    }
}

fn call(procedure: &str, key: &str) -> Pipelined {
    Pipelined::Call(call_request(procedure, key))
}

/// Sends requests, with their positions as ids, and closes the stream of requests.
async fn send(channel: &Channel, requests: Vec<Pipelined>) -> Streaming<PipelineResponse> {
    let numbered = (0..).zip(requests).map(|(id, request)| PipelineRequest {
        id,
        request: Some(request),
        unordered: None,
    });
    let mut client = KeyValueClient::new(channel.clone());
    let opened = client.pipeline(futures::stream::iter(numbered)).await;
    opened.unwrap().into_inner()
}

/// Returns the responses in the order of their requests.
async fn receive(responses: Streaming<PipelineResponse>) -> Vec<Answered> {
    let by_id = responses.map_ok(|answer| (answer.id, answer.response.unwrap()));
    let by_id: BTreeMap<u64, Answered> = by_id.try_collect().await.unwrap();
    by_id.into_values().collect()
}

async fn exchange(node: &Node, requests: Vec<Pipelined>) -> Vec<Answered> {
    let count = requests.len();
    let responses = receive(send(&node.channel, requests).await).await;
    assert_eq!(responses.len(), count);
    responses
}

/// Returns a call's result, or the reason of a failure.
fn text(response: &Answered) -> String {
    match response {
        Answered::Call(call) => String::from_utf8_lossy(&call.result).into_owned(),
        Answered::Failure(failure) => failure.reason.clone(),
        other => panic!("{other:?} is no response to a call"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_through_any_node_take_effect_once() {
    const USERS: usize = 16;
    const CALLS_EACH: usize = 20;
    let nodes = start_three_nodes().await;
    upload(&nodes[0]).await;

    let mut counts = vec![Vec::new(); USERS];
    for node in &nodes {
        let users = (0..USERS).cycle().take(USERS * CALLS_EACH);
        let calls = users
            .clone()
            .map(|user| call("app.count", &format!("user{user}")));
        for (user, response) in users.zip(exchange(node, calls.collect()).await) {
            let count = text(&response).parse::<usize>();
            counts[user].push(count.unwrap_or_else(|_| panic!("{response:?}")));
        }
    }

    for mut counts in counts {
        counts.sort();
        assert_eq!(counts, Vec::from_iter(1..=nodes.len() * CALLS_EACH));
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unordered_request_that_was_forwarded_names_the_leader() {
    let nodes = start_three_nodes().await;

    let mut leader_addresses = Vec::new();
    for (node, expected) in nodes.iter().zip(1..) {
        let request = PipelineRequest {
            id: 1,
            request: Some(Pipelined::Increment(v1::IncrementRequest {
                key: "count".into(),
                delta: 1,
                ..Default::default()
            })),
            unordered: Some(v1::Unordered { timeout_ms: 30_000 }),
        };
        let mut client = KeyValueClient::new(node.channel.clone());
        let opened = client
            .pipeline(futures::stream::iter([request]))
            .await
            .unwrap();
        assert!(
            opened
                .metadata()
                .contains_key(cirrus_proto::UNORDERED_METADATA)
        );

        let answer = opened.into_inner().message().await.unwrap().unwrap();
        let Some(Answered::Increment(incremented)) = answer.response else {
            panic!("{answer:?} is no response to an increment")
        };
        assert_eq!(incremented.value, expected);
        leader_addresses.push(answer.leader_address);
    }

    // Leaders may move between the requests, so the exact number is not known.
    leader_addresses.retain(|address| !address.is_empty());
    assert!(!leader_addresses.is_empty());
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_fails_fails_alone_and_a_repeated_one_gets_its_first_response() {
    let node = start().await;
    upload(&node).await;
    let with_id = Pipelined::Call(v1::CallRequest {
        request_id: Some(v1::RequestId {
            client_id: "client".into(),
            sequence: 1,
            ..Default::default()
        }),
        ..call_request("app.count", "ada")
    });

    let requests = vec![
        call("app.refuse", "ada"),
        with_id.clone(),
        call("missing.count", "ada"),
        with_id,
    ];
    let responses = exchange(&node, requests).await;
    let texts: Vec<String> = responses.iter().map(text).collect();
    assert_eq!(texts, ["PROCEDURE_FAILED", "1", "LIBRARY_NOT_FOUND", "1"]);

    let peeked = exchange(&node, vec![call("app.peek", "ada")]).await;
    assert_eq!(text(&peeked[0]), "1");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_on_a_pipeline_writes_and_reads() {
    let node = start().await;
    let execute = |sql: &str| {
        let statements = vec![statement(sql, [])];
        Pipelined::SqlExecute(execute_request(database("ada", "notes"), statements))
    };
    exchange(&node, vec![execute("CREATE TABLE notes (body)")]).await;

    let mut requests = vec![execute("INSERT INTO notes VALUES ('hello')"); 50];
    requests.push(execute("INSERT INTO missing VALUES (1)"));
    let mut responses = exchange(&node, requests).await;
    assert_eq!(text(&responses.pop().unwrap()), "SQL_INVALID");
    for response in responses {
        assert!(matches!(response, Answered::SqlExecute(_)), "{response:?}");
    }

    let query = Pipelined::SqlQuery(v1::SqlQueryRequest {
        database: Some(database("ada", "notes")),
        statements: vec![statement("SELECT body FROM notes", [])],
        ..Default::default()
    });
    let responses = exchange(&node, vec![query]).await;
    let [Answered::SqlQuery(queried)] = &responses[..] else {
        panic!("{responses:?}")
    };
    assert_eq!(queried.results[0].rows.len(), 50);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_unread_results_of_a_stalled_stream_stay_within_the_connections_limit() {
    const CALLS: usize = 100;
    let mut config = ServerConfig::default();
    config.limits.answer_bytes_per_connection = 1 << 20;
    let node = start_with(config).await;
    upload(&node).await;

    let small_window = Channel::from_shared(format!("http://{}", node.address))
        .unwrap()
        .initial_stream_window_size(1 << 16)
        .connect_lazy();
    let unread = send(&small_window, vec![call("app.flood", "ada"); CALLS]).await;

    // The calls have arrived together, so they all run, although nobody reads their results.
    let deadline = Instant::now() + BOUND;
    let count = async || node.key_value().get(get("ada")).await.unwrap().into_inner();
    while count().await.value != CALLS.to_string() {
        assert!(Instant::now() < deadline, "{:?}", count().await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    let texts: Vec<String> = receive(unread).await.iter().map(text).collect();
    let (dropped, kept): (Vec<_>, Vec<_>) =
        texts.iter().partition(|text| *text == "OUTCOME_UNKNOWN");
    assert!(kept.iter().all(|result| result.len() == 100_000));
    assert_eq!(dropped.len() + kept.len(), CALLS);
    assert!(!dropped.is_empty(), "all 10 MB were kept");
    node.stop().await;
}
