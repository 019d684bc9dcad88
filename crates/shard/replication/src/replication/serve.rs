//! The receiving end of a link: answers peers' requests to this node's groups.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use futures::StreamExt as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::errors::Malformed;
use crate::health::contacts::Direction;
use crate::raft::append_window::{APPENDS_IN_FLIGHT, entry_bytes};
use crate::raft::convert::{
    append_from_pb, append_result_to_pb, checked_log_id, log_id_to_pb, required_vote, vote_to_pb,
};
use crate::raft::group::Group;
use crate::raft::lease::Lease;
use crate::raft::types::{AppendRequest, Vote};
use crate::replication::groups::{Found, Groups};
use crate::shard::Shard;
use crate::transport::link::{Target, UNASKED_CALL_ID};
use crate::transport::outbox::{Outbox, outbox};
use crate::transport::peers::{Caller, Peers};
use crate::transport::timeouts::SILENCE_MAX;
use crate::transport::wire::{self, MessageReader};

/// Maximum number of terms by which a message may be ahead of a replica. Elections never get that
/// far ahead. Without this limit, a single absurd term would permanently remain in the replica's
/// vote.
const TERM_AHEAD_MAX: u64 = 1 << 32;
/// Maximum number of append streams that a peer may have open.
const APPEND_STREAMS_MAX: usize = 4096;

/// Serves one peer's link until it breaks. If the peer has shown a certificate, it can act only as
/// that node.
pub(crate) async fn serve<S>(
    peers: Arc<Peers>,
    groups: Arc<Groups>,
    mut stream: S,
    certified_id: Option<u64>,
) where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let answering = wire::answer(
        &mut stream,
        || peers.greeting(),
        |opening| admit(&peers, opening, certified_id),
    );
    let peer = match tokio::time::timeout(SILENCE_MAX, answering).await {
        Ok(Ok(peer)) => peer,
        Ok(Err(error)) => return peers.log_refusal(error.to_string()),
        Err(_) => return tracing::warn!("a link was not opened in time"),
    };
    tracing::debug!(peer = %peer.node, "serving a link");
    let (reader, writer) = tokio::io::split(stream);
    let (outbox, answers) = outbox();
    let problem = tokio::select! {
        written = wire::write_messages(writer, answers) => written.err(),
        () = report_leadership(&peers, peer.node.node_id, outbox.clone()) => None,
        read = read(&peers, groups, (&peer, certified_id), MessageReader::new(reader), outbox) => read.err(),
    };
    tracing::debug!(peer = %peer.node, problem = problem.map(tracing::field::display), "a link that was served ended");
}

/// Sends a ping whenever this node gains or loses a leadership, until the link breaks.
async fn report_leadership(peers: &Peers, to: u64, outbox: Outbox) {
    let mut own = peers.leaders().own();
    while own.changed().await.is_ok() {
        let frame = pb::LinkFrame {
            call_id: UNASKED_CALL_ID,
            body: Some(Body::Ping(peers.ping_to(to))),
            ..Default::default()
        };
        if outbox.send(frame).await.is_err() {
            return;
        }
    }
}

/// Checks that the caller wants to reach this node, and may send it requests.
fn admit(
    peers: &Peers,
    opening: pb::LinkOpening,
    certified_id: Option<u64>,
) -> Result<Caller, String> {
    let own = peers.own();
    let greeting = opening.from.unwrap_or_default();
    let stated_id = greeting.node.as_ref().map_or(0, |node| node.node_id);
    if let Some(certified_id) = certified_id.filter(|certified_id| *certified_id != stated_id) {
        return Err(format!(
            "the caller says that it is node {stated_id}, but has the certificate of node \
             {certified_id}"
        ));
    }
    peers.note_if_foreign(&greeting);
    if opening.to_node_id != own.node_id {
        return Err(format!("this is {own}, not node {}", opening.to_node_id));
    }
    if opening.to_incarnation != own.incarnation.to_bytes() {
        return Err(format!(
            "{own} does not have its earlier data: its page /readyz says what it waits for"
        ));
    }
    peers.admit(&greeting)
}

async fn read<R: AsyncRead + Unpin>(
    peers: &Peers,
    groups: Arc<Groups>,
    (peer, certified_id): (&Caller, Option<u64>),
    mut incoming: MessageReader<R>,
    outbox: Outbox,
) -> io::Result<()> {
    // The open append streams, by the ids of their calls. Removing one from the map ends it.
    let mut appends: HashMap<u64, AppendStream> = HashMap::new();
    let mut listener = peers.listen_to(peer.node.node_id, Direction::Incoming);
    // If no message arrives in time, the peer is gone, since a running peer sends pings.
    while let Some(message) = tokio::time::timeout(SILENCE_MAX, incoming.next()).await?? {
        listener.note_message(Instant::now());
        for frame in message.frames {
            let target = Target {
                shard_id: frame.shard_id,
                replica_id: frame.replica_id,
            };
            let asked = Exchange {
                target,
                call_id: frame.call_id,
                outbox: outbox.clone(),
            };
            if let (Some(node_id), Some(body)) = (certified_id, &frame.body)
                && !speaks_for_itself(&groups, node_id, frame.shard_id, body)
            {
                return Err(io::Error::other(format!(
                    "node {node_id} speaks for another node's replica"
                )));
            }
            match frame.body {
                Some(Body::Append(request)) => {
                    asked.append(peers, &groups, request, &mut appends).await
                }
                Some(Body::AppendEnd(_)) => drop(appends.remove(&frame.call_id)),
                Some(Body::Ping(ping)) => {
                    if !peers.is_still_admitted(peer) {
                        return Err(io::Error::other("the node has started anew"));
                    }
                    listener.note_report(&ping);
                    asked
                        .answer(Body::Ping(peers.ping_to(peer.node.node_id)))
                        .await;
                }
                Some(Body::ConfirmLeader(claimed)) => {
                    let confirmed = groups.confirmed(&claimed);
                    asked
                        .answer(Body::ConfirmLeaderResponse(pb::ConfirmLeaderResponse {
                            confirmed,
                        }))
                        .await;
                }
                Some(Body::SharedHeartbeat(claimed)) => {
                    let confirmed = groups.follow_idle(&claimed);
                    asked
                        .answer(Body::ConfirmLeaderResponse(pb::ConfirmLeaderResponse {
                            confirmed,
                        }))
                        .await;
                }
                Some(body) => drop(tokio::spawn(asked.answer_one(groups.clone(), body))),
                None => {}
            }
        }
    }
    Ok(())
}

/// Checks that this node's replica may take a request's entries. After a refusal, the leader opens
/// the stream again.
fn check_entries(
    peers: &Peers,
    groups: &Groups,
    target: Target,
    request: &AppendRequest,
) -> Result<(), String> {
    let shard = groups.get(target.shard_id);
    let is_needed = || {
        shard
            .as_ref()
            .is_some_and(|shard| peers.is_majority_short_of_space(&shard.report().voters))
    };
    if peers
        .space()
        .refuses_entries(entry_bytes(request) as u64, is_needed)
    {
        return Err("the disk is nearly full".to_owned());
    }
    // A request with an absurd term is refused later, and must have no effect here.
    let is_meant = |shard: &Arc<Shard>| {
        shard.replica_id() == target.replica_id
            && request.vote.leader_id().term.saturating_sub(shard.term()) <= TERM_AHEAD_MAX
    };
    shard
        .filter(is_meant)
        .map_or(Ok(()), |shard| shard.check_history(request))
}

/// A request on an append stream.
struct Appended {
    request: AppendRequest,
    /// Whether to send an answer only if the request is refused.
    silent: bool,
}

/// A peer's append stream to a replica.
struct AppendStream {
    requests: mpsc::Sender<Appended>,
    /// The highest term that requests may have. Requests with a higher term are refused.
    term_max: u64,
}

/// Identifies a frame that needs an answer.
struct Exchange {
    target: Target,
    call_id: u64,
    outbox: Outbox,
}

impl Exchange {
    async fn answer(&self, body: Body) {
        let Target {
            shard_id,
            replica_id,
        } = self.target;
        let frame = pb::LinkFrame {
            shard_id,
            replica_id,
            call_id: self.call_id,
            body: Some(body),
        };
        // If the link has broken, nobody is waiting for the answer.
        let _ = self.outbox.send(frame).await;
    }

    /// Returns the addressed replica, and the highest term that a message to it may have.
    fn replica(&self, groups: &Groups, may_begin: bool) -> Result<(Arc<Shard>, u64), Body> {
        match groups.find(self.target, may_begin) {
            Found::Here(shard) => Ok((shard.clone(), shard.term().saturating_add(TERM_AHEAD_MAX))),
            Found::Gone => Err(Body::Gone(pb::Blank {})),
            Found::NotHere(problem) => Err(Body::Failed(problem)),
        }
    }

    /// Passes a request to its stream. The first request of a call opens the stream.
    async fn append(
        self,
        peers: &Peers,
        groups: &Arc<Groups>,
        request: pb::AppendRequest,
        appends: &mut HashMap<u64, AppendStream>,
    ) {
        let silent = request.silent;
        let request = match append_from_pb(request) {
            Ok(request) => Appended { request, silent },
            Err(error) => return self.answer(Body::Failed(error.to_string())).await,
        };
        let call_id = self.call_id;
        if let Err(problem) = check_entries(peers, groups, self.target, &request.request) {
            appends.remove(&call_id);
            return self.answer(Body::Failed(problem)).await;
        }
        let term = request.request.vote.leader_id().term;
        let stream = match appends.get(&call_id) {
            Some(stream) => stream,
            None => match self.replica(groups, true) {
                Ok((shard, term_max)) => {
                    appends.retain(|_, stream| !stream.requests.is_closed());
                    if appends.len() >= APPEND_STREAMS_MAX {
                        let problem = format!(
                            "{APPEND_STREAMS_MAX} append streams are open, which is the limit"
                        );
                        return self.answer(Body::Failed(problem)).await;
                    }
                    if term > term_max {
                        return self.answer(far_ahead(term)).await;
                    }
                    let (requests, receiver) = mpsc::channel(2 * APPENDS_IN_FLIGHT);
                    tokio::spawn(run_appends(
                        shard.group().clone(),
                        shard.lease().clone(),
                        receiver,
                        self,
                    ));
                    appends
                        .entry(call_id)
                        .or_insert(AppendStream { requests, term_max })
                }
                Err(answer) => return self.answer(answer).await,
            },
        };
        // If a request cannot be queued, end the stream, so that the sender opens another. The
        // queue is full if the sender exceeded its window, and closed if the stream has ended with
        // an error, which is on its way to the sender. A lost commit notice (`silent`) does no
        // harm, since heartbeats also carry the commit index.
        if term > stream.term_max || (stream.requests.try_send(request).is_err() && !silent) {
            appends.remove(&call_id);
        }
    }

    async fn answer_one(self, groups: Arc<Groups>, body: Body) {
        // A leader that hands over its leadership has given up its lease.
        let challenges_leader = matches!(&body, Body::Vote(request) if !request.leader_transfer);
        // A candidate may start a replica, too. A new shard may need the vote of one whose parent
        // has passed the split by a snapshot.
        let may_begin = matches!(body, Body::Heartbeat(_))
            || challenges_leader && groups.has_room_for(self.target);
        let answer = match self.replica(&groups, may_begin) {
            Ok(_) if challenges_leader && !groups.may_vote() => {
                Body::Failed("this node restarted a moment ago and does not vote yet".to_owned())
            }
            Ok((_, term_max)) if term_of(&body) > term_max => far_ahead(term_of(&body)),
            Ok((shard, _)) if challenges_leader && shard.sleep().has_leader() => {
                Body::Failed("the shard has a leader, which is idle".to_owned())
            }
            Ok((shard, _)) => answer_one(&shard, body).await.unwrap_or_else(Body::Failed),
            Err(answer) => answer,
        };
        self.answer(answer).await;
    }
}

fn vote_of(body: &Body) -> Option<&pb::Vote> {
    match body {
        Body::Vote(request) => request.vote.as_ref(),
        Body::Append(request) | Body::Heartbeat(request) => request.vote.as_ref(),
        Body::TransferLeader(request) => request.from_leader.as_ref(),
        _ => None,
    }
}

fn term_of(body: &Body) -> u64 {
    vote_of(body).map_or(0, |vote| vote.term)
}

/// Whether all replicas in whose name a frame is sent may be on the sending node.
fn speaks_for_itself(groups: &Groups, node_id: u64, shard_id: u32, body: &Body) -> bool {
    let may_be_its = |shard_id, replica_id| {
        groups
            .get(shard_id)
            .is_none_or(|shard| shard.may_be_on(replica_id, node_id))
    };
    match body {
        Body::ConfirmLeader(claimed) | Body::SharedHeartbeat(claimed) => claimed
            .leaderships
            .iter()
            .all(|claim| may_be_its(claim.shard_id, claim.replica_id)),
        _ => vote_of(body).is_none_or(|vote| may_be_its(shard_id, vote.replica_id)),
    }
}

fn far_ahead(term: u64) -> Body {
    Body::Failed(format!("term {term} is more than {TERM_AHEAD_MAX} ahead"))
}

async fn run_appends(
    group: Group,
    lease: Arc<Lease>,
    requests: mpsc::Receiver<Appended>,
    asked: Exchange,
) {
    // Results arrive in the order of their requests, so the front of this queue shows whether the
    // next result belongs to a silent request.
    let silent: Arc<Mutex<VecDeque<bool>>> = Arc::default();
    let asks = silent.clone();
    let requests = Box::pin(ReceiverStream::new(requests).map(
        move |Appended { request, silent }| {
            lease.renew();
            asks.lock().push_back(silent);
            request
        },
    ));
    let mut results = Box::pin(group.stream_append(requests));
    while let Some(result) = results.next().await {
        let silent = silent.lock().pop_front().unwrap_or(false);
        match result {
            Ok(Ok(_)) if silent => {}
            Ok(result) => {
                asked
                    .answer(Body::AppendResponse(append_result_to_pb(result)))
                    .await
            }
            Err(fatal) => return asked.answer(Body::Failed(fatal.to_string())).await,
        }
    }
    asked.answer(Body::AppendEnd(pb::Blank {})).await;
}

/// Returns the vote of the leader that has handed over to this candidate, if this replica follows
/// that leader.
///
/// Our message only says that there was a hand-over. But its target stands in the very next term,
/// and a term has only one leader.
async fn transferring_leader(group: &Group, candidate: Vote) -> Result<Option<Vote>, String> {
    let own = group
        .with_raft_state(|state| *state.vote_ref())
        .await
        .map_err(text)?;
    let follows_predecessor =
        own.is_committed() && own.leader_id().term + 1 == candidate.leader_id().term;
    Ok(follows_predecessor.then_some(own))
}

async fn answer_one(shard: &Shard, body: Body) -> Result<Body, String> {
    let group = shard.group();
    match body {
        Body::Heartbeat(request) => {
            let request = append_from_pb(request).map_err(text)?;
            shard.check_history(&request)?;
            shard.lease().renew();
            let response = group.append_entries(request).await.map_err(text)?;
            Ok(Body::HeartbeatResponse(append_result_to_pb(response)))
        }
        Body::Vote(request) => {
            let pre_vote = request.pre_vote;
            let is_transfer = request.leader_transfer;
            let vote = required_vote(&request.vote, "VoteRequest").map_err(text)?;
            let last = checked_log_id(&request.last_log_id, vote.leader_id().term, "VoteRequest")
                .map_err(text)?;
            let leadership_transfer_from = if is_transfer {
                transferring_leader(group, vote).await?
            } else {
                None
            };
            let request = VoteRequest {
                vote,
                last_log_id: last,
                leadership_transfer_from,
            };
            let response = if pre_vote {
                group.pre_vote(request).await
            } else {
                group.vote(request).await
            }
            .map_err(text)?;
            let mut granted = response.vote_granted;
            if granted && !is_transfer {
                let heard = shard.lease().renewed();
                shard.lease().until_expired().await;
                // After a false alarm (see `failover`), openraft grants pre-votes although it still
                // hears from the leader.
                granted = !pre_vote || shard.lease().renewed() == heard;
            }
            Ok(Body::VoteResponse(pb::VoteResponse {
                vote: Some(vote_to_pb(&response.vote)),
                last_log_id: response.last_log_id.as_ref().map(log_id_to_pb),
                granted,
            }))
        }
        Body::TransferLeader(request) => {
            let from =
                required_vote(&request.from_leader, "TransferLeaderRequest").map_err(text)?;
            let last = checked_log_id(
                &request.last_log_id,
                from.leader_id().term,
                "TransferLeaderRequest",
            )
            .map_err(text)?;
            let request = TransferLeaderRequest::new(from, request.to_replica_id, last);
            let refused = match group.handle_transfer_leader(request).await.map_err(text)? {
                Ok(()) => String::new(),
                Err(error) => error.to_string(),
            };
            Ok(Body::TransferLeaderResponse(pb::TransferLeaderResponse {
                refused,
            }))
        }
        _ => Err(Malformed::new("LinkFrame", "not a request").to_string()),
    }
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
