//! A client's trace continues on the node that receives its request, and on the shard's leader. A
//! transaction is one trace.

use anyhow::{Context as _, Result, ensure};
use cirrus_proto::routing::shard_of_key;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::write_operation::Operation;
use cirrus_proto::v1::{BatchRequest, PutRequest, SqlRunRequest, WriteOperation};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::sql::{database, statement};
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

/// Starts three nodes that trace only what clients ask for. Also returns the spans that they send.
async fn start(shards: u32) -> Result<(TestCluster, watch::Receiver<Vec<Span>>)> {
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
        shards,
        config,
        ..ClusterOptions::default()
    })
    .await?;
    cluster.wait_spread().await?;
    Ok((cluster, spans))
}

/// Returns a request that asks to be part of the trace `[7; 16]`, below the span `[9; 8]`.
fn traced<T>(message: T) -> Result<Request<T>> {
    let traceparent = format!("00-{}-{}-01", "07".repeat(16), "09".repeat(8));
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("traceparent", traceparent.parse()?);
    Ok(request)
}

/// Counts the spans named `child` whose parents are named `parent`.
fn count_below(spans: &[Span], parent: &str, child: &str) -> usize {
    let has_parent = |id: &[u8]| {
        spans
            .iter()
            .any(|span| span.span_id == id && span.name == parent)
    };
    spans
        .iter()
        .filter(|span| span.name == child && has_parent(&span.parent_span_id))
        .count()
}

fn assert_one_trace_without_data(spans: &[Span]) {
    for span in spans {
        let text = format!("{span:?}");
        assert!(
            span.trace_id == [7; 16] && !text.contains("secret"),
            "{text}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn across_nodes_and_without_its_data() -> TestResult {
    let (cluster, spans) = start(1).await?;
    for endpoint in cluster.endpoints() {
        let mut client = KeyValueClient::connect(format!("http://{endpoint}")).await?;
        for key in ["secret", ""] {
            let request = traced(PutRequest {
                key: key.into(),
                value: "secret".into(),
                ..Default::default()
            })?;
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
    assert_one_trace_without_data(&spans.borrow());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn through_all_steps_of_a_transaction_across_shards() -> TestResult {
    const SHARDS: u32 = 3;
    let (cluster, spans) = start(SHARDS).await?;
    let mut batch = BatchRequest::default();
    for shard_id in 1..=SHARDS {
        let key = (0..1000)
            .map(|number| format!("secret{number}"))
            .find(|key| shard_of_key(key.as_bytes(), SHARDS) == shard_id)
            .context("no key is in the shard")?;
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        batch.operations.push(WriteOperation {
            operation: Some(Operation::Put(put)),
        });
    }
    let mut client = cluster.node(1)?.key_value.clone();
    client.batch(traced(batch)?).await?;

    eventually("the steps arrive from all nodes", async || {
        let spans = spans.borrow();
        for (parent, child) in [
            ("transaction", "lock"),
            ("lock", "Node/Execute"),
            ("transaction", "run"),
            ("transaction", "release"),
            ("release", "Node/Execute"),
        ] {
            ensure!(
                count_below(&spans, parent, child) > 0,
                "no {child} below {parent}"
            );
        }
        Ok(())
    })
    .await?;
    assert_one_trace_without_data(&spans.borrow());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn through_an_sql_transaction_that_changes_nodes() -> TestResult {
    let (cluster, spans) = start(1).await?;
    let mut connection = None;
    for (node_id, sql) in [(1, "BEGIN"), (2, "CREATE TABLE secret (a)"), (3, "COMMIT")] {
        let message = SqlRunRequest {
            database: Some(database("ada", "app")),
            connection,
            action: Some(Action::Statement(statement(sql, []))),
            ..SqlRunRequest::default()
        };
        let request = if sql == "BEGIN" {
            traced(message)?
        } else {
            Request::new(message)
        };
        let mut client = cluster.node(node_id)?.sql.clone();
        let response = client.run(request).await?.into_inner();
        assert_eq!(response.failure, None);
        connection = response.connection;
    }
    let after_commit = connection.context("the response has no connection")?;
    assert_eq!(after_commit.traceparent, "");

    eventually("the later statements arrive below the first", async || {
        ensure!(count_below(&spans.borrow(), "Sql/Run", "Sql/Run") == 2);
        Ok(())
    })
    .await?;
    assert_one_trace_without_data(&spans.borrow());
    Ok(())
}
