//! Clients send writes, and close their connections. A healthy cluster runs those writes. After an
//! outage, it runs only those of the clients that have stayed, and those for which no reply was
//! wanted.

use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_platform::{Connector, Socket};
use cirrus_proto::v1::{PipelineRequest, PutRequest, pipeline_request};
use cirrus_tests::node_client::NodeClient;
use cirrus_tests::redis::RedisClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::{REPORTS_WITHIN, SHARD, others};
use crate::network::{CLIENTS, address};
use crate::progress::PATIENCE;

/// How long the clients wait before they give up. No election ends that soon.
const TIMEOUT: Duration = Duration::from_millis(100);
/// Longer than a node lets work wait without a probe, but too short for an attempt to fail.
const STALL: Duration = Duration::from_millis(1200);

const REDIS_WRITES: [&str; 6] = [
    "BRPOP jobs 0",
    "MULTI\nRPOP jobs\nEXEC",
    "EVAL \"return redis.call('RPOP', KEYS[1])\" 1 jobs",
    "LLEN jobs\nECHO between\nRPOP jobs",
    "CLIENT REPLY OFF\nBRPOP jobs 0",
    "FLUSHDB",
];

/// Each of these adds 2 to the counter `muted`.
const MUTED_REDIS_WRITES: [&str; 2] = [
    "CLIENT REPLY OFF\nINCR muted\nINCR muted\nCLIENT REPLY ON\nRPOP jobs",
    "CLIENT REPLY SKIP\nINCR muted\nCLIENT REPLY SKIP\nINCR muted\nRPOP jobs",
];

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    // Commands that are sent together must arrive together, to share a request.
    cluster.network().make_regular();
    let follower = Target::follower(cluster)?;
    cluster.block_on(follower.write_without_waiting())??;

    lose_leader(cluster)?;
    lose_quorum(cluster, Duration::ZERO)?;
    lose_quorum(cluster, REPORTS_WITHIN)?;
    stall(cluster)
}

/// The first attempts go to a leader that never answers, so their outcomes are unknown.
fn lose_leader(cluster: &mut Cluster) -> Result<()> {
    let follower = Target::follower(cluster)?;
    let leader = cluster.leader_of(SHARD)?;
    cluster.kill(leader, true);
    let patient = cluster.block_on(follower.clone().give_up_all_but_one())??;

    cluster.block_on(follower.check_only_one_write(patient))??;
    cluster.start_again(&[leader])
}

/// At first, requests wait for a leader. Later, they are refused at once, and retried.
fn lose_quorum(cluster: &mut Cluster, clients_come_after: Duration) -> Result<()> {
    let follower = Target::follower(cluster)?;
    let lost = others(follower.id);
    for id in &lost {
        cluster.kill(*id, false);
    }
    cluster.run_for(clients_come_after)?;
    let patient = cluster.block_on(follower.clone().give_up_all_but_one())??;

    cluster.start_again(&lost)?;
    cluster.block_on(follower.check_only_one_write(patient))?
}

/// Nothing is retried, but writes wait behind attempts that take long.
fn stall(cluster: &mut Cluster) -> Result<()> {
    let follower = Target::follower(cluster)?;
    cluster.isolate(follower.id);
    let patient = cluster.block_on(follower.clone().give_up_behind_others())??;

    cluster.run_for(STALL)?;
    cluster.network().cut([].into());
    cluster.block_on(follower.check_only_one_write(patient))?
}

/// The node that the clients use.
#[derive(Clone)]
struct Target {
    id: usize,
    connector: Connector,
}

impl Target {
    fn follower(cluster: &mut Cluster) -> Result<Target> {
        // After a restart, the leaders are spread again.
        cluster.run_for(Duration::from_secs(10))?;
        Ok(Target {
            id: others(cluster.leader_of(SHARD)?)[0],
            connector: cluster.network().connector(CLIENTS),
        })
    }

    async fn send(&self, input: &str) -> Result<Socket> {
        let mut socket = self.connector.connect(&address(self.id)).await?;
        socket.write_all(input.as_bytes()).await?;
        Ok(socket)
    }

    async fn redis(&self) -> Result<RedisClient> {
        let socket = self.connector.connect(&address(self.id)).await?;
        Ok(RedisClient::new(Box::new(socket)))
    }

    fn grpc(&self) -> Result<NodeClient> {
        NodeClient::with_connector(&address(self.id), PATIENCE, self.connector.clone())
    }

    /// Does what `printf … | nc -N` does, and returns the replies.
    async fn send_and_half_close(&self, input: &str) -> Result<String> {
        let mut socket = self.send(input).await?;
        socket.shutdown().await?;

        let mut replies = String::new();
        socket.read_to_string(&mut replies).await?;
        Ok(replies)
    }

    /// Leaves three jobs in the list.
    async fn write_without_waiting(self) -> Result<()> {
        let commands = "*1\r\n$4\r\nPING\r\nRPUSH jobs a b c d\r\nBRPOP jobs 0\r\nLLEN jobs\r\n";
        let replies = self.send_and_half_close(commands).await?;
        ensure!(replies.ends_with("d\r\n:3\r\n"), "{replies}");

        // Together, these take longer than a stall.
        let increments = "incr n 1 noreply\r\n".repeat(200);
        let commands = format!("set n 0 0 1 noreply\r\n0\r\n{increments}incr n 1\r\n");
        let replies = self.send_and_half_close(&commands).await?;
        ensure!(replies == "201\r\n", "{replies}");
        Ok(())
    }

    /// Sends writes in each protocol, and gives up on them. Returns the one client that stays.
    async fn give_up_all_but_one(self) -> Result<RedisClient> {
        let mut neighbour = self.redis().await?;
        let mut patient = self.redis().await?;
        neighbour.send("RPOP jobs").await?;
        patient.send("INCR stayed").await?;

        let mut queued = Vec::new();
        for commands in REDIS_WRITES {
            let mut client = self.redis().await?;
            client.send(commands).await?;
            queued.push(client);
        }
        let sets = "set memcached 0 0 1\r\nx\r\n".repeat(1000);
        let _memcached = self.send(&sets).await?;
        self.write_without_replies().await?;

        let grpc = self.grpc()?;
        let calls = futures::future::join(grpc.put("unary", "x"), put_in_pipeline(grpc.clone()));
        let _refused_or_cancelled = timeout(TIMEOUT, calls).await;
        Ok(patient)
    }

    /// Gives up on writes that wait behind other commands. Returns the one client that stays.
    async fn give_up_behind_others(self) -> Result<RedisClient> {
        let mut patient = self.redis().await?;
        patient.send("INCR stayed").await?;
        sleep(TIMEOUT).await;

        self.redis().await?.send("BRPOP jobs 0").await?;
        self.send("get n\r\nset memcached 0 0 1\r\nx\r\n").await?;
        self.write_without_replies().await?;
        Ok(patient)
    }

    /// Counts to 4 in `muted` and to 21 in `silent`, and disconnects at once.
    async fn write_without_replies(&self) -> Result<()> {
        for commands in MUTED_REDIS_WRITES {
            self.redis().await?.send(commands).await?;
        }

        let increments = "incr silent 1 noreply\r\nma silent q\r\n".repeat(10);
        let given_up = "set memcached 0 0 1\r\nx\r\n";
        let commands = format!(
            "set silent 0 0 1 noreply\r\n0\r\n{increments}{given_up}incr silent 1 noreply\r\n"
        );
        self.send(&commands).await?;
        Ok(())
    }

    async fn check_only_one_write(self, mut patient: RedisClient) -> Result<()> {
        patient.expect("", "1").await?;
        // Any other retry would come within this time.
        sleep(Duration::from_secs(3)).await;

        patient.expect("GETDEL stayed", "1").await?;
        patient.expect("LRANGE jobs 0 -1", "[a b c]").await?;
        patient.expect("GETDEL muted", "4").await?;
        let silent = self.grpc()?.value("silent").await?;
        ensure!(silent == Some("21".into()), "noreply has left {silent:?}");
        self.grpc()?.put("silent", "unused").await?;

        for key in ["memcached", "unary", "pipeline"] {
            let value = self.grpc()?.value(key).await?;
            ensure!(value.is_none(), "a client that had left wrote `{key}`");
        }
        Ok(())
    }
}

async fn put_in_pipeline(mut client: NodeClient) -> Result<()> {
    let put = PutRequest {
        key: "pipeline".into(),
        ..Default::default()
    };
    let requests = futures::stream::iter([PipelineRequest {
        id: 1,
        request: Some(pipeline_request::Request::Put(put)),
        unordered: None,
    }]);
    let responses = client.key_value.pipeline(requests).await?;
    responses.into_inner().message().await?;
    Ok(())
}
