//! Clients that ask for too much, send incomplete requests or do not read their answers use little
//! of a node's memory, and hardly delay other clients.
#![allow(clippy::unwrap_used)]

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use cirrus_proto::v1::{GetRequest, PipelineRequest, PutRequest, ScanRequest, pipeline_request};
use cirrus_proto::{Failure, Reason};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use cirrus_tests::writers::Writers;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

const MIB: u64 = 1024 * 1024;
/// Maximum amount by which one kind of client may increase the node's memory.
const GROWTH_MAX: u64 = 300 * MIB;
/// Maximum time that another client may wait for a put and a get, on a machine that is busy with
/// other tests.
const GAP_MAX: Duration = Duration::from_secs(5);
/// Maximum time to wait until the node answers, or closes a connection.
const WITHIN: Duration = Duration::from_secs(60);
/// With fair shares, the node may refuse all gets of a second reader. No answer would then wait for
/// it, and its connection would stay.
const UNREAD_ANSWERS: &str = "[limits]\nanswer_idle_ms = 4000\nfair_shares = false\n";

/// Sends a request. If the node refuses it because too many others are waiting, sends it again
/// after the delay that the node asks for, as clients should. This delay counts towards
/// [`GAP_MAX`].
async fn patiently<T, F>(request: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    loop {
        let refused = match request().await {
            Err(status) if status.code() == Code::ResourceExhausted => {
                Failure::from_status(&status)
            }
            answer => return answer,
        };
        tokio::time::sleep(
            refused
                .and_then(|failure| failure.retry_after)
                .unwrap_or_default(),
        )
        .await;
    }
}

/// Sixteen well-behaved clients that put and get throughout the test.
struct Others {
    clients: Writers,
    longest_us: Arc<AtomicU64>,
}

impl Others {
    fn start(cluster: &TestCluster) -> Result<Others> {
        let nodes: Vec<_> = (0..16).map(|_| cluster.node(1)).collect::<Result<_>>()?;
        let longest_us = Arc::new(AtomicU64::new(0));
        let longest = longest_us.clone();
        let clients = Writers::start(nodes.len(), move |client, number| {
            let node = nodes[client].clone();
            let longest = longest.clone();
            async move {
                let started = Instant::now();
                let value = number.to_string();
                let key = format!("other-{client}");
                patiently(|| node.put(&key, value.clone())).await?;
                ensure!(patiently(|| node.value(&key)).await? == Some(value.into_bytes()));
                longest.fetch_max(started.elapsed().as_micros() as u64, Ordering::Relaxed);
                Ok(())
            }
        });
        Ok(Others {
            clients,
            longest_us,
        })
    }

    /// Stops the clients. Fails if one of them failed or waited too long.
    async fn end(self, meanwhile: &str) -> Result<()> {
        let made = self.clients.end().await?.count();
        let longest = Duration::from_micros(self.longest_us.load(Ordering::Relaxed));
        eprintln!("{meanwhile}: others made {made} puts and gets, the longest took {longest:?}");
        ensure!(
            longest < GAP_MAX,
            "{meanwhile}: another client's put and get took {longest:?}"
        );
        Ok(())
    }
}

async fn one_node(config: &str) -> Result<TestCluster> {
    one_node_with(2, config).await
}

async fn one_node_with(shards: u32, config: &str) -> Result<TestCluster> {
    // The caches are small, so that only the clients can make the memory grow much.
    let config = format!("{config}\n[storage]\nblock_cache_mib = 32\nwrite_buffer_mib = 32\n");
    TestCluster::start(ClusterOptions {
        nodes: 1,
        shards,
        config,
        ..Default::default()
    })
    .await
}

fn assert_grew_little(cluster: &TestCluster, before: u64, by_what: &str) -> Result<()> {
    let most = cluster.most_resident_bytes(1)?;
    eprintln!(
        "{by_what}: at most {} MiB, {} MiB before",
        most / MIB,
        before / MIB
    );
    ensure!(
        most < before + GROWTH_MAX,
        "{by_what}: the node grew from {before} to {most} bytes"
    );
    Ok(())
}

/// A codec that sends encoded messages unchanged, so that the test need not build millions of
/// elements in memory.
#[derive(Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn who_sends_millions_of_empty_elements() -> TestResult {
    let cluster = one_node("").await?;
    let before = cluster.resident_bytes(1)?;
    let others = Others::start(&cluster)?;
    let channel = Endpoint::from_shared(format!("http://{}", cluster.endpoint(1)?))?
        .connect()
        .await?;
    let mut client = tonic::client::Grpc::new(channel);
    // Each element takes two bytes: the field's number and type, and a length of zero.
    let empty = |field: u8| Bytes::from([field << 3 | 2, 0].repeat(4_000_000));
    for (method, field, reason, named) in [
        ("KeyValue/Batch", 1, Reason::TooManyOperations, "operations"),
        (
            "KeyValue/Transact",
            2,
            Reason::TooManyOperations,
            "operations",
        ),
        ("Procedures/Call", 7, Reason::InvalidField, "values"),
        ("Procedures/Call", 3, Reason::InvalidField, "args"),
        ("Sql/Execute", 2, Reason::InvalidField, "statements"),
    ] {
        client.ready().await?;
        let path = format!("/cirrus.v1.{method}").parse()?;
        let answer = timeout(WITHIN, client.unary(Request::new(empty(field)), path, Raw)).await?;
        let status = answer.expect_err(method);
        let failure =
            Failure::from_status(&status).with_context(|| format!("{method}: {status:?}"))?;
        assert_eq!(
            (status.code(), failure.reason),
            (Code::InvalidArgument, reason),
            "{method}: {failure}"
        );
        assert_eq!(failure.metadata["field"], named, "{method}: {failure}");
        for detail in ["limit", "actual"] {
            assert!(
                failure.message.contains(&failure.metadata[detail]),
                "{method}: {failure}"
            );
        }
    }
    others.end("millions of empty elements").await?;
    Ok(assert_grew_little(
        &cluster,
        before,
        "millions of empty elements",
    )?)
}

/// An HTTP/2 connection on which the test decides when to read each answer.
struct Reader {
    requests: h2::client::SendRequest<Bytes>,
    /// The task that drives the connection. It ends with the connection.
    connection: JoinHandle<()>,
    address: String,
}

impl Reader {
    async fn connect(cluster: &TestCluster) -> Result<Reader> {
        let address = cluster.endpoint(1)?;
        let mut builder = h2::client::Builder::new();
        // The connection's window is large, so that an unread answer does not delay other answers.
        builder
            .initial_window_size(64 * 1024)
            .initial_connection_window_size(1 << 30);
        let (requests, connection) = builder
            .handshake(TcpStream::connect(&address).await?)
            .await?;
        let connection = tokio::spawn(async move { drop(connection.await) });
        Ok(Reader {
            requests,
            connection,
            address,
        })
    }

    /// Begins a request. The request is complete when the returned stream is closed.
    async fn begin(
        &mut self,
        method: &str,
        messages: Bytes,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        poll_fn(|context| self.requests.poll_ready(context)).await?;
        let request = http::Request::post(format!(
            "http://{}/cirrus.v1.KeyValue/{method}",
            self.address
        ))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
        let (answer, mut body) = self.requests.send_request(request, false)?;
        body.send_data(messages, false)?;
        Ok((answer, body))
    }

    async fn get(&mut self, key: &str) -> Result<ResponseFuture> {
        let get = GetRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        let (answer, mut body) = self.begin("Get", framed(&get)).await?;
        body.send_data(Bytes::new(), true)?;
        Ok(answer)
    }
}

/// Encodes a message, and adds gRPC's header (a flag and the length).
fn framed(message: &impl Message) -> Bytes {
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(message.encoded_len() as u32);
    framed.put(&message.encode_to_vec()[..]);
    framed.freeze()
}

/// Reads an answer until its end. Returns its length and its status.
async fn take(mut body: RecvStream) -> Result<(usize, String)> {
    let mut bytes = 0;
    while let Some(part) = body.data().await {
        let part = part?;
        bytes += part.len();
        body.flow_control().release_capacity(part.len())?;
    }
    let trailers = body.trailers().await?.context("no trailers")?;
    Ok((bytes, trailers["grpc-status"].to_str()?.to_owned()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn who_leaves_its_answers_lying() -> TestResult {
    let mut cluster = one_node(UNREAD_ANSWERS).await?;
    cluster
        .node(1)?
        .put("large", vec![b'x'; MIB as usize])
        .await?;
    let before = cluster.resident_bytes(1)?;
    let others = Others::start(&cluster)?;
    let mut readers = Vec::new();
    let mut untaken = Vec::new();
    for _ in 0..2 {
        let mut reader = Reader::connect(&cluster).await?;
        for _ in 0..400 {
            untaken.push(reader.get("large").await?);
        }
        readers.push(reader);
    }
    for reader in readers {
        timeout(WITHIN, reader.connection)
            .await
            .context("the node keeps the connection")??;
    }
    assert!(cluster.is_running(1)?);
    eventually("what waited is gone", async || {
        let waiting = cluster.metric(1, "cirrus_answers_waiting_bytes").await?;
        ensure!(waiting == 0.0, "{waiting} bytes wait");
        Ok(())
    })
    .await?;
    others.end("answers that nobody takes").await?;
    Ok(assert_grew_little(
        &cluster,
        before,
        "answers that nobody takes",
    )?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn who_begins_many_scans_and_reads_none() -> TestResult {
    let cluster = one_node_with(8, "").await?;
    for number in 0..32 {
        cluster
            .node(1)?
            .put(&format!("large-{number}"), vec![b'x'; 1_000_000])
            .await?;
    }
    let before = cluster.resident_bytes(1)?;
    let others = Others::start(&cluster)?;
    let mut untaken = Vec::new();
    for _ in 0..40 {
        let node = NodeClient::new(&cluster.endpoint(1)?, WITHIN)?;
        untaken.push(
            node.key_value
                .clone()
                .scan(ScanRequest::default())
                .await?
                .into_inner(),
        );
    }
    others.end("scans that nobody reads").await?;
    Ok(assert_grew_little(
        &cluster,
        before,
        "scans that nobody reads",
    )?)
}

fn get_large(id: u64) -> PipelineRequest {
    let get = GetRequest {
        key: "large".into(),
        ..Default::default()
    };
    PipelineRequest {
        id,
        request: Some(pipeline_request::Request::Get(get)),
        unordered: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn who_leaves_a_pipelines_answers_lying() -> TestResult {
    let cluster = one_node(UNREAD_ANSWERS).await?;
    cluster
        .node(1)?
        .put("large", vec![b'x'; MIB as usize])
        .await?;
    let before = cluster.resident_bytes(1)?;
    let others = Others::start(&cluster)?;
    let mut untaken = Vec::new();
    for _ in 0..2 {
        // The stream of requests stays open, so that only the node can end the pipeline.
        let requests =
            futures::stream::iter((0..1_000).map(get_large)).chain(futures::stream::pending());
        let node = NodeClient::new(&cluster.endpoint(1)?, WITHIN)?;
        untaken.push(
            node.key_value
                .clone()
                .pipeline(requests)
                .await?
                .into_inner(),
        );
    }
    for mut answers in untaken {
        eventually("the node closes the connection", async || {
            let open = cluster
                .metric(1, "cirrus_requests_in_flight{kind=\"pipelines\"}")
                .await?;
            ensure!(open == 0.0, "{open} pipelines are open");
            Ok(())
        })
        .await?;
        let broken = async {
            while answers.message().await?.is_some() {}
            Ok::<_, Status>(())
        };
        timeout(WITHIN, broken)
            .await?
            .expect_err("the answers ended as if they were all");
    }
    others.end("a pipeline's answers that nobody takes").await?;
    Ok(assert_grew_little(
        &cluster,
        before,
        "a pipeline's answers that nobody takes",
    )?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn who_leaves_many_pipelines_answers_lying() -> TestResult {
    let cluster = one_node("[limits]\nanswer_bytes = 67108864\n").await?;
    cluster
        .node(1)?
        .put("large", vec![b'x'; MIB as usize])
        .await?;
    let before = cluster.resident_bytes(1)?;
    let others = Others::start(&cluster)?;
    let requests: Bytes = (0..20).flat_map(|id| framed(&get_large(id))).collect();
    let mut untaken = Vec::new();
    for _ in 0..64 {
        let mut reader = Reader::connect(&cluster).await?;
        for _ in 0..8 {
            untaken.push(reader.begin("Pipeline", requests.clone()).await?);
        }
    }
    // After this time the node has produced all the answers that it is going to produce.
    tokio::time::sleep(Duration::from_secs(2)).await;
    others
        .end("many pipelines' answers that nobody takes")
        .await?;
    Ok(assert_grew_little(
        &cluster,
        before,
        "many pipelines' answers that nobody takes",
    )?)
}

/// Reads everything that the node sends until it closes the connection.
async fn answer_of(stream: &mut TcpStream) -> std::io::Result<String> {
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn who_never_finishes_large_requests() -> TestResult {
    const SENT: usize = 3_900_000;
    let cluster = one_node("").await?;
    let before = cluster.resident_bytes(1)?;
    let others = Others::start(&cluster)?;
    let address = cluster.http_address(1)?;
    let mut post =
        format!("POST /sphivedb HTTP/1.1\r\nHost: {address}\r\nContent-Length: 4000000\r\n\r\n")
            .into_bytes();
    post.resize(post.len() + SENT, b' ');
    let mut posts = Vec::new();
    for _ in 0..100 {
        let mut stream = timeout(WITHIN, TcpStream::connect(address)).await??;
        timeout(WITHIN, stream.write_all(&post)).await??;
        posts.push(stream);
    }
    // The node may refuse any of these requests, not only the first, so wait for whichever answer
    // comes first.
    let mut answers: FuturesUnordered<_> = posts.iter_mut().map(answer_of).collect();
    let refusal = timeout(WITHIN, answers.next())
        .await
        .context("none makes way")?
        .context("no posts")??;
    assert!(
        refusal.starts_with("HTTP/1.1 503") && refusal.contains("partly received"),
        "{refusal}"
    );

    let mut reader = Reader::connect(&cluster).await?;
    let put = PutRequest {
        key: "large".into(),
        value: vec![b'x'; 4_000_000].into(),
        ..Default::default()
    };
    let begun = framed(&put).slice(..SENT);
    let mut answers = FuturesUnordered::new();
    let mut unfinished = Vec::new();
    for _ in 0..100 {
        let (answer, body) = reader.begin("Put", begun.clone()).await?;
        answers.push(answer);
        unfinished.push(body);
    }
    let refusal = timeout(WITHIN, answers.next())
        .await
        .context("none makes way")?
        .context("no puts")??;
    let status = refusal.headers().get("grpc-status").context("no status")?;
    assert_eq!(
        status.to_str()?.parse::<i32>()?,
        Code::ResourceExhausted as i32,
        "{refusal:?}"
    );
    // A complete large request still succeeds.
    cluster
        .node(1)?
        .put("large", vec![b'y'; MIB as usize])
        .await?;
    others.end("large requests without an end").await?;
    Ok(assert_grew_little(
        &cluster,
        before,
        "large requests without an end",
    )?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn but_who_takes_its_answers_slowly_gets_them_all() -> TestResult {
    let cluster =
        one_node("[limits]\nanswer_idle_ms = 4000\nanswer_bytes_per_connection = 4194304\n")
            .await?;
    cluster
        .node(1)?
        .put("large", vec![b'x'; MIB as usize])
        .await?;
    let before = cluster.resident_bytes(1)?;
    let mut reader = Reader::connect(&cluster).await?;
    let started = Instant::now();
    let mut answers = Vec::new();
    for _ in 0..400 {
        answers.push(reader.get("large").await?);
    }
    // Reading all answers takes longer than a client may pause, and longer than a read's default
    // deadline.
    for (number, answer) in answers.into_iter().enumerate() {
        tokio::time::sleep(Duration::from_millis(20)).await;
        let body = timeout(WITHIN, answer)
            .await?
            .with_context(|| format!("answer {number}"))?
            .into_body();
        let (bytes, status) = timeout(WITHIN, take(body))
            .await?
            .with_context(|| format!("answer {number}"))?;
        assert!(
            bytes > MIB as usize && status == "0",
            "answer {number}: {bytes} bytes, status {status}"
        );
    }
    assert!(started.elapsed() > Duration::from_secs(8));
    Ok(assert_grew_little(
        &cluster,
        before,
        "answers that are taken slowly",
    )?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn but_who_takes_its_answers_in_order_gets_them_all() -> TestResult {
    let cluster =
        one_node("[limits]\nanswer_idle_ms = 4000\nanswer_bytes_per_connection = 4194304\n")
            .await?;
    cluster
        .node(1)?
        .put("large", vec![b'x'; MIB as usize])
        .await?;
    let mut reader = Reader::connect(&cluster).await?;
    // The first request is complete only after the answers to the others have used up the
    // connection's limit.
    let get = GetRequest {
        key: "large".into(),
        ..Default::default()
    };
    let (first, mut body) = reader.begin("Get", framed(&get)).await?;
    let mut answers = vec![first];
    for _ in 0..20 {
        answers.push(reader.get("large").await?);
    }
    eventually("the answers have no room", async || {
        let waiting = cluster.metric(1, "cirrus_answers_waiting_bytes").await?;
        ensure!(waiting > 4.0 * MIB as f64, "{waiting} bytes wait");
        Ok(())
    })
    .await?;
    body.send_data(Bytes::new(), true)?;
    for (number, answer) in answers.into_iter().enumerate() {
        let body = timeout(WITHIN, answer)
            .await?
            .with_context(|| format!("answer {number}"))?
            .into_body();
        let (bytes, status) = timeout(WITHIN, take(body))
            .await?
            .with_context(|| format!("answer {number}"))?;
        assert!(
            bytes > MIB as usize && status == "0",
            "answer {number}: {bytes} bytes, status {status}"
        );
    }
    Ok(())
}

/// Opens connections that send an incomplete request, and checks the node's health in between.
async fn half_a_word(
    address: SocketAddr,
    word: &[u8],
    cluster: &TestCluster,
) -> Result<Vec<TcpStream>> {
    let mut connections = Vec::new();
    for number in 0..1_100 {
        let mut stream = timeout(WITHIN, TcpStream::connect(address)).await??;
        // The node may have closed the connection already, to accept other clients.
        let _ = stream.write_all(word).await;
        connections.push(stream);
        if number % 100 == 99 {
            let (code, answer) = cluster
                .http_get(1, "/livez")
                .await
                .with_context(|| format!("beside {number}"))?;
            ensure!(code == 200, "beside {number}: {code} {answer}");
        }
    }
    Ok(connections)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: a flood"]
async fn who_says_half_a_word() -> TestResult {
    let cluster = one_node("[limits]\nconnections = 400\n").await?;
    let before = cluster.resident_bytes(1)?;
    let others = Others::start(&cluster)?;
    let mut all = half_a_word(
        cluster.http_address(1)?,
        b"GET /livez HTTP/1.1\r\nHost: x\r\nX-",
        &cluster,
    )
    .await?;
    let grpc: SocketAddr = cluster.endpoint(1)?.parse()?;
    for word in [&b"PRI * HTTP/2.0\r\n\r\nSM"[..], b"\0CIRRUS1\0\0\0", b"\0"] {
        all.extend(half_a_word(grpc, word, &cluster).await?);
        // The node still accepts new clients.
        cluster
            .node(1)?
            .put("new", "client")
            .await
            .with_context(|| format!("beside {word:?}"))?;
    }
    others.end("half a word").await?;
    // The node closes all these connections.
    for mut stream in all {
        timeout(WITHIN, stream.read_to_end(&mut Vec::new()))
            .await
            .context("the node keeps a connection")
            .map(drop)?;
    }
    Ok(assert_grew_little(&cluster, before, "half a word")?)
}
