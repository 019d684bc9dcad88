//! A load that uses each protocol of one node in turn, and always overwrites the same data.
//!
//! Half of the users keep their connections and subscriptions, and the others open new ones each
//! time. So a leak shows whether it is one per message or one per connection.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::Client;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::http::exchange;
use cirrus_tests::redis::RedisClient;
use cirrus_tests::wait::eventually;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

const LIBRARY: &str = include_str!("../../../lua/soak.lua");
const SCHEMA: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY, text)";
const USERS: u64 = 16;
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
enum Protocol {
    CallAcrossShards,
    HttpAndWatch,
    SqlAndLiveQuery,
    Libsql,
    Redis,
    Memcached,
}

const PROTOCOLS: [Protocol; 6] = [
    Protocol::CallAcrossShards,
    Protocol::HttpAndWatch,
    Protocol::SqlAndLiveQuery,
    Protocol::Libsql,
    Protocol::Redis,
    Protocol::Memcached,
];

/// What one use of a protocol works with.
struct Step {
    user: String,
    /// A word that no other step uses.
    id: String,
    /// A value that no other step writes.
    value: String,
    keeps_connection: bool,
}

impl Step {
    fn random() -> Step {
        let number = rand::random::<u64>() % USERS;
        let id = format!("id{:032x}", rand::random::<u128>());
        Step {
            user: format!("user-{number}"),
            value: id.repeat(12),
            id,
            keeps_connection: number < USERS / 2,
        }
    }
}

/// The clients of all protocols. A step takes its connection out of its map, so one that has failed
/// is not used again.
pub(crate) struct ProtocolLoad {
    client: Client,
    http_address: SocketAddr,
    redis_address: SocketAddr,
    memcached_address: SocketAddr,
    subscriptions_by_path: HashMap<String, TextConnection>,
    redis_by_user: HashMap<String, RedisClient>,
    memcached_by_user: HashMap<String, TextConnection>,
    pub(crate) steps: u64,
    pub(crate) failed_steps: u64,
}

impl ProtocolLoad {
    /// Stores the library and the schema, and prepares the load for this node.
    pub(crate) async fn prepare(cluster: &TestCluster, node_id: u64) -> Result<ProtocolLoad> {
        let client = cluster.client(true).await?;
        client.admin().upload_library("soak", LIBRARY).await?;
        let cirrus = cluster.command_line();
        cirrus
            .succeeds(&["sql", "schema", "set", "soak", SCHEMA])
            .await?;

        Ok(ProtocolLoad {
            client,
            http_address: cluster.http_address(node_id)?,
            redis_address: cluster.redis_address(node_id)?,
            memcached_address: cluster.memcached_address(node_id)?,
            subscriptions_by_path: HashMap::new(),
            redis_by_user: HashMap::new(),
            memcached_by_user: HashMap::new(),
            steps: 0,
            failed_steps: 0,
        })
    }

    /// Works until it is dropped. It only counts failures, since nodes fail meanwhile, and most of
    /// these clients do not retry.
    pub(crate) async fn run(&mut self, pause: Duration) -> Infallible {
        loop {
            for protocol in PROTOCOLS {
                if self.step(protocol).await.is_err() {
                    self.failed_steps += 1;
                }
                self.steps += 1;
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Checks that each protocol works, and that no transfer was applied in part.
    pub(crate) async fn check(&mut self) -> Result<()> {
        for protocol in PROTOCOLS {
            let what = format!("{protocol:?} works");
            eventually(&what, async || self.step(protocol).await).await?;
        }

        let arguments = format!("[{USERS}]");
        eventually("the balances add up", async || {
            self.http("POST", "/v1/call/soak.audit?key=pool", &[], &arguments)
                .await
        })
        .await?;
        Ok(())
    }

    async fn step(&mut self, protocol: Protocol) -> Result<()> {
        let step = Step::random();
        let work = async {
            match protocol {
                Protocol::CallAcrossShards => self.call_across_shards(&step).await,
                Protocol::HttpAndWatch => self.http_and_watch(&step).await,
                Protocol::SqlAndLiveQuery => self.sql_and_live_query(&step).await,
                Protocol::Libsql => self.libsql(&step).await,
                Protocol::Redis => self.redis(&step).await,
                Protocol::Memcached => self.memcached(&step).await,
            }
        };
        tokio::time::timeout(STEP_TIMEOUT, work)
            .await
            .context("the expected answer did not come")?
    }

    async fn call_across_shards(&self, step: &Step) -> Result<()> {
        let path = format!("/v1/call/soak.transfer?key={}&key=pool", step.user);
        let headers = [("Idempotency-Key", step.id.as_str())];
        self.http("POST", &path, &headers, "").await?;
        Ok(())
    }

    async fn http_and_watch(&mut self, step: &Step) -> Result<()> {
        let path = format!("/v1/watch?user={}", step.user);
        let mut changes = self.subscribe(&path).await?;

        let key_path = format!("/v1/keys/%7B{}%7Dwatched", step.user);
        self.http("PUT", &key_path, &[], &step.value).await?;
        changes.skip_past(&step.value).await?;

        if step.keeps_connection {
            self.subscriptions_by_path.insert(path, changes);
        }
        Ok(())
    }

    async fn sql_and_live_query(&mut self, step: &Step) -> Result<()> {
        let path = format!(
            "/v1/sql/{}/soak/live?sql=SELECT%20text%20FROM%20notes",
            step.user
        );
        let mut results = self.subscribe(&path).await?;

        // The value is no parameter, so that whatever remembers statements keeps seeing new ones.
        let statement = format!("REPLACE INTO notes VALUES (1, '{}')", step.value);
        let database = self.client.database(&step.user, "soak");
        database.execute(&statement, ()).await?;
        results.skip_past(&step.value).await?;

        if step.keeps_connection {
            self.subscriptions_by_path.insert(path, results);
        }
        Ok(())
    }

    async fn libsql(&self, step: &Step) -> Result<()> {
        let path = format!("/v1/libsql/{}/soak/v3/pipeline", step.user);
        let write = format!("REPLACE INTO notes VALUES (2, '{}')", step.value);

        let mut baton = Value::Null;
        for sql in ["BEGIN", write.as_str(), "COMMIT"] {
            let request = json!({"type": "execute", "stmt": {"sql": sql}});
            let pipeline = json!({"baton": baton, "requests": [request]});
            let body = self.http("POST", &path, &[], &pipeline.to_string()).await?;
            let answer: Value = serde_json::from_str(&body)?;
            ensure!(answer["results"][0]["type"] == "ok", "{answer}");
            baton = answer["baton"].clone();
        }
        Ok(())
    }

    async fn redis(&mut self, step: &Step) -> Result<()> {
        let Step {
            user, id, value, ..
        } = step;
        let mut redis = match self.redis_by_user.remove(user) {
            Some(kept) => kept,
            None => RedisClient::connect(self.redis_address).await?,
        };

        redis
            .expect(&format!("SET {id} {value} EX 60"), "OK")
            .await?;
        let script = format!("EVAL \"return redis.call('GET', KEYS[1])\" 1 {id}");
        redis.expect(&script, value).await?;

        let queue =
            format!("LPUSH list-{user} {value}\nLTRIM list-{user} 0 3\nLINDEX list-{user} 0");
        redis.expect(&queue, value).await?;

        let channel = format!("SUBSCRIBE {id}\nUNSUBSCRIBE {id}");
        redis.expect(&channel, "[unsubscribe …").await?;

        if step.keeps_connection {
            self.redis_by_user.insert(user.clone(), redis);
        }
        Ok(())
    }

    async fn memcached(&mut self, step: &Step) -> Result<()> {
        let Step { user, value, .. } = step;
        let mut memcached = match self.memcached_by_user.remove(user) {
            Some(kept) => kept,
            None => TextConnection::open(self.memcached_address).await?,
        };

        let length = value.len();
        let commands = format!("set item-{user} 0 0 {length}\r\n{value}\r\nget item-{user}\r\n");
        memcached.send(&commands).await?;
        for expected in ["STORED", "VALUE", value.as_str(), "END"] {
            memcached.expect_line(expected).await?;
        }

        if step.keeps_connection {
            self.memcached_by_user.insert(user.clone(), memcached);
        }
        Ok(())
    }

    /// Returns the body of a successful answer.
    async fn http(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<String> {
        let answer = exchange(self.http_address, method, path, headers, body.as_bytes()).await?;
        let text = String::from_utf8(answer.body)?;
        ensure!(answer.code < 300, "{path} answers {}: {text}", answer.code);
        Ok(text)
    }

    /// Returns a stream of server-sent events.
    async fn subscribe(&mut self, path: &str) -> Result<TextConnection> {
        if let Some(kept) = self.subscriptions_by_path.remove(path) {
            return Ok(kept);
        }

        // HTTP/1.0 has no chunks, which could cut a line in two.
        let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
        let mut events = TextConnection::open(self.http_address).await?;
        events.send(&request).await?;
        events.expect_line("200 OK").await?;
        Ok(events)
    }
}

/// A connection whose answers are lines of text.
struct TextConnection(BufReader<TcpStream>);

impl TextConnection {
    async fn open(address: SocketAddr) -> Result<TextConnection> {
        let stream = TcpStream::connect(address).await?;
        Ok(TextConnection(BufReader::new(stream)))
    }

    async fn send(&mut self, text: &str) -> Result<()> {
        Ok(self.0.get_mut().write_all(text.as_bytes()).await?)
    }

    async fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.0.read_line(&mut line).await? == 0 {
            bail!("the node has closed the connection");
        }
        Ok(line)
    }

    async fn expect_line(&mut self, part: &str) -> Result<()> {
        let line = self.line().await?;
        ensure!(line.contains(part), "{line:?} lacks {part:?}");
        Ok(())
    }

    async fn skip_past(&mut self, part: &str) -> Result<()> {
        while !self.line().await?.contains(part) {}
        Ok(())
    }
}
