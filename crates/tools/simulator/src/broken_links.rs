//! Networks that break by halves, and the check that the nodes which are still connected serve all
//! the same.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_platform::Connector;
use cirrus_proto::v1::cluster_client::ClusterClient;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::pipeline_request::Request;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{PipelineRequest, PutRequest, StatusRequest};
use cirrus_server::ServerConfig;
use cirrus_tests::shards::keys_of_shard;
use futures::future::try_join_all;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

use crate::network::address;
use crate::progress::PATIENCE;
use crate::randomness::Dice;

/// How much later than its deadline an answer may reach the client.
const ANSWER_DELAY_MAX: Duration = Duration::from_millis(500);
/// The deadline of each write in [`check_any_serves`]. It is long enough for the slowest disks.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Which connections between nodes fail. Clients reach all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Breakage {
    /// No node can connect to this one.
    Incoming(usize),
    /// This node can connect to no other.
    Outgoing(usize),
    /// The first node cannot connect to the second.
    OneWay(usize, usize),
    /// Neither node can connect to the other.
    BothWays(usize, usize),
}

impl Breakage {
    /// Chooses a breakage among at least two nodes.
    pub(crate) fn draw(dice: &mut Dice, nodes: &[usize]) -> Breakage {
        let one = dice.one_of(nodes);
        let others: Vec<usize> = nodes.iter().copied().filter(|id| *id != one).collect();
        let other = dice.one_of(&others);
        let all = [
            Breakage::Incoming(one),
            Breakage::Outgoing(one),
            Breakage::OneWay(one, other),
            Breakage::BothWays(one, other),
        ];
        dice.one_of(&all)
    }

    /// Returns the pairs of nodes of which the first cannot connect to the second.
    pub(crate) fn blocked(self, node_count: usize) -> BTreeSet<(usize, usize)> {
        let others = |id| (1..=node_count).filter(move |other| *other != id);
        match self {
            Breakage::Incoming(id) => others(id).map(|other| (other, id)).collect(),
            Breakage::Outgoing(id) => others(id).map(|other| (id, other)).collect(),
            Breakage::OneWay(one, other) => BTreeSet::from([(one, other)]),
            Breakage::BothWays(one, other) => BTreeSet::from([(one, other), (other, one)]),
        }
    }

    /// Whether a node must still serve.
    pub(crate) fn spares(self, id: usize) -> bool {
        ![Breakage::Incoming(id), Breakage::Outgoing(id)].contains(&self)
    }
}

/// Writes to every shard through each of these nodes, singly and in a pipeline, until all have
/// succeeded. Fails if that takes longer than `bound`, or if a request is not answered by its
/// deadline.
pub(crate) async fn check_all_serve(
    connector: Connector,
    token: Option<String>,
    ids: Vec<usize>,
    bound: Duration,
) -> Result<()> {
    let ends = Instant::now() + bound;
    let first = *ids.first().context("no node should serve")?;
    let has_accounts = token.is_some();
    let token = Token::new(token)?;
    let channel = |id| channel_to(&connector, id);
    let mut cluster = ClusterClient::with_interceptor(channel(first)?, token.clone());
    let status = timeout(PATIENCE, cluster.status(StatusRequest::default()))
        .await??
        .into_inner();

    let mut writes = Vec::new();
    for id in ids {
        let client = KeyValueClient::with_interceptor(channel(id)?, token.clone());
        for shard in status.shards.iter().filter(|shard| !shard.slots.is_empty()) {
            let key = keys_of_shard(&status, shard.shard_id, "served", 1).concat();
            let put = PutRequest {
                key: key.into(),
                value: "value".into(),
                ..Default::default()
            };
            for is_pipelined in [false, true] {
                let description = format!(
                    "a write to shard {} through node {id} (pipeline: {is_pipelined})",
                    shard.shard_id
                );
                let answered_within = answer_bound(is_pipelined && has_accounts);
                writes.push(write_until(
                    ends,
                    answered_within,
                    client.clone(),
                    put.clone(),
                    is_pipelined,
                    description,
                ));
            }
        }
    }
    try_join_all(writes).await.map(drop)
}

/// Writes to every shard through any of these nodes, until each has taken a write. Fails if that
/// takes longer than `bound`.
pub(crate) async fn check_any_serves(
    connector: Connector,
    token: Option<String>,
    ids: Vec<usize>,
    bound: Duration,
) -> Result<()> {
    let ends = Instant::now() + bound;
    let token = Token::new(token)?;
    let mut channels = Vec::new();
    for id in ids {
        channels.push(channel_to(&connector, id)?);
    }

    let ask_status = async |channel: Channel| {
        let mut client = ClusterClient::with_interceptor(channel, token.clone());
        client.status(StatusRequest::default()).await
    };
    let status = try_in_turn(&channels, ends, ask_status)
        .await
        .with_context(|| format!("no node told its status in {bound:?}"))?;

    let write_to = async |shard_id: u32| {
        let key = keys_of_shard(&status, shard_id, "served", 1).concat();
        let put = async |channel: Channel| {
            let mut request = tonic::Request::new(PutRequest {
                key: key.clone().into(),
                value: "value".into(),
                ..Default::default()
            });
            request.set_timeout(ATTEMPT_TIMEOUT);
            let mut client = KeyValueClient::with_interceptor(channel, token.clone());
            client.put(request).await
        };
        try_in_turn(&channels, ends, put)
            .await
            .with_context(|| format!("shard {shard_id} took no write in {bound:?}"))
    };
    let data_shards = status.shards.iter().filter(|shard| !shard.slots.is_empty());
    try_join_all(data_shards.map(|shard| write_to(shard.shard_id))).await?;
    Ok(())
}

/// Sends a request to one node after the other, until it succeeds. Fails after `ends`.
async fn try_in_turn<T>(
    channels: &[Channel],
    ends: Instant,
    send: impl AsyncFn(Channel) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T> {
    let mut last_error = None;
    for channel in channels.iter().cycle() {
        let attempt_ends = ends.min(Instant::now() + ATTEMPT_TIMEOUT + ANSWER_DELAY_MAX);
        match timeout_at(attempt_ends, send(channel.clone())).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(error)) => last_error = Some(error),
            Err(_) => {}
        }
        if Instant::now() >= ends {
            break;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    bail!("the last error was {last_error:?}")
}

fn channel_to(connector: &Connector, id: usize) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", address(id)))?;
    Ok(connector.channel(&endpoint))
}

/// Adds credentials to each request, if the cluster checks rights.
#[derive(Clone)]
struct Token(Option<AsciiMetadataValue>);

impl Token {
    fn new(token: Option<String>) -> Result<Token> {
        match token {
            Some(token) => Ok(Token(Some(format!("Bearer {token}").parse()?))),
            None => Ok(Token(None)),
        }
    }
}

impl Interceptor for Token {
    fn call(
        &mut self,
        mut request: tonic::Request<()>,
    ) -> Result<tonic::Request<()>, tonic::Status> {
        if let Some(token) = self.0.clone() {
            request
                .metadata_mut()
                .insert(cirrus_proto::TOKEN_METADATA, token);
        }
        Ok(request)
    }
}

/// Returns how long a client may wait for an answer. Requests state no deadline, since gRPC's own
/// timers would then answer for the node.
fn answer_bound(may_meet_backpressure: bool) -> Duration {
    let deadline = Duration::from_millis(ServerConfig::default().limits.deadline_default_ms);
    // A node does not read a pipeline while other requests use up its account's share, and a
    // deadline begins when its request is read.
    let unread_for = if may_meet_backpressure {
        deadline
    } else {
        Duration::ZERO
    };
    unread_for + deadline + ANSWER_DELAY_MAX
}

/// Repeats a write until it succeeds. Fails after `ends`, or if an attempt is not answered in time.
async fn write_until(
    ends: Instant,
    answered_within: Duration,
    mut client: KeyValueClient<InterceptedService<Channel, Token>>,
    put: PutRequest,
    is_pipelined: bool,
    description: String,
) -> Result<()> {
    loop {
        let answer = timeout(
            answered_within,
            write(&mut client, put.clone(), is_pipelined),
        )
        .await;
        let answer =
            answer.with_context(|| format!("{description} was not answered by its deadline"))?;
        ensure!(
            Instant::now() <= ends,
            "{description} did not succeed in time; the last answer was {answer:?}"
        );
        if answer.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn write(
    client: &mut KeyValueClient<InterceptedService<Channel, Token>>,
    put: PutRequest,
    is_pipelined: bool,
) -> Result<()> {
    if !is_pipelined {
        return Ok(client.put(put).await.map(drop)?);
    }
    let request = PipelineRequest {
        id: 1,
        request: Some(Request::Put(put)),
        unordered: None,
    };
    let answer = client
        .pipeline(futures::stream::iter([request]))
        .await?
        .into_inner()
        .message()
        .await?;
    match answer.and_then(|answer| answer.response) {
        Some(Response::Put(_)) => Ok(()),
        other => bail!("{other:?}"),
    }
}
