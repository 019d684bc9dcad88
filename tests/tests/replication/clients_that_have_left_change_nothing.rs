//! A node without a quorum does not retry for clients that have disconnected. These tests have real
//! sockets, TLS, and the protocols of the port for HTTP. The simulator's scenario `disconnects` has
//! gRPC, shared requests and other outages.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_proto::v1::SqlPutSchemaRequest;
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::wait::eventually;
use futures::future::join_all;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::a_stop_answers_every_protocol::web_increment;

/// How long the clients wait before they give up.
const TIMEOUT: Duration = Duration::from_millis(200);
const SQL_INCREMENT: &str = "UPDATE counter SET n = n + 1";

/// A request that adds 1 to a counter.
struct Increment {
    address: SocketAddr,
    bytes: Vec<u8>,
}

impl Increment {
    /// Sends the request on a new connection, as a pipeline of this length.
    async fn send(&self, count: usize) -> Result<TcpStream> {
        let mut socket = TcpStream::connect(self.address).await?;
        socket.write_all(&self.bytes.repeat(count)).await?;
        Ok(socket)
    }
}

/// Returns one increment in each protocol. Redis has a counter of its own, three protocols share a
/// key, and two share a table.
fn increments(cluster: &TestCluster, node_id: u64) -> Result<[Increment; 6]> {
    let redis = Increment {
        address: cluster.redis_address(node_id)?,
        bytes: "INCR n\r\n".into(),
    };
    let memcached = Increment {
        address: cluster.memcached_address(node_id)?,
        bytes: "incr n 1\r\n".into(),
    };

    let address = cluster.http_address(node_id)?;
    let post = |path: &str, body: &[u8]| {
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        let bytes = [head.as_bytes(), body].concat();
        Increment { address, bytes }
    };
    let libsql = json!({ "requests": [{ "type": "execute", "stmt": { "sql": SQL_INCREMENT } }] });
    let call = json!({ "dbfile": 0, "user": "ada", "dbname": "db", "sql": [SQL_INCREMENT] });
    let sphivedb = json!({ "method": "execute", "params": [call] });
    Ok([
        redis,
        memcached,
        post("/v1/keys/n/increment", b""),
        post("/cirrus.v1.KeyValue/Increment", &web_increment("n")),
        post(
            "/v1/libsql/ada/db/v3/pipeline",
            libsql.to_string().as_bytes(),
        ),
        post("/sphivedb", sphivedb.to_string().as_bytes()),
    ])
}

/// Returns a follower. A leader would put writes into its log before it noticed an outage.
async fn follower(cluster: &TestCluster) -> Result<u64> {
    cluster.wait_spread().await?;
    Ok(cluster.leader_of_shard(1).await? % 3 + 1)
}

/// Runs the clients while only `survivor` is alive, and then brings back the other nodes.
async fn without_quorum(
    cluster: &mut TestCluster,
    survivor: u64,
    clients: impl Future<Output = Result<()>>,
) -> Result<()> {
    // The other follower dies first, so that the survivor cannot win an election.
    let other_follower = survivor % 3 + 1;
    let leader = other_follower % 3 + 1;
    cluster.kill9(other_follower).await?;
    cluster.kill9(leader).await?;

    clients.await?;

    cluster.start_again(other_follower)?;
    cluster.start_again(leader)?;
    cluster.wait_ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_any_protocol() -> TestResult {
    let mut cluster = TestCluster::start(ClusterOptions {
        shards: 1,
        ..ClusterOptions::default()
    })
    .await?;
    let client = cluster.client(true).await?;
    let schema = SqlPutSchemaRequest {
        dbname: "db".to_owned(),
        ddl: "CREATE TABLE counter (n);".to_owned(),
        ..Default::default()
    };
    client.admin().put_schema(schema).await?;
    client.admin().put_sphivedb_settings(0, 0).await?;
    let database = client.database("ada", "db");
    database
        .execute("INSERT INTO counter VALUES (0)", ())
        .await?;
    client.put("n", "0").await?;

    let survivor = follower(&cluster).await?;
    let increments = increments(&cluster, survivor)?;
    let mut redis = cluster.redis(survivor).await?;
    let mut check_each_ran_once = async || {
        redis.expect("INCRBY n 0", "1").await?;
        ensure!(client.get("n").await? == Some("3".into()));
        let rows = database.query("SELECT n FROM counter", ()).await?;
        ensure!(rows[0].get_at::<i64>(0)? == 2);
        Ok(())
    };

    let mut staying = Vec::new();
    for increment in &increments {
        staying.push(increment.send(1).await?);
    }
    eventually("all requests work", &mut check_each_ran_once).await?;

    let clients = async {
        let mut leaving = Vec::new();
        for increment in &increments {
            leaving.push(increment.send(1).await?);
            // Here, further requests come before the connection's end.
            leaving.push(increment.send(50).await?);
        }
        let give_up = async |mut socket: TcpStream| {
            let _ = timeout(TIMEOUT, socket.read_to_end(&mut Vec::new())).await;
        };
        join_all(leaving.into_iter().map(give_up)).await;
        Ok(())
    };
    without_quorum(&mut cluster, survivor, clients).await?;
    check_each_ran_once().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn even_if_tls_and_unread_input_hide_the_close() -> TestResult {
    let mut cluster = TestCluster::secure(3, 1, "").await?;
    let token = cluster.account("app", &["allow read,write"]).await?;
    let survivor = follower(&cluster).await?;
    let mut producer = cluster.redis(survivor).await?;
    let mut worker = cluster.redis(survivor).await?;
    producer
        .expect(&format!("AUTH {token}\nRPUSH jobs a"), "1")
        .await?;
    worker.expect(&format!("AUTH {token}"), "OK").await?;

    let give_up = async move { worker.send(&"BRPOP jobs 0\n".repeat(1000)).await };
    without_quorum(&mut cluster, survivor, give_up).await?;
    producer.expect("RPUSH jobs b", "2").await?;
    Ok(())
}
