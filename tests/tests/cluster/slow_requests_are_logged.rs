//! One log names the slow requests of all protocols, without their keys and values. The threshold
//! is 0 here, so that nothing depends on the machine's speed.

use anyhow::{Context as _, Result};
use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::{GetRequest, PipelineRequest};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

fn options() -> ClusterOptions {
    ClusterOptions {
        nodes: 1,
        shards: 1,
        config: "[log]\nslow_request_ms = 0".to_owned(),
        encrypted: false,
        ..ClusterOptions::default()
    }
}

/// Waits for the line of a slow request that has all these fields, and returns it.
async fn line_with(cluster: &TestCluster, fields: &[&str]) -> Result<String> {
    eventually("the request is logged", async || {
        let log = cluster.log_of(1)?;
        let mut lines = log.lines().filter(|line| line.contains("a slow request"));
        let line = lines.find(|line| fields.iter().all(|field| line.contains(field)));
        line.map(str::to_owned)
            .with_context(|| format!("{fields:?} is not in\n{log}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_their_protocols_and_without_their_data() -> TestResult {
    // These are fewer requests than a node logs in a second.
    let cluster = TestCluster::start(options()).await?;
    let mut node = cluster.node(1)?;
    node.upload("app", "function fail() error('no') end")
        .await?;
    assert!(
        node.call("app.fail", "{ada}hunter2", &["hunter2"])
            .await
            .is_err()
    );

    let get = GetRequest {
        key: "hunter2".into(),
        ..GetRequest::default()
    };
    let request = PipelineRequest {
        id: 1,
        request: Some(Request::Get(get)),
        unordered: None,
    };
    let answers = node
        .key_value
        .pipeline(futures::stream::iter([request]))
        .await?;
    answers.into_inner().message().await?;

    let body = r#"{"requests": [{"type": "execute", "stmt": {"sql": "SELECT 'hunter2'"}}]}"#;
    cluster
        .http_post(1, "/v1/libsql/ada/app/v2/pipeline", body)
        .await?;

    let mut redis = cluster.redis(1).await?;
    redis.expect("LPUSH hunter2 hunter2", "1").await?;

    let mut memcached = TcpStream::connect(cluster.memcached_address(1)?).await?;
    memcached
        .write_all(b"set hunter2b 0 0 7\r\nhunter2\r\n")
        .await?;
    memcached.read_u8().await?;

    for fields in [
        [
            r#"user="ada""#,
            r#"procedure="app.fail""#,
            r#"outcome="PROCEDURE_FAILED""#,
        ],
        [r#"protocol="gRPC""#, "KeyValue/Pipeline/Get", "slot="],
        [
            r#"protocol="libSQL""#,
            r#"dbname="app""#,
            r#"sql="SELECT ?""#,
        ],
        [r#"protocol="Redis""#, r#"command="LPUSH""#, "took_ms="],
        [r#"protocol="memcached""#, r#"command="SET""#, "caller="],
    ] {
        let line = line_with(&cluster, &fields).await?;
        assert!(!line.contains("hunter2"), "{line}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_their_users_if_those_can_be_erased() -> TestResult {
    let cluster = TestCluster::start(ClusterOptions {
        encrypted: true,
        ..options()
    })
    .await?;
    cluster
        .client(true)
        .await?
        .put("{lovelace}key", "value")
        .await?;
    let line = line_with(&cluster, &["Put", "slot="]).await?;
    assert!(!line.contains("lovelace"), "{line}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn and_so_are_timers() -> TestResult {
    let cluster = TestCluster::start(options()).await?;
    let client = cluster.client(true).await?;
    let library = "function ring() return 1 end
        function arm() timer.set('hunter2', now(), 'app.ring', 'hunter2') return 1 end";
    client.admin().upload_library("app", library).await?;
    client.call("app.arm", "hunter2", ()).await?;

    let line = line_with(&cluster, &[r#"method="timer""#, r#"procedure="app.ring""#]).await?;
    assert!(!line.contains("hunter2"), "{line}");
    Ok(())
}
