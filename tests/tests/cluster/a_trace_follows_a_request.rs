//! A client's trace continues on the node that receives its request, and on the shard's leader.

use anyhow::{Context as _, ensure};
use cirrus_proto::v1::PutRequest;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

struct Collector(watch::Sender<Vec<Span>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes = request
            .into_inner()
            .resource_spans
            .into_iter()
            .flat_map(|node| node.scope_spans);
        self.0
            .send_modify(|spans| spans.extend(scopes.flat_map(|scope| scope.spans)));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn across_nodes_and_without_its_data() -> TestResult {
    let (sender, spans) = watch::channel(Vec::new());
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse()?)?;
    let config = format!(
        "[traces]\ncollector = \"{}\"\none_in = 0",
        incoming.local_addr()?
    );
    tokio::spawn(
        Server::builder().serve_with_incoming(TraceServiceServer::new(Collector(sender)), incoming),
    );
    let cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        config,
        ..ClusterOptions::default()
    })
    .await?;
    cluster.wait_spread().await?;
    for endpoint in cluster.endpoints() {
        let mut client = KeyValueClient::connect(format!("http://{endpoint}")).await?;
        for key in ["secret", ""] {
            let mut request = Request::new(PutRequest {
                key: key.into(),
                value: "secret".into(),
                ..Default::default()
            });
            request.metadata_mut().insert(
                "traceparent",
                format!("00-{}-{}-01", "07".repeat(16), "09".repeat(8)).parse()?,
            );
            assert_eq!(client.put(request).await.is_err(), key.is_empty());
        }
    }
    eventually("the spans arrive", async || {
        let spans = spans.borrow();
        let parent = |child: &Span| {
            spans
                .iter()
                .find(|span| span.span_id == child.parent_span_id)
                .context("no parent")
        };
        let is_applied = |span: &&Span| {
            span.name == "Node/Execute" && span.events.iter().any(|event| event.name == "applied")
        };
        let first = parent(parent(
            spans
                .iter()
                .find(is_applied)
                .with_context(|| format!("{spans:?}"))?,
        )?)?;
        ensure!(
            first.name == "KeyValue/Put" && first.parent_span_id == [9; 8],
            "{first:?}"
        );
        ensure!(
            spans
                .iter()
                .flat_map(|span| &span.status)
                .any(|status| status.message == "KEY_EMPTY")
        );
        Ok(())
    })
    .await?;
    assert!(
        spans
            .borrow()
            .iter()
            .all(|span| span.trace_id == [7; 16] && !format!("{span:?}").contains("secret"))
    );
    Ok(())
}
