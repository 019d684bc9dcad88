//! Tests complete nodes in this process through their public gRPC API.

#![allow(clippy::unwrap_used)]

mod compression;
mod connections;
mod every_method;
mod pipelined_code;
mod request_memory;
mod standard_services;
mod tenants;

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::pipeline_request::Request as Pipelined;
use cirrus_proto::v1::pipeline_response::Response as Answered;
use cirrus_proto::v1::procedures_client::ProceduresClient;
use cirrus_proto::v1::{
    BatchRequest, CallRequest, GetRequest, IncrementRequest, PipelineRequest, PutRequest,
    ScanRequest, UploadLibraryRequest, WriteOperation, write_operation,
};
use cirrus_proto::{Failure, Reason};
use cirrus_server::{ServeError, ServerConfig};
use futures::TryStreamExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1alpha::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1alpha::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1alpha::server_reflection_response::MessageResponse;
use tonic_reflection::pb::v1alpha::{ServerReflectionRequest, ServerReflectionResponse};

/// Time limit for everything that a test waits for. It is long enough for a machine under load.
const BOUND: Duration = Duration::from_secs(30);

struct Node {
    address: SocketAddr,
    http_address: SocketAddr,
    channel: Channel,
    stop: oneshot::Sender<()>,
    running: JoinHandle<Result<(), ServeError>>,
    _data: tempfile::TempDir,
    _ports: Vec<UdpSocket>,
}

/// Starts a cluster with one node.
async fn start() -> Node {
    start_with(ServerConfig::default()).await
}

/// Starts a node, and waits until its health service reports that it serves requests.
/// Starts three nodes that create a cluster together.
async fn start_three_nodes() -> Vec<Node> {
    let all_ports = [(); 3].map(|()| cirrus_tests::ports::reserve_ports::<2>().unwrap());
    let addresses = all_ports
        .iter()
        .map(|([address, _], _)| address.to_string());
    let join: Vec<String> = addresses.collect();

    let starts = (1..).zip(all_ports).map(|(node_id, ports)| {
        let config = ServerConfig {
            node_id: Some(node_id),
            expect: 3,
            join: join.clone(),
            ..ServerConfig::default()
        };
        start_on(ports, config)
    });
    futures::future::join_all(starts).await
}

/// Starts a single node.
async fn start_with(config: ServerConfig) -> Node {
    start_on(cirrus_tests::ports::reserve_ports().unwrap(), config).await
}

async fn start_on(ports: ([SocketAddr; 2], Vec<UdpSocket>), config: ServerConfig) -> Node {
    let data = tempfile::tempdir().unwrap();
    let ([address, http_address], _ports) = ports;
    let config = ServerConfig {
        listen: address.to_string(),
        http_listen: http_address.to_string(),
        data_dir: data.path().to_owned(),
        shards: 4,
        ..config
    };
    let (stop, stopped) = oneshot::channel();
    let stop_requests = futures::stream::once(async move { drop(stopped.await) });
    let running = tokio::spawn(cirrus_server::run(config, &[], stop_requests, || {}));
    let channel = Channel::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy();
    let mut health = HealthClient::new(channel.clone());
    let deadline = Instant::now() + BOUND;
    loop {
        let request = HealthCheckRequest {
            service: "cirrus.v1.KeyValue".to_owned(),
        };
        let answer = health
            .check(request)
            .await
            .map(|answer| answer.into_inner().status());
        if matches!(answer, Ok(ServingStatus::Serving)) {
            return Node {
                address,
                http_address,
                channel,
                stop,
                running,
                _data: data,
                _ports,
            };
        }
        assert!(
            !running.is_finished(),
            "the node ended: {:?}",
            running.await
        );
        assert!(Instant::now() < deadline, "not serving: {answer:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl Node {
    fn key_value(&self) -> KeyValueClient<Channel> {
        KeyValueClient::new(self.channel.clone())
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        tokio::time::timeout(BOUND, self.running)
            .await
            .unwrap()
            .unwrap()
            .unwrap();
    }
}

fn put(key: impl Into<bytes::Bytes>, value: impl Into<bytes::Bytes>) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

fn get(key: &'static str) -> GetRequest {
    GetRequest {
        key: key.into(),
        ..GetRequest::default()
    }
}

fn reason(status: &Status) -> Reason {
    Failure::from_status(status)
        .unwrap_or_else(|| panic!("{status:?} has no reason"))
        .reason
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_stores_scans_calls_and_stops() {
    let node = start().await;
    let mut key_value = node.key_value();

    for number in 0..50 {
        let written = key_value
            .put(put(format!("user:{number:02}"), "v"))
            .await
            .unwrap()
            .into_inner();
        assert!(written.applied && written.version > 0);
    }
    assert_eq!(
        key_value
            .get(get("user:07"))
            .await
            .unwrap()
            .into_inner()
            .value,
        "v"
    );
    assert!(
        !key_value
            .get(get("nobody"))
            .await
            .unwrap()
            .into_inner()
            .found
    );

    let scan = ScanRequest {
        prefix: "user:".into(),
        limit: 20,
        keys_only: true,
        ..ScanRequest::default()
    };
    let pages: Vec<_> = key_value
        .scan(scan)
        .await
        .unwrap()
        .into_inner()
        .try_collect()
        .await
        .unwrap();
    let keys: Vec<_> = pages
        .into_iter()
        .flat_map(|page| page.pairs)
        .map(|pair| pair.key)
        .collect();
    let expected: Vec<_> = (0..20)
        .map(|number| bytes::Bytes::from(format!("user:{number:02}")))
        .collect();
    assert_eq!(
        keys, expected,
        "in key order over all shards, and no more than asked for"
    );

    let mut procedures = ProceduresClient::new(node.channel.clone());
    let source = "function incr(key, by) local n = (tonumber(_get(key)) or 0) + by; _put(key, n); \
                  return n end";
    let upload = UploadLibraryRequest {
        name: "counters".to_owned(),
        source: source.into(),
        ..Default::default()
    };
    let library = procedures
        .upload_library(upload)
        .await
        .unwrap()
        .into_inner()
        .library
        .unwrap();
    assert_eq!(library.functions, ["incr"]);
    for expected in ["5", "10"] {
        let procedure = "counters.incr".to_owned();
        let call = CallRequest {
            procedure,
            key: "hits".into(),
            args: vec!["5".into()],
            ..Default::default()
        };
        assert_eq!(
            procedures.call(call).await.unwrap().into_inner().result,
            expected
        );
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_requests_get_a_clear_error_and_the_node_goes_on() {
    let node = start().await;
    let mut key_value = node.key_value();

    let status = key_value
        .put(put("k", vec![0; 10 << 20]))
        .await
        .unwrap_err();
    assert_eq!(reason(&status), Reason::ValueTooLarge);
    let failure = Failure::from_status(&status).unwrap();
    assert_eq!(
        (&*failure.metadata["actual"], &*failure.metadata["limit"]),
        ("10485760", "1048576")
    );
    assert_eq!(
        reason(&key_value.put(put("", "v")).await.unwrap_err()),
        Reason::KeyEmpty
    );
    assert_eq!(
        reason(&key_value.get(get("")).await.unwrap_err()),
        Reason::KeyEmpty
    );
    let status = key_value
        .put(put("k", vec![0; 20 << 20]))
        .await
        .unwrap_err();
    let failure = Failure::from_status(&status).unwrap();
    assert_eq!(failure.reason, Reason::ValueTooLarge);
    assert_eq!(failure.metadata["field"], "request");
    assert_eq!(failure.metadata["limit"], "16777216");

    let operation = |key: &'static str| {
        let put = write_operation::Operation::Put(put(key, "v"));
        WriteOperation {
            operation: Some(put),
        }
    };
    let batch = BatchRequest {
        operations: vec![operation("foo"), operation("")],
        request_id: None,
    };
    assert_eq!(
        reason(&key_value.batch(batch).await.unwrap_err()),
        Reason::KeyEmpty
    );

    key_value.put(put("text", "seven")).await.unwrap();
    let increment = IncrementRequest {
        key: "text".into(),
        delta: 1,
        ..IncrementRequest::default()
    };
    assert_eq!(
        reason(&key_value.increment(increment).await.unwrap_err()),
        Reason::NotANumber
    );

    let mut request = tonic::Request::new(get("text"));
    request
        .metadata_mut()
        .insert("grpc-timeout", "soon".parse().unwrap());
    assert_eq!(
        reason(&key_value.get(request).await.unwrap_err()),
        Reason::InvalidField
    );

    let mut garbage = TcpStream::connect(node.address).await.unwrap();
    garbage.write_all(&[b'x'; 4096]).await.unwrap();
    let closed = tokio::time::timeout(BOUND, garbage.read_to_end(&mut Vec::new())).await;
    assert!(closed.is_ok(), "what is not HTTP/2 is closed");

    assert_eq!(
        key_value.get(get("text")).await.unwrap().into_inner().value,
        "seven"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_keeps_each_shards_order() {
    let node = start().await;
    let mut requests = Vec::new();
    for id in 0..3000u64 {
        let key = format!("{{tag}}{}", id % 3);
        requests.push(match id % 3 {
            0 => Pipelined::Put(put(key, id.to_string())),
            1 => Pipelined::Increment(IncrementRequest {
                key: key.into(),
                delta: 1,
                ..IncrementRequest::default()
            }),
            // This reads the value that was stored two requests earlier.
            _ => Pipelined::Get(GetRequest {
                key: "{tag}0".into(),
                ..GetRequest::default()
            }),
        });
    }
    let numbered = requests.into_iter().enumerate();
    let numbered: Vec<_> = numbered
        .map(|(id, request)| PipelineRequest {
            id: id as u64,
            request: Some(request),
            unordered: None,
        })
        .collect();
    let answers = node
        .key_value()
        .pipeline(futures::stream::iter(numbered))
        .await
        .unwrap()
        .into_inner();
    let answers: Vec<_> = answers.try_collect().await.unwrap();
    assert_eq!(answers.len(), 3000);
    for answer in answers {
        match answer.response.unwrap() {
            Answered::Put(put) => assert!(put.applied),
            Answered::Increment(increment) => assert_eq!(increment.value, answer.id as i64 / 3 + 1),
            Answered::Get(get) => assert_eq!(get.value, (answer.id - 2).to_string()),
            other => panic!("request {} answered {other:?}", answer.id),
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_names_the_public_services_and_no_other() {
    let node = start().await;
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut reflection = ServerReflectionClient::new(node.channel.clone());
    let answer = reflection
        .server_reflection_info(futures::stream::iter([request]))
        .await
        .unwrap();
    let answer: Vec<ServerReflectionResponse> = answer.into_inner().try_collect().await.unwrap();
    let Some(MessageResponse::ListServicesResponse(services)) = answer[0].message_response.clone()
    else {
        panic!("{answer:?}");
    };
    let names: Vec<String> = services
        .service
        .into_iter()
        .map(|service| service.name)
        .collect();
    for service in ["KeyValue", "Procedures", "Cluster"] {
        assert!(names.contains(&format!("cirrus.v1.{service}")), "{names:?}");
    }
    assert!(
        names.iter().all(|name| !name.contains("internal")),
        "{names:?}"
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_pipeline_and_a_health_watch_do_not_hold_up_a_stop() {
    let node = start().await;
    let (requests, receiver) = tokio::sync::mpsc::channel(1);
    let requested = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut answers = node
        .key_value()
        .pipeline(requested)
        .await
        .unwrap()
        .into_inner();
    requests
        .send(PipelineRequest {
            id: 1,
            request: Some(Pipelined::Put(put("k", "v"))),
            unordered: None,
        })
        .await
        .unwrap();
    assert_eq!(answers.message().await.unwrap().unwrap().id, 1);
    let mut health = HealthClient::new(node.channel.clone());
    let mut watch = health
        .watch(HealthCheckRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        watch.message().await.unwrap().unwrap().status(),
        ServingStatus::Serving
    );

    let began = Instant::now();
    node.stop().await;
    // A node that waited for these streams would give up on them after ten seconds.
    assert!(
        began.elapsed() < Duration::from_secs(10),
        "it took {:?}",
        began.elapsed()
    );
    assert_eq!(
        reason(&answers.message().await.unwrap_err()),
        Reason::ShuttingDown
    );
    assert_eq!(
        watch.message().await.unwrap().unwrap().status(),
        ServingStatus::NotServing
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_to_any_node_keeps_the_order_at_the_leaders() {
    let nodes = start_three_nodes().await;
    let mut expected = 0;
    for node in &nodes {
        let increment = |id: u64| {
            // The keys are spread over all shards.
            let key = format!("counter{}", id % 16);
            let request = Pipelined::Increment(IncrementRequest {
                key: key.into(),
                delta: 1,
                ..Default::default()
            });
            PipelineRequest {
                id,
                request: Some(request),
                unordered: None,
            }
        };
        let requests = futures::stream::iter((0..1600).map(increment));
        let answers = node
            .key_value()
            .pipeline(requests)
            .await
            .unwrap()
            .into_inner();
        let answers: Vec<_> = answers.try_collect().await.unwrap();
        assert_eq!(answers.len(), 1600);
        for answer in answers {
            let Answered::Increment(increment) = answer.response.clone().unwrap() else {
                panic!("{answer:?}")
            };
            assert_eq!(
                increment.value,
                expected + answer.id as i64 / 16 + 1,
                "request {}",
                answer.id
            );
        }
        expected += 100;
    }
    for node in nodes {
        node.stop().await;
    }
}
