//! Implements openraft's network interface, with a client for each shard and peer. All clients
//! share the node's links.

use std::future::Future;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use futures::{Stream, StreamExt as _};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
    RaftNetworkFactory,
};
use openraft::raft::{
    SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::node::Node;
use crate::raft::append_window::{AppendWindow, entry_bytes};
use crate::raft::convert::{
    append_result_from_pb, append_to_pb, log_id_from_pb, log_id_to_pb, required_vote, vote_to_pb,
};
use crate::raft::elections::Elections;
use crate::raft::lease::Lease;
use crate::raft::replica_ids::added_at;
use crate::raft::types::{AppendRequest, AppendResult, TypeConfig, Vote};
use crate::snapshot::budget::TransferBudget;
use crate::snapshot::followers::Followers;
use crate::snapshot::source::SnapshotSource;
use crate::transport::link::{Call, LinkDown, PeerLink, Target};
use crate::transport::links::Links;

/// How long an append stream or a snapshot waits for a link that is down. openraft tries again
/// after each failure, even in a sleeping group, so this also sets what an absent follower costs.
/// There is a limit because openraft does not cancel a stream that is being opened.
const LINK_WAIT_MAX: Duration = Duration::from_secs(1);

/// Time limit for the answer to a vote, a pre-vote or a transfer of leadership. It may have to wait
/// for a slow disk, and counts as long as its election lasts. openraft ignores it afterwards, and a
/// peer that is gone breaks the link much sooner.
const ELECTION_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// The most that a slow link adds to the time limit of a heartbeat.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_millis(500);

/// A stream is busy if its entries are less than this far apart. When they stop, the follower
/// learns of the last commit this much later.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

type AppendResults<'s> = BoxStream<'s, Result<AppendResult, RPCError<TypeConfig>>>;

/// Creates the clients of one shard.
pub(crate) struct NetworkFactory {
    pub(crate) shard_id: u32,
    pub(crate) links: Arc<Links>,
    pub(crate) followers: Arc<Followers>,
    pub(crate) lease: Arc<Lease>,
    pub(crate) elections: Arc<Elections>,
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, node: &Node) -> Network {
        self.client(target, node, ClientKind::General)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Node) -> Network {
        self.client(target, node, ClientKind::Heartbeats)
    }
}

impl NetworkFactory {
    fn client(&self, target: u64, node: &Node, kind: ClientKind) -> Network {
        let target = Target {
            shard_id: self.shard_id,
            replica_id: target,
        };
        let links = self.links.clone();
        let followers = self.followers.clone();
        Network {
            target,
            node: node.clone(),
            link: self.links.to(node),
            links,
            term: followers.term(),
            followers,
            lease: self.lease.clone(),
            elections: self.elections.clone(),
            kind,
        }
    }
}

/// One shard's client to one peer.
pub(crate) struct Network {
    target: Target,
    node: Node,
    link: Arc<PeerLink>,
    links: Arc<Links>,
    followers: Arc<Followers>,
    lease: Arc<Lease>,
    elections: Arc<Elections>,
    /// The replica's term when this client was created.
    term: u64,
    kind: ClientKind,
}

/// What openraft uses a client for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClientKind {
    General,
    /// Only for heartbeats. Each of its streams has a single request, which is sent as one call
    /// with one answer.
    Heartbeats,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum VoteKind {
    /// Only asks whether the peer would vote for this replica.
    PreVote,
    Binding,
}

fn unreachable(error: LinkDown) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&error))
}

fn unexpected(request: &str) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(format!(
        "unexpected response to {request}"
    )))
}

fn election_under_way() -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string("another election is under way"))
}

/// Notes that a replica has lost its data, and returns the error for openraft.
fn report_lost_replica(links: &Links, target: Target) -> RPCError<TypeConfig> {
    links.set_gone(target);
    RPCError::Unreachable(Unreachable::from_string("the replica lost its data"))
}

/// Converts a follower's answer to an append, and records whether the replica answers or has lost
/// its data. The outer `Err` means that the call failed; the inner one is a refusal by Raft's
/// rules.
fn append_result(
    links: &Links,
    target: Target,
    body: Body,
) -> Result<AppendResult, RPCError<TypeConfig>> {
    match body {
        Body::Gone(_) => Err(report_lost_replica(links, target)),
        Body::AppendResponse(response) | Body::HeartbeatResponse(response) => {
            links.set_answering(target);
            append_result_from_pb(response)
                .map_err(|problem| RPCError::Unreachable(Unreachable::from_string(problem)))
        }
        Body::Failed(problem) => Err(RPCError::Unreachable(Unreachable::from_string(problem))),
        _ => Err(unexpected("an append")),
    }
}

impl Network {
    /// Sends a heartbeat, and waits for its answer. If the follower accepts it, that renews the
    /// lease.
    async fn append_once(
        &self,
        request: AppendRequest,
        interval: Duration,
    ) -> Result<AppendResult, RPCError<TypeConfig>> {
        // A leader whose heartbeats get no answers accepts no writes, so a slow link gets more
        // time. The next heartbeat waits meanwhile, and must still arrive before the follower times
        // out.
        let round_trip = self.links.peers().round_trip(self.node.node_id);
        let link_delay = 2 * round_trip.unwrap_or_default();
        let bound = interval + link_delay.min(HEARTBEAT_DELAY_MAX);

        let body = Body::Heartbeat(append_to_pb(request));
        let sent = Instant::now();
        let answer = self
            .link
            .ask(self.target, body, bound)
            .await
            .map_err(unreachable)?;

        let result = append_result(&self.links, self.target, answer)?;
        if result.is_ok() {
            self.lease.note_accepted(self.target.replica_id, sent);
        }
        Ok(result)
    }

    async fn ask_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        kind: VoteKind,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let pre_vote = kind == VoteKind::PreVote;
        let is_transfer = request.leadership_transfer_from.is_some();

        // A replica holds back its vote for itself while the last leader may still read under its
        // lease. A leader that hands over has stopped reading.
        if !pre_vote && !is_transfer {
            self.lease.until_expired().await;
        }

        metrics::counter!("cirrus_vote_requests_total").increment(1);
        let body = Body::Vote(pb::VoteRequest {
            vote: Some(vote_to_pb(&request.vote)),
            last_log_id: request.last_log_id.as_ref().map(log_id_to_pb),
            pre_vote,
            leader_transfer: is_transfer,
        });
        let answer = self
            .link
            .ask(self.target, body, ELECTION_ANSWER_TIMEOUT)
            .await
            .map_err(unreachable)?;

        match answer {
            Body::Gone(_) => Err(report_lost_replica(&self.links, self.target)),
            Body::VoteResponse(response) => {
                let vote = required_vote(&response.vote, "VoteResponse")
                    .map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
                let last_log_id = response.last_log_id.as_ref().map(log_id_from_pb);
                Ok(VoteResponse::new(vote, last_log_id, response.granted))
            }
            _ => Err(unexpected("a vote")),
        }
    }
}

impl NetBackoff<TypeConfig> for Network {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetStreamAppend<TypeConfig> for Network {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
    {
        let followers = self.followers.clone();
        let mut input = input.inspect(move |request| followers.note_request(request));

        Box::pin(async move {
            if self.kind == ClientKind::Heartbeats {
                let Some(request) = input.next().await else {
                    return Ok(futures::stream::empty().boxed());
                };
                let result = self.append_once(request, option.hard_ttl()).await?;
                return Ok(futures::stream::iter([Ok(result)]).boxed());
            }

            // openraft builds a request before it checks that it still leads. If the next leader
            // has shortened the log, this fails one of its debug assertions.
            let followers = self.followers.clone();
            let term = self.term;
            let mut requests_in_term = futures::stream::poll_fn(move |context| {
                if followers.term() == term {
                    input.poll_next_unpin(context)
                } else {
                    Poll::Ready(None)
                }
            });

            self.link.wait_until_connected(LINK_WAIT_MAX).await;
            // This comes before the first request, for which openraft reads up to a megabyte from
            // the log.
            let (call, answers) = self.link.open_appends().map_err(unreachable)?;

            // A follower learns of a stream by its first request. It would never answer the end of
            // an empty one.
            let Some(first) = requests_in_term.next().await else {
                return Ok(futures::stream::empty().boxed());
            };
            let requests = futures::stream::iter([first]).chain(requests_in_term);

            let call = Arc::new(call);
            self.followers.streams_to(self.target.replica_id, &call);
            let window = Arc::new(AppendWindow::new(self.link.appends()));
            let budget = self.links.budget().clone();
            let pumping = pump(self.target, call.clone(), window.clone(), budget, requests);
            let pump_task = AbortOnDrop(tokio::spawn(pumping));

            let stream = AppendStream {
                answers,
                call,
                window,
                links: self.links.clone(),
                lease: self.lease.clone(),
                target: self.target,
                _pump: pump_task,
            };
            Ok(futures::stream::unfold(Some(stream), next_append_result).boxed())
        })
    }
}

struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Sends a stream's requests. Requests with entries do not wait for earlier answers, as long as the
/// window has room.
///
/// A request without entries only informs the follower about a commit. On a busy stream, it is
/// dropped if entries follow, which bring the same news, since each request costs the follower a
/// round of its Raft group. It gets no answer, since the answer to later entries covers everything
/// before them.
async fn pump<S>(
    target: Target,
    call: Arc<Call>,
    window: Arc<AppendWindow>,
    budget: Arc<TransferBudget>,
    input: S,
) where
    S: Stream<Item = AppendRequest> + Unpin,
{
    // The first request on a stream determines the follower's position, so it needs an answer even
    // if it has no entries.
    let mut has_sent_first = false;
    let mut input = input.fuse();
    let mut activity = StreamActivity::default();
    while let Some(mut request) = input.next().await {
        // While entries are expected soon, a later request replaces one that has none.
        while request.entries.is_empty()
            && let Some(until) = activity.next_entries_by()
            && let Ok(Some(later)) = tokio::time::timeout_at(until, input.next()).await
        {
            request = later;
        }
        if !request.entries.is_empty() {
            activity.note_entries();
        }
        let silent = request.entries.is_empty() && has_sent_first;

        // Only entries that are older than the replica count as a copy of the shard's data. New
        // writes must never wait for the budget.
        let is_copy = request
            .entries
            .first()
            .is_some_and(|entry| entry.log_id.index < added_at(target.replica_id));
        if is_copy {
            budget.spend(entry_bytes(&request)).await;
        }
        // A silent request gets no answer that would free its room in the window.
        if !silent {
            window.enter(entry_bytes(&request)).await;
        }

        let body = Body::Append(pb::AppendRequest {
            silent,
            ..append_to_pb(request)
        });
        if call.send(target, body).await.is_err() {
            return;
        }
        has_sent_first = true;
    }

    // If the link has broken, the stream has ended anyway.
    let _ = call.send(target, Body::AppendEnd(pb::Blank {})).await;
}

/// Knows whether a stream is so busy that its next entries will come soon.
#[derive(Default)]
struct StreamActivity {
    last_entries: Option<Instant>,
    is_busy: bool,
}

impl StreamActivity {
    fn note_entries(&mut self) {
        let now = Instant::now();
        self.is_busy = self
            .last_entries
            .is_some_and(|last| now - last < BUSY_INTERVAL);
        self.last_entries = Some(now);
    }

    /// Returns the time by which the next entries are expected; `None` if the stream is not busy,
    /// or that time has passed.
    fn next_entries_by(&self) -> Option<Instant> {
        if !self.is_busy {
            return None;
        }
        let expected_by = self.last_entries? + BUSY_INTERVAL;
        (expected_by > Instant::now()).then_some(expected_by)
    }
}

/// The answers to one append stream.
struct AppendStream {
    answers: mpsc::UnboundedReceiver<Body>,
    call: Arc<Call>,
    window: Arc<AppendWindow>,
    links: Arc<Links>,
    lease: Arc<Lease>,
    target: Target,
    _pump: AbortOnDrop,
}

/// One step of [`futures::stream::unfold`]: returns the next result, and the stream to go on with.
/// After an error, there is no such stream, so the error is the last result.
async fn next_append_result(
    stream: Option<AppendStream>,
) -> Option<(
    Result<AppendResult, RPCError<TypeConfig>>,
    Option<AppendStream>,
)> {
    let mut stream = stream?;
    let body = match stream.answers.recv().await {
        Some(Body::AppendEnd(_)) => return None,
        Some(body) => body,
        None => return Some((Err(unreachable(stream.call.down())), None)),
    };
    let result = match append_result(&stream.links, stream.target, body) {
        Ok(result) => result,
        Err(error) => return Some((Err(error), None)),
    };

    // Any answer frees its request's room, but only an acceptance renews the lease.
    let sent = stream.window.answered();
    if result.is_ok()
        && let Some(sent) = sent
    {
        stream.lease.note_accepted(stream.target.replica_id, sent);
    }
    Some((Ok(result), Some(stream)))
}

impl NetVote<TypeConfig> for Network {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(request, VoteKind::Binding).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.elections.lets_others_go_first(self.lease.renewed()) {
            let problem = NetworkError::from_string(
                "this node is slow, so it lets other nodes stand for election first",
            );
            return Err(RPCError::Network(problem));
        }
        if !self.elections.may_ask_for_pre_votes() {
            return Err(election_under_way());
        }

        let response = self.ask_vote(request, VoteKind::PreVote).await?;
        if response.vote_granted && self.elections.yields_to_rival() {
            return Err(election_under_way());
        }
        Ok(response)
    }
}

impl NetSnapshot<TypeConfig> for Network {
    type SnapshotData = SnapshotSource;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotSource>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let transfer = async {
            self.link.wait_until_connected(LINK_WAIT_MAX).await;
            self.followers
                .send_snapshot(self.target, &self.node, &self.links, vote, snapshot)
                .await
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            result = transfer => result.map(SnapshotResponse::new).map_err(StreamingError::from),
        }
    }
}

impl NetTransferLeader<TypeConfig> for Network {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let body = Body::TransferLeader(pb::TransferLeaderRequest {
            from_leader: Some(vote_to_pb(request.from_leader())),
            to_replica_id: *request.to_node_id(),
            last_log_id: request.last_log_id().map(log_id_to_pb),
        });
        let answer = self
            .link
            .ask(self.target, body, ELECTION_ANSWER_TIMEOUT)
            .await
            .map_err(unreachable)?;

        match answer {
            Body::TransferLeaderResponse(response) if response.refused.is_empty() => Ok(Ok(())),
            Body::TransferLeaderResponse(response) => Err(RPCError::Network(
                NetworkError::from_string(response.refused),
            )),
            _ => Err(unexpected("a leadership transfer")),
        }
    }
}
