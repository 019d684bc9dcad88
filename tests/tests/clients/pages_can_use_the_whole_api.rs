//! A web page on a listed origin can use SQL, batches, gRPC-Web and streams of events, with its
//! token. All other pages stay refused.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use cirrus_proto::v1::{
    GetRequest, GetResponse, PipelineRequest, PutRequest, ScanRequest, pipeline_request,
};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::http::{Answer, exchange};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::PATIENCE;
use prost::Message;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;

const APP: &str = "https://app.example";

async fn start() -> Result<(TestCluster, SocketAddr)> {
    let config = format!("http_origins = [\"{APP}\"]\n");
    let cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        config,
        ..ClusterOptions::default()
    })
    .await?;
    let address = cluster.http_address(1)?;
    Ok((cluster, address))
}

async fn post(
    address: SocketAddr,
    path: &str,
    headers: &[(&str, &str)],
    body: Value,
) -> Result<(u16, Value)> {
    let answer = exchange(address, "POST", path, headers, body.to_string().as_bytes()).await?;
    Ok((answer.code, serde_json::from_slice(&answer.body)?))
}

async fn grpc_web(
    address: SocketAddr,
    method: &str,
    origin: &str,
    message: impl Message,
) -> Result<Answer> {
    let framed = [
        &[0][..],
        &(message.encoded_len() as u32).to_be_bytes(),
        &message.encode_to_vec(),
    ]
    .concat();
    let headers = [
        ("Content-Type", "application/grpc-web+proto"),
        ("Origin", origin),
    ];
    exchange(
        address,
        "POST",
        &format!("/cirrus.v1.{method}"),
        &headers,
        &framed,
    )
    .await
}

struct Events(Lines<BufReader<TcpStream>>);

impl Events {
    async fn open(address: SocketAddr, path: &str) -> Result<Events> {
        let mut stream = TcpStream::connect(address).await?;
        stream
            .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
            .await?;
        let mut lines = BufReader::new(stream).lines();
        let status = lines.next_line().await?.unwrap_or_default();
        ensure!(status.contains("200"), "{status}");
        Ok(Events(lines))
    }

    async fn data(&mut self) -> Result<Value> {
        let find = async {
            while let Some(line) = self.0.next_line().await? {
                if let Some(data) = line.strip_prefix("data: ") {
                    return Ok(serde_json::from_str(data)?);
                }
            }
            anyhow::bail!("the events have ended")
        };
        tokio::time::timeout(PATIENCE, find).await?
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_and_batches_are_plain_json() -> TestResult {
    let (_cluster, address) = start().await?;
    let insert =
        json!({ "sql": "INSERT INTO t VALUES (?, ?)", "parameters": [7, { "base64": "/w==" }] });
    let statements = json!([{ "sql": "CREATE TABLE t (n, b)" }, insert]);
    for _ in 0..2 {
        let (code, answer) = post(
            address,
            "/v1/sql/a%2Fda/d/execute",
            &[("Idempotency-Key", "once")],
            statements.clone(),
        )
        .await?;
        assert_eq!(
            (code, &answer["results"][1]["affected_rows"]),
            (200, &json!(1)),
            "{answer}"
        );
    }
    let writes = |version: u64| {
        let sql = json!({ "user": "a/da", "dbname": "d", "statements": [{ "sql": "UPDATE t SET n = n + 1" }] });
        json!([{ "sql": sql }, { "increment": { "key": "n", "by": 5 } }, { "put": { "key": "k", "value": "v", "if_version": version } }])
    };
    assert_eq!(post(address, "/v1/batch", &[], writes(99)).await?.0, 412);
    assert_eq!(
        post(address, "/v1/batch", &[], writes(0)).await?.1["results"][1]["value"],
        5
    );
    let query = json!({ "sql": "SELECT * FROM t WHERE n > :n", "parameters": { ":n": 0 } });
    let (_, answer) = post(address, "/v1/sql/a%2Fda/d/query", &[], query).await?;
    assert_eq!(
        answer["results"][0]["rows"],
        json!([[8, { "base64": "/w==" }]])
    );

    for (path, body, problem) in [
        (
            "/v1/sql/a%2Fda/d/query",
            json!({ "sql": "DELETE FROM t" }),
            "SQL_READ_ONLY",
        ),
        (
            "/v1/sql/ada/d/query",
            json!({ "sql": "SELECT ?", "params": [1] }),
            "unknown field `params`",
        ),
        (
            "/v1/sql/ada/d/query",
            json!({ "sql": "SELECT ?", "parameters": [[]] }),
            "1 of statement 1",
        ),
        (
            "/v1/sql/ada/d/query?access_token=x",
            json!({ "sql": "SELECT 1" }),
            "unknown query parameter",
        ),
        (
            "/v1/batch",
            json!([{ "put": { "key": "k", "value": 1 } }]),
            "must be a string",
        ),
    ] {
        let (code, answer) = post(address, path, &[], body).await?;
        assert!(
            code == 400 && answer.to_string().contains(problem),
            "{path}: {answer}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_that_is_too_large_for_grpc_web_is_refused_before_it_runs() -> TestResult {
    let (_cluster, address) = start().await?;
    let put = PutRequest {
        key: "k".into(),
        value: vec![0; 300_000].into(),
        ..PutRequest::default()
    };
    let request = PipelineRequest {
        request: Some(pipeline_request::Request::Put(put)),
        ..PipelineRequest::default()
    };

    let refused = grpc_web(address, "KeyValue/Pipeline", APP, request).await?;
    assert_eq!(refused.headers["cirrus-reason"], "VALUE_TOO_LARGE");
    let read = exchange(address, "GET", "/v1/keys/k", &[], b"").await?;
    assert_eq!(read.code, 404);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_web_serves_listed_origins_only() -> TestResult {
    let (_cluster, address) = start().await?;
    let put = |value: &'static str| PutRequest {
        key: "k".into(),
        value: value.into(),
        ..PutRequest::default()
    };
    let stored = grpc_web(address, "KeyValue/Put", APP, put("mine")).await?;
    assert_eq!(stored.headers["access-control-allow-origin"], APP);
    assert!(
        stored.body.ends_with(b"\x80\0\0\0\x0fgrpc-status:0\r\n"),
        "{stored:?}"
    );
    let refused = grpc_web(address, "KeyValue/Put", "https://evil.example", put("evil")).await?;
    assert_eq!(refused.headers["cirrus-reason"], "ORIGIN_NOT_ALLOWED");
    assert!(!refused.headers.contains_key("access-control-allow-origin"));
    let read = grpc_web(
        address,
        "KeyValue/Get",
        APP,
        GetRequest {
            key: "k".into(),
            consistency: 0,
        },
    )
    .await?
    .body;
    assert_eq!(
        GetResponse::decode(&read[5..5 + usize::from(read[4])])?.value,
        "mine"
    );
    assert!(
        grpc_web(address, "KeyValue/Scan", APP, ScanRequest::default())
            .await?
            .body
            .ends_with(b"grpc-status:0\r\n")
    );
    for method in ["Sql/Import", "KeyValue/None"] {
        assert_eq!(
            grpc_web(address, method, APP, ()).await?.headers["grpc-status"],
            "12"
        );
    }

    for (path, origin, is_allowed) in [
        ("/cirrus.v1.KeyValue/Put", APP, true),
        ("/v1/keys/k", APP, true),
        ("/v1/keys/k", "https://evil.example", false),
        ("/metrics", APP, false),
    ] {
        let asked = [
            ("Origin", origin),
            ("Access-Control-Request-Method", "PUT"),
            ("Access-Control-Request-Headers", "authorization"),
        ];
        let Answer { code, headers, .. } = exchange(address, "OPTIONS", path, &asked, b"").await?;
        assert_eq!(
            code == 200 && headers.contains_key("access-control-allow-origin"),
            is_allowed,
            "{path} {origin}"
        );
        assert!(!headers.contains_key("access-control-allow-credentials"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_report_databases_and_live_results() -> TestResult {
    let (cluster, address) = start().await?;
    let client = cluster.client(true).await?;
    let source = "---@procedure add\n\
                  ---@read_only\n\
                  function add(key, more) return (tonumber(kv.get(key)) or 0) + more end";
    client.admin().upload_library("app", source).await?;
    let mut changes = Events::open(address, "/v1/watch?user=ada").await?;
    let mut rows = Events::open(
        address,
        "/v1/sql/ada/d/live?sql=SELECT+n+*+%3F+FROM+t&parameters=[2]",
    )
    .await?;
    let mut sums = Events::open(address, "/v1/call/app.add/live?key=ada&arguments=[10]").await?;
    assert_eq!(
        (&rows.data().await?["reason"], sums.data().await?),
        (&json!("DATABASE_NOT_FOUND"), json!(10))
    );
    client
        .database("ada", "d")
        .execute("CREATE TABLE t AS SELECT 21 AS n", ())
        .await?;
    client.increment("ada", 1).await?;
    assert_eq!(changes.data().await?["databases"][0]["dbname"], "d");
    assert_eq!(
        (
            &rows.data().await?["results"][0]["rows"],
            sums.data().await?
        ),
        (&json!([[42]]), json!(11))
    );
    Ok(())
}
