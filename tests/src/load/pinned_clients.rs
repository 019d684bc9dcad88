//! Clients that know only one node, and write until it stops. Each then compares the replies that
//! it got with what another node says has taken effect.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_platform::Connector;
use cirrus_proto::v1::sql_run_request::Action;
use cirrus_proto::v1::{SqlConnection, SqlDatabase, SqlRunRequest, SqlRunResponse, SqlStatement};
use cirrus_proto::was_never_sent;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::node_client::NodeClient;
use crate::redis::{RedisClient, show};
use crate::wait::PATIENCE;

/// The pause between two steps of a transaction, and between two jobs.
const THINK_TIME: Duration = Duration::from_millis(20);
const PIPELINE_LENGTH: usize = 50;

/// How to reach a node.
#[derive(Clone)]
pub struct Ports {
    /// Opens the connections.
    pub connector: Connector,
    /// The address for gRPC.
    pub grpc: String,
    /// The address for Redis's protocol.
    pub redis: String,
    /// The address for memcached's protocol.
    pub memcached: String,
}

impl Ports {
    async fn connect_redis(&self) -> Result<RedisClient> {
        let stream = self.connector.connect(&self.redis).await?;
        Ok(RedisClient::new(Box::new(stream)))
    }

    /// Sends a Redis command on a new connection, and returns the number in its reply.
    async fn redis_number(&self, command: &str) -> Result<u64> {
        let reply = self.connect_redis().await?.call(command).await?;
        let text = show(&reply);
        text.parse().with_context(|| format!("{command}: {text}"))
    }

    fn grpc_client(&self) -> Result<NodeClient> {
        NodeClient::with_connector(&self.grpc, PATIENCE, self.connector.clone())
    }
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    RedisIncrement,
    RedisPipeline,
    RedisTransaction,
    RedisWorker,
    Memcached,
    SqlTransaction,
}

const KINDS: [Kind; 6] = [
    Kind::RedisIncrement,
    Kind::RedisPipeline,
    Kind::RedisTransaction,
    Kind::RedisWorker,
    Kind::Memcached,
    Kind::SqlTransaction,
];

/// How a client's work has ended.
struct Ending {
    /// The number of its writes that have taken effect.
    effects: u64,
    /// Whether the node left it in the middle of a pipeline or a transaction.
    was_cut_short: bool,
}

struct Running {
    kind: Kind,
    replies: Arc<AtomicU64>,
    task: JoinHandle<Result<Ending>>,
}

/// One client of each kind.
pub struct PinnedClients(Vec<Running>);

impl PinnedClients {
    /// Starts clients of `node`. `witness` must keep running. `name` must be new in the cluster.
    pub fn start(name: &str, node: &Ports, witness: &Ports) -> PinnedClients {
        let mut running = Vec::new();
        for kind in KINDS {
            let replies = Arc::new(AtomicU64::new(0));
            let client = Client {
                key: format!("{name}-{kind:?}"),
                node: node.clone(),
                witness: witness.clone(),
                replies: replies.clone(),
            };
            running.push(Running {
                kind,
                replies,
                task: tokio::spawn(client.run(kind)),
            });
        }
        PinnedClients(running)
    }

    /// Whether each client has had a few replies, or has ended.
    pub fn have_begun(&self) -> bool {
        let has_begun = |client: &Running| {
            client.replies.load(Ordering::Relaxed) >= 3 || client.task.is_finished()
        };
        self.0.iter().all(has_begun)
    }

    /// Waits until the node has left all clients. Fails unless exactly the writes with a reply have
    /// taken effect. Returns the clients whose pipeline or transaction was cut short.
    pub async fn finish(self) -> Result<Vec<String>> {
        let mut cut_short = Vec::new();
        for client in self.0 {
            let kind = format!("{:?}", client.kind);
            let ending = client.task.await?.with_context(|| kind.clone())?;
            let replies = client.replies.load(Ordering::Relaxed);
            ensure!(
                replies > 0 && replies == ending.effects,
                "{kind}: {} writes took effect, and {replies} got a reply",
                ending.effects
            );
            if ending.was_cut_short {
                cut_short.push(kind);
            }
        }
        Ok(cut_short)
    }
}

struct Client {
    key: String,
    node: Ports,
    witness: Ports,
    replies: Arc<AtomicU64>,
}

impl Client {
    async fn run(self, kind: Kind) -> Result<Ending> {
        match kind {
            Kind::RedisIncrement => self.redis_pipelines(1).await,
            Kind::RedisPipeline => self.redis_pipelines(PIPELINE_LENGTH).await,
            Kind::RedisTransaction => self.redis_transactions().await,
            Kind::RedisWorker => self.redis_worker().await,
            Kind::Memcached => self.memcached().await,
            Kind::SqlTransaction => self.sql_transactions().await,
        }
    }

    fn count_reply(&self) {
        self.replies.fetch_add(1, Ordering::Relaxed);
    }

    async fn redis_counter(&self) -> Result<u64> {
        let command = format!("INCRBY {} 0", self.key);
        self.witness.redis_number(&command).await
    }

    async fn redis_pipelines(&self, length: usize) -> Result<Ending> {
        let mut redis = self.node.connect_redis().await?;
        let pipeline = format!("INCR {}\n", self.key).repeat(length);

        let mut answered = length;
        while answered == length && redis.send(&pipeline).await.is_ok() {
            answered = 0;
            while answered < length
                && let Ok(reply) = redis.read().await
            {
                answered += 1;
                if show(&reply).parse::<u64>().is_ok() {
                    self.count_reply();
                }
            }
        }

        Ok(Ending {
            effects: self.redis_counter().await?,
            was_cut_short: !answered.is_multiple_of(length),
        })
    }

    async fn redis_transactions(&self) -> Result<Ending> {
        let mut redis = self.node.connect_redis().await?;
        let increment = format!("INCR {}", self.key);

        let mut was_cut_short = false;
        while !was_cut_short && redis.call("MULTI").await.is_ok() {
            sleep(THINK_TIME).await;
            let queued = redis.call(&increment).await;
            sleep(THINK_TIME).await;
            match queued.and(redis.call("EXEC").await) {
                Ok(reply) if show(&reply).starts_with('[') => self.count_reply(),
                _ => was_cut_short = true,
            }
        }

        Ok(Ending {
            effects: self.redis_counter().await?,
            was_cut_short,
        })
    }

    /// Pops the jobs that are pushed through the witness.
    async fn redis_worker(&self) -> Result<Ending> {
        let mut worker = self.node.connect_redis().await?;
        let mut producer = self.witness.connect_redis().await?;
        let pop = format!("BLPOP {} 0", self.key);
        let push = format!("RPUSH {} job", self.key);

        let mut pushed = 0;
        while worker.send(&pop).await.is_ok() {
            sleep(THINK_TIME).await;
            let length = show(&producer.call(&push).await?);
            ensure!(length.parse::<u64>().is_ok(), "{push}: {length}");
            pushed += 1;

            let Ok(job) = worker.read().await else {
                break;
            };
            ensure!(show(&job).ends_with(" job]"), "{pop}: {job:?}");
            self.count_reply();
        }

        let length = format!("LLEN {}", self.key);
        let left = self.witness.redis_number(&length).await?;
        Ok(Ending {
            effects: pushed - left,
            was_cut_short: false,
        })
    }

    async fn memcached(&self) -> Result<Ending> {
        let stream = self.node.connector.connect(&self.node.memcached).await?;
        let mut stream = BufReader::new(stream);
        let increment = format!("ma {} N0 J1\r\n", self.key);
        while stream.write_all(increment.as_bytes()).await.is_ok() {
            let mut line = String::new();
            match stream.read_line(&mut line).await {
                Ok(0) | Err(_) => break,
                Ok(_) if line == "HD\r\n" => self.count_reply(),
                Ok(_) => ensure!(line.starts_with("SERVER_ERROR"), "{increment}: {line}"),
            }
        }

        let counter = self.witness.grpc_client()?.value(&self.key).await?;
        let counter = String::from_utf8(counter.context("the counter is missing")?)?;
        Ok(Ending {
            effects: counter.parse()?,
            was_cut_short: false,
        })
    }

    async fn sql_transactions(&self) -> Result<Ending> {
        let mut sql = Sql::new(&self.node, &self.key)?;
        sql.run("CREATE TABLE t (x)").await?;

        let mut was_cut_short = false;
        while !was_cut_short && sql.run("BEGIN IMMEDIATE").await.is_ok() {
            match sql.insert_and_commit().await {
                Ok(()) => self.count_reply(),
                Err(_) => was_cut_short = true,
            }
        }

        let mut witness = Sql::new(&self.witness, &self.key)?;
        let selected = witness.run("SELECT x FROM t").await?;
        Ok(Ending {
            effects: selected.result.unwrap_or_default().rows.len() as u64,
            was_cut_short,
        })
    }
}

/// A connection to a database, through one node.
struct Sql {
    node: NodeClient,
    database: SqlDatabase,
    connection: Option<SqlConnection>,
}

impl Sql {
    fn new(ports: &Ports, user: &str) -> Result<Sql> {
        let database = SqlDatabase {
            dbfile: 0,
            user: user.to_owned().into(),
            dbname: "pinned".to_owned(),
        };
        Ok(Sql {
            node: ports.grpc_client()?,
            database,
            connection: None,
        })
    }

    async fn insert_and_commit(&mut self) -> Result<()> {
        for statement in ["INSERT INTO t VALUES (1)", "COMMIT"] {
            sleep(THINK_TIME).await;
            self.run(statement).await?;
        }
        Ok(())
    }

    async fn run(&mut self, sql: &str) -> Result<SqlRunResponse> {
        let statement = SqlStatement {
            sql: sql.to_owned(),
            ..SqlStatement::default()
        };
        let request = SqlRunRequest {
            database: Some(self.database.clone()),
            connection: self.connection.clone(),
            action: Some(Action::Statement(statement)),
            ..SqlRunRequest::default()
        };

        // As gRPC's own libraries do, send a request again that GOAWAY has left unprocessed.
        let response = match self.node.sql.run(request.clone()).await {
            Err(status) if was_never_sent(&status) => self.node.sql.run(request).await?,
            outcome => outcome?,
        };
        let mut response = response.into_inner();
        self.connection = response.connection.take();
        if let Some(failure) = &response.failure {
            bail!("{sql}: {failure:?}");
        }
        Ok(response)
    }
}
