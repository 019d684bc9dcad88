//! A client that has gzip switched on is served, within the same limits as any other.

use cirrus_proto::Reason;
use cirrus_proto::v1::pipeline_request::Request as Pipelined;
use cirrus_proto::v1::pipeline_response::Response as Answered;
use cirrus_proto::v1::security_client::SecurityClient;
use cirrus_proto::v1::{EnrollRequest, PipelineRequest, ScanRequest};
use futures::TryStreamExt as _;
use tonic::codec::CompressionEncoding::Gzip;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::{get, put, reason, start};

#[tokio::test(flavor = "multi_thread")]
async fn gzip_works_for_single_messages_and_streams() {
    let node = start().await;
    let mut client = node
        .key_value()
        .send_compressed(Gzip)
        .accept_compressed(Gzip);

    for length in [1, 5000, 500_000] {
        let value = "v".repeat(length);
        client.put(put("k", value.clone())).await.unwrap();
        let answer = client.get(get("k")).await.unwrap();
        assert_eq!(answer.metadata().get("grpc-encoding").unwrap(), "gzip");
        assert_eq!(answer.into_inner().value, value);

        let scan = client.scan(ScanRequest::default()).await.unwrap();
        let pages: Vec<_> = scan.into_inner().try_collect().await.unwrap();
        let pairs: Vec<_> = pages.into_iter().flat_map(|page| page.pairs).collect();
        assert_eq!(pairs[0].value, value);

        let value = "p".repeat(length);
        let requests = [
            PipelineRequest {
                id: 1,
                request: Some(Pipelined::Put(put("k", value.clone()))),
                unordered: None,
            },
            PipelineRequest {
                id: 2,
                request: Some(Pipelined::Get(get("k"))),
                unordered: None,
            },
        ];
        let pipeline = client.pipeline(futures::stream::iter(requests)).await;
        let answers: Vec<_> = pipeline.unwrap().into_inner().try_collect().await.unwrap();
        let read = answers.into_iter().find(|answer| answer.id == 2).unwrap();
        assert!(matches!(read.response, Some(Answered::Get(found)) if found.value == value));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gzip_lets_no_anonymous_client_exceed_a_limit() {
    let node = start().await;

    let mut security = SecurityClient::new(node.channel.clone()).send_compressed(Gzip);
    let request = EnrollRequest {
        public_key: "k".repeat(300_000),
        ..Default::default()
    };
    let refusal = security.enroll(request).await.unwrap_err();
    assert_eq!(reason(&refusal), Reason::ValueTooLarge);

    let mut health = HealthClient::new(node.channel.clone()).send_compressed(Gzip);
    let request = HealthCheckRequest {
        service: "s".repeat(10_000),
    };
    let refusal = health.check(request).await.unwrap_err();
    assert_eq!(reason(&refusal), Reason::ValueTooLarge);
    node.stop().await;
}
