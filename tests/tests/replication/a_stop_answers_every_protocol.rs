//! In a graceful stop, every request that takes effect gets its reply, whichever protocol has
//! brought it. `a_stop_loses_nothing.rs` shows that for gRPC, and the simulator checks the times.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use cirrus_platform::Connector;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::http::{exchange, http_post};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::pinned_clients::{PinnedClients, Ports};
use cirrus_tests::redis::show;
use cirrus_tests::wait::{PATIENCE, eventually};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

fn ports(cluster: &TestCluster, node_id: u64) -> Result<Ports> {
    Ok(Ports {
        connector: Connector::default(),
        grpc: cluster.endpoint(node_id)?,
        redis: cluster.redis_address(node_id)?.to_string(),
        memcached: cluster.memcached_address(node_id)?.to_string(),
    })
}

/// Sends a request again and again until the node is gone, and returns how often it has succeeded.
async fn count_successes(address: SocketAddr, path: String, body: Vec<u8>) -> i64 {
    let mut successes = 0;
    while let Ok(answer) = exchange(address, "POST", &path, &[], &body).await {
        // gRPC-Web reports a refusal in a header.
        let has_succeeded = answer.code == 200 && !answer.headers.contains_key("grpc-status");
        if !has_succeeded {
            break;
        }
        successes += 1;
    }
    successes
}

/// Returns the body of a gRPC-Web request that adds 1 to a key.
pub(super) fn web_increment(key: &str) -> Vec<u8> {
    let request = cirrus_proto::v1::IncrementRequest {
        key: key.to_owned().into(),
        delta: 1,
        ..Default::default()
    };
    let message = prost::Message::encode_to_vec(&request);
    let length = (message.len() as u32).to_be_bytes();
    [&[0], &length[..], &message].concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_takes_effect_without_its_reply() -> TestResult {
    let mut cluster = TestCluster::three_nodes().await?;
    // Node 1 has one thread, and node 2 has two.
    for node_id in [1, 2] {
        let witness = cluster.node(3)?;
        let address = cluster.http_address(node_id)?;
        let http_key = format!("http-{node_id}");
        let web_key = format!("web-{node_id}");
        let http_path = format!("/v1/keys/{http_key}/increment");
        let web_path = "/cirrus.v1.KeyValue/Increment".to_owned();
        let http = tokio::spawn(count_successes(address, http_path, Vec::new()));
        let web = tokio::spawn(count_successes(address, web_path, web_increment(&web_key)));
        let clients = PinnedClients::start(
            &format!("stop{node_id}"),
            &ports(&cluster, node_id)?,
            &ports(&cluster, 3)?,
        );
        eventually("all clients write", async || {
            ensure!(clients.have_begun());
            ensure!(witness.value(&http_key).await?.is_some());
            ensure!(witness.value(&web_key).await?.is_some());
            Ok(())
        })
        .await?;

        assert!(cluster.stop(node_id).await?.success());
        // On a busy machine, a transaction may be too slow to finish.
        let _cut_short = clients.finish().await?;
        assert_eq!(http.await?, witness.increment(&http_key, 0, None).await?);
        assert_eq!(web.await?, witness.increment(&web_key, 0, None).await?);
        cluster.restart(node_id).await?;
    }
    Ok(())
}

/// Sends a request on a connection that the client would keep open.
async fn send_keeping_alive(address: SocketAddr, method_and_path: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("{method_and_path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    Ok(stream)
}

async fn read_until_closed(mut stream: TcpStream) -> Result<String> {
    let mut text = String::new();
    timeout(PATIENCE, stream.read_to_string(&mut text)).await??;
    Ok(text)
}

#[tokio::test]
async fn an_unready_node_serves_on_until_its_pause_ends_or_a_second_signal_comes() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        environment: vec![("CIRRUS_STOP_PAUSE_MS".to_owned(), "300000".to_owned())],
        ..ClusterOptions::default()
    })
    .await?;
    let address = cluster.http_address(1)?;
    let mut events = send_keeping_alive(address, "GET /v1/watch").await?;
    events.read_u8().await?;

    cluster.begin_stop(1)?;
    eventually("the node is not ready", async || {
        ensure!(cluster.http_get(1, "/readyz").await?.0 == 503);
        Ok(())
    })
    .await?;
    cluster.redis(1).await?.expect("INCR n", "1").await?;
    assert_eq!(cluster.node(1)?.increment("count", 1, None).await?, 1);
    let increment = send_keeping_alive(address, "POST /v1/keys/count/increment").await?;
    let answer = read_until_closed(increment).await?;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert!(answer.contains("connection: close"), "{answer}");

    assert!(cluster.stop(1).await?.success());
    let events = read_until_closed(events).await?;
    assert!(events.contains("SHUTTING_DOWN"), "{events}");
    Ok(())
}

/// Runs statements in one request of libSQL, on a new connection, and returns the answer. Fails
/// unless all of them succeed.
async fn libsql(address: SocketAddr, baton: &Value, statements: &[&str]) -> Result<Value> {
    let execute = |sql: &&str| json!({ "type": "execute", "stmt": { "sql": sql } });
    let requests: Vec<Value> = statements.iter().map(execute).collect();
    let body = json!({ "baton": baton, "requests": requests }).to_string();
    let (code, text) = http_post(address, "/v1/libsql/ada/notes/v3/pipeline", &body).await?;
    ensure!(code == 200 && !text.contains("\"error\""), "{code}: {text}");
    Ok(serde_json::from_str(&text)?)
}

#[tokio::test]
async fn a_transaction_of_libsql_finishes_on_new_connections_to_a_lone_node() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        nodes: 1,
        shards: 1,
        // A lone node ignores this.
        environment: vec![("CIRRUS_STOP_PAUSE_MS".to_owned(), "300000".to_owned())],
        ..ClusterOptions::default()
    })
    .await?;
    let address = cluster.http_address(1)?;
    let statements = [
        "CREATE TABLE t (x)",
        "BEGIN",
        "INSERT INTO t VALUES ('kept')",
    ];
    let begun = libsql(address, &Value::Null, &statements).await?;

    cluster.begin_stop(1)?;
    eventually("new streams are refused", async || {
        let refusal = libsql(address, &Value::Null, &[]).await.err();
        let refusal = refusal.context("it is served")?;
        ensure!(refusal.to_string().contains("SHUTTING_DOWN"), "{refusal}");
        Ok(())
    })
    .await?;
    libsql(address, &begun["baton"], &["COMMIT"]).await?;

    assert!(cluster.wait_gone(1).await?.success());
    cluster.restart(1).await?;
    let selected = libsql(address, &Value::Null, &["SELECT x FROM t"]).await?;
    assert!(selected.to_string().contains("kept"), "{selected}");
    Ok(())
}

#[tokio::test]
async fn replies_over_tls_survive_unread_input_and_a_client_that_never_reads() -> TestResult {
    const VALUE_BYTES: usize = 128 << 10;
    const GETS: usize = 16;

    let mut cluster = TestCluster::secure(1, 1, "").await?;
    let token = cluster.account("cache", &["allow read,write"]).await?;
    let mut slow = cluster.redis(1).await?;
    let mut stalled = cluster.redis(1).await?;
    let set = format!("AUTH {token}\nSET large {}", "x".repeat(VALUE_BYTES));
    slow.expect(&set, "OK").await?;
    stalled.expect(&format!("AUTH {token}"), "OK").await?;

    // The sockets have no room for all replies to the stalled client. The node runs nothing that
    // comes behind the BLPOP.
    stalled.send(&"GET large\n".repeat(8 * GETS)).await?;
    stalled.read().await?;
    slow.send(&("GET large\n".repeat(GETS) + "BLPOP jobs 0"))
        .await?;
    slow.read().await?;

    cluster.begin_stop(1)?;
    let address = cluster.redis_address(1)?;
    eventually("the port is closed", async || {
        ensure!(TcpStream::connect(address).await.is_err());
        Ok(())
    })
    .await?;

    for _ in 1..GETS {
        slow.send("PING").await?;
        assert_eq!(show(&slow.read().await?).len(), VALUE_BYTES);
    }
    assert!(slow.read().await.is_err());
    assert!(cluster.wait_gone(1).await?.success());
    Ok(())
}
