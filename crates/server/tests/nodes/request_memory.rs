//! Requests count with their decoded size, for as long as they are in memory.

use std::time::Duration;

use cirrus_proto::Reason;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::live_client::LiveClient;
use cirrus_proto::v1::procedures_client::ProceduresClient;
use cirrus_proto::v1::{self, LuaValue, live_query, pipeline_request};
use cirrus_server::ServerConfig;
use tonic::codec::CompressionEncoding;

use super::tenants::with_token;
use super::{BOUND, Node, reason};

/// Returns a call whose values take four bytes each in the message, and about 80 in memory.
fn call_with_values(user: &'static str, count: usize) -> v1::CallRequest {
    let list: LuaValue = std::iter::repeat_n(LuaValue::from(true), count).collect();
    v1::CallRequest {
        procedure: "app.missing".into(),
        key: user.into(),
        values: vec![list],
        typed_result: true,
        ..Default::default()
    }
}

fn assert_names_the_limit(error: &str) {
    assert!(error.contains("limit of 2097152 for end users"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_end_users_request_has_a_small_limit_in_every_protocol() {
    let node = Node::with_accounts(ServerConfig::default()).await;
    let eve = node.token("shop", "eve").await.token;
    let service = node.token("shop", "").await.token;

    let plain = ProceduresClient::new(node.channel.clone());
    let gzip = plain.clone().send_compressed(CompressionEncoding::Gzip);
    for mut client in [plain, gzip] {
        let call = call_with_values("eve", 40_000);
        let refusal = client.call(with_token(&eve, call.clone())).await;
        assert_names_the_limit(refusal.unwrap_err().message());

        let admitted = client.call(with_token(&service, call)).await;
        assert_eq!(reason(&admitted.unwrap_err()), Reason::LibraryNotFound);
    }

    let json = format!("[{}1]", "1,".repeat(20_000));
    for target in ["POST /v1/call/app.f?key=eve", "POST /sphivedb"] {
        assert_names_the_limit(&node.http(&eve, target, &json).await);
    }

    let batch = v1::BatchRequest {
        operations: vec![Default::default(); 15_000],
        request_id: None,
    };
    let requests = futures::stream::iter([v1::PipelineRequest {
        id: 1,
        request: Some(pipeline_request::Request::Batch(batch)),
        unordered: None,
    }]);
    let mut keys = KeyValueClient::new(node.channel.clone());
    let mut answers = keys.pipeline(with_token(&eve, requests)).await.unwrap();
    assert_names_the_limit(answers.get_mut().message().await.unwrap_err().message());
}

#[tokio::test(flavor = "multi_thread")]
async fn live_queries_take_their_own_users_share_of_memory_until_they_end() {
    let mut config = ServerConfig::default();
    config.limits.request_bytes = 16 << 20;
    let node = Node::with_accounts(config).await;
    let subscribe = async |user: &'static str| {
        let token = node.token("shop", user).await.token;
        let queries = vec![v1::LiveQuery {
            query: Some(live_query::Query::Call(call_with_values(user, 20_000))),
            ..Default::default()
        }];
        let request = with_token(&token, v1::SubscribeRequest { queries });
        LiveClient::new(node.channel.clone())
            .subscribe(request)
            .await
    };

    let mut streams = Vec::new();
    let refusal = loop {
        match subscribe("eve").await {
            Ok(stream) => streams.push(stream),
            Err(refusal) => break refusal,
        }
        assert!(streams.len() < 8, "eve holds a third of the budget");
    };
    assert_eq!(reason(&refusal), Reason::ShareExceeded);
    subscribe("ada").await.unwrap();

    drop(streams);
    let has_room_again = async {
        while subscribe("eve").await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(BOUND, has_room_again).await.unwrap();
}
