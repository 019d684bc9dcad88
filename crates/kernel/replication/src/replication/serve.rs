//! The receiving end of a link: answers peers' requests to this node's groups.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;

use cirrus_proto::internal::v1 as pb;
use cirrus_proto::internal::v1::link_frame::Body;
use futures::StreamExt as _;
use openraft::raft::{TransferLeaderError, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use crate::errors::{Malformed, text};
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
        Err(_) => {
            return tracing::warn!(
                "timed out opening a connection from another node, which will reconnect; if this \
             repeats, check the network"
            );
        }
    };

    tracing::debug!(peer = %peer.node, "serving a link");
    let (reader, writer) = tokio::io::split(stream);
    let (outbox, answers) = outbox();
    let incoming = MessageReader::new(reader);
    let problem = tokio::select! {
        written = wire::write_messages(writer, answers) => written.err(),
        () = report_leadership(&peers, peer.node.node_id, outbox.clone()) => None,
        read = serve_frames(&peers, groups, &peer, certified_id, incoming, outbox) => read.err(),
    };
    tracing::debug!(
        peer = %peer.node,
        problem = problem.map(tracing::field::display),
        "a link that was served ended"
    );
}

/// Sends a ping whenever this node gains or loses a leadership, until the link breaks.
async fn report_leadership(peers: &Peers, to: u64, outbox: Outbox) {
    let mut leaderships = peers.leaders().own();
    while leaderships.changed().await.is_ok() {
        let frame = pb::LinkFrame {
            call_id: UNASKED_CALL_ID,
            body: Some(Body::Ping(Box::new(peers.ping_to(to)))),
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
    if let Some(certified_id) = certified_id
        && certified_id != stated_id
    {
        return Err(format!(
            "the caller says that it is node {stated_id}, but has the certificate of node \
             {certified_id}; give each node its own certificate"
        ));
    }

    peers.note_if_foreign(&greeting);
    if opening.to_node_id != own.node_id {
        return Err(format!("this is {own}, not node {}", opening.to_node_id));
    }
    if opening.to_incarnation != own.incarnation.to_bytes() {
        return Err(format!(
            "{own} has restarted without its earlier data; check /readyz on that node"
        ));
    }
    peers.admit(&greeting)
}

/// Reads a peer's frames, and answers them or passes them on, until the link ends.
async fn serve_frames<R: AsyncRead + Unpin>(
    peers: &Peers,
    groups: Arc<Groups>,
    peer: &Caller,
    certified_id: Option<u64>,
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
            let exchange = Exchange {
                target,
                call_id: frame.call_id,
                outbox: outbox.clone(),
            };
            if let (Some(node_id), Some(body)) = (certified_id, &frame.body)
                && !speaks_for_itself(&groups, node_id, frame.shard_id, body)
            {
                return Err(io::Error::other(format!(
                    "node {node_id} sent a message for another node's replica"
                )));
            }

            match frame.body {
                Some(Body::Append(request)) => {
                    exchange.append(peers, &groups, request, &mut appends).await;
                }
                Some(Body::AppendEnd(_)) => {
                    appends.remove(&frame.call_id);
                }
                Some(Body::Ping(ping)) => {
                    if !peers.is_still_admitted(peer) {
                        return Err(io::Error::other("the node has restarted"));
                    }
                    listener.note_report(&ping);
                    let peer_id = peer.node.node_id;
                    exchange
                        .answer(Body::Ping(Box::new(peers.ping_to(peer_id))))
                        .await;
                }
                Some(Body::ConfirmLeader(claimed)) => {
                    let confirmed = groups.confirmed(&claimed);
                    exchange.answer(confirmation(confirmed)).await;
                }
                Some(Body::SharedHeartbeat(claimed)) => {
                    let confirmed = groups.follow_idle(&claimed);
                    exchange.answer(confirmation(confirmed)).await;
                }
                // These requests wait for their group, which must not hold up the link.
                Some(body) => {
                    tokio::spawn(exchange.answer_request(groups.clone(), body));
                }
                None => {}
            }
        }
    }
    Ok(())
}

fn confirmation(confirmed: Vec<pb::ConfirmedLeadership>) -> Body {
    Body::ConfirmLeaderResponse(pb::ConfirmLeaderResponse { confirmed })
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
    let bytes = entry_bytes(request) as u64;
    if peers.space().refuses_entries(bytes, is_needed) {
        return Err("the follower's disk is nearly full".to_owned());
    }

    // A request for a replica that is not here, or with an absurd term, is refused later. It must
    // have no effect here, since a failed check makes the replica leave its group.
    let Some(shard) = shard else {
        return Ok(());
    };
    if shard.replica_id() != target.replica_id {
        return Ok(());
    }
    let terms_ahead = request.vote.leader_id().term.saturating_sub(shard.term());
    if terms_ahead > TERM_AHEAD_MAX {
        return Ok(());
    }
    shard.check_history(request)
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

/// The running replica to which a frame is sent.
struct Replica {
    shard: Arc<Shard>,
    /// The highest term that a message to it may have.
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

    /// Returns the addressed replica, or the answer that says why it is not here. With `may_begin`,
    /// the node is asked to start a missing one.
    fn replica(&self, groups: &Groups, may_begin: bool) -> Result<Replica, Body> {
        match groups.find(self.target, may_begin) {
            Found::Here(shard) => {
                let term_max = shard.term().saturating_add(TERM_AHEAD_MAX);
                Ok(Replica { shard, term_max })
            }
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
        let call_id = self.call_id;
        let silent = request.silent;
        let request = match append_from_pb(request) {
            Ok(request) => request,
            Err(error) => return self.answer(Body::Failed(error.to_string())).await,
        };
        if let Err(problem) = check_entries(peers, groups, self.target, &request) {
            appends.remove(&call_id);
            return self.answer(Body::Failed(problem)).await;
        }

        let term = request.vote.leader_id().term;
        let stream = match appends.get(&call_id) {
            Some(stream) => stream,
            None => match self.admit_stream(groups, term, appends) {
                Ok(replica) => {
                    let stream = self.open_stream(&replica);
                    appends.entry(call_id).or_insert(stream)
                }
                Err(refusal) => return self.answer(refusal).await,
            },
        };
        if term > stream.term_max {
            appends.remove(&call_id);
            return;
        }

        // If a request cannot be queued, end the stream, so that the sender opens another. The
        // queue is full if the sender exceeded its window, and closed if the stream has ended with
        // an error, which is on its way to the sender. A lost commit notice (`silent`) does no
        // harm, since heartbeats also carry the commit index.
        let appended = Appended { request, silent };
        let is_queued = stream.requests.try_send(appended).is_ok();
        if !is_queued && !silent {
            appends.remove(&call_id);
        }
    }

    /// Returns the replica to which a leader in `term` may open one more stream, or the answer that
    /// refuses it. Forgets the streams that have ended, so that they do not count.
    fn admit_stream(
        &self,
        groups: &Groups,
        term: u64,
        appends: &mut HashMap<u64, AppendStream>,
    ) -> Result<Replica, Body> {
        let may_begin = true;
        let replica = self.replica(groups, may_begin)?;

        appends.retain(|_, stream| !stream.requests.is_closed());
        if appends.len() >= APPEND_STREAMS_MAX {
            return Err(Body::Failed(format!(
                "{APPEND_STREAMS_MAX} append streams are open, which is the limit"
            )));
        }
        if term > replica.term_max {
            return Err(far_ahead(term));
        }
        Ok(replica)
    }

    /// Starts the task that passes this call's requests to the replica, and answers them.
    fn open_stream(self, replica: &Replica) -> AppendStream {
        let (requests, receiver) = mpsc::channel(2 * APPENDS_IN_FLIGHT);
        let group = replica.shard.group().clone();
        let lease = replica.shard.lease().clone();
        tokio::spawn(run_appends(group, lease, receiver, self));
        AppendStream {
            requests,
            term_max: replica.term_max,
        }
    }

    /// Answers a heartbeat, a request for a vote, or a transfer of leadership.
    async fn answer_request(self, groups: Arc<Groups>, body: Body) {
        // A heartbeat may start a missing replica, and so may a request for a vote. After a split,
        // the new shard may need the vote of a node that never created its replica, because its
        // replica of the parent shard skipped the split by installing a snapshot.
        let is_heartbeat = matches!(body, Body::Heartbeat(_));
        let may_begin =
            is_heartbeat || (challenges_leader(&body) && groups.has_room_for(self.target));

        let answer = match self.replica(&groups, may_begin) {
            Ok(replica) => match refusal_of(&groups, &replica, &body) {
                Some(refusal) => refusal,
                None => ask_group(&replica.shard, body)
                    .await
                    .unwrap_or_else(Body::Failed),
            },
            Err(refusal) => refusal,
        };
        self.answer(answer).await;
    }
}

/// Whether this asks for a vote against a leader that may still hold its lease. A leader that hands
/// over its leadership has given up its lease.
fn challenges_leader(body: &Body) -> bool {
    matches!(body, Body::Vote(request) if !request.leader_transfer)
}

/// Returns the answer to a request that the replica's group must not see.
fn refusal_of(groups: &Groups, replica: &Replica, body: &Body) -> Option<Body> {
    let is_challenge = challenges_leader(body);
    if is_challenge && !groups.may_vote() {
        let problem = "this node restarted a moment ago and does not vote yet";
        return Some(Body::Failed(problem.to_owned()));
    }
    let term = term_of(body);
    if term > replica.term_max {
        return Some(far_ahead(term));
    }
    // openraft does not see shared heartbeats, so it would take an idle leader for gone.
    if is_challenge && replica.shard.sleep().has_leader() {
        let problem = "the shard has a leader, which is idle";
        return Some(Body::Failed(problem.to_owned()));
    }
    None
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

/// Guards against a node that impersonates another node's replica. Returns false if the frame is
/// sent in the name of a replica that is known to be on another node than `node_id`.
fn speaks_for_itself(groups: &Groups, node_id: u64, shard_id: u32, body: &Body) -> bool {
    // Without a replica of the shard, this node does not know where its members are.
    let may_be_on_sender = |shard_id, replica_id| {
        groups
            .get(shard_id)
            .is_none_or(|shard| shard.may_be_on(replica_id, node_id))
    };
    match body {
        Body::ConfirmLeader(claimed) | Body::SharedHeartbeat(claimed) => claimed
            .leaderships
            .iter()
            .all(|claim| may_be_on_sender(claim.shard_id, claim.replica_id)),
        _ => vote_of(body).is_none_or(|vote| may_be_on_sender(shard_id, vote.replica_id)),
    }
}

fn far_ahead(term: u64) -> Body {
    Body::Failed(format!("term {term} is more than {TERM_AHEAD_MAX} ahead"))
}

/// Passes the requests of an append stream to the group, and sends its results back, until the
/// stream ends or the group fails.
async fn run_appends(
    group: Group,
    lease: Arc<Lease>,
    requests: mpsc::Receiver<Appended>,
    exchange: Exchange,
) {
    // Results arrive in the order of their requests, so the front of this queue shows whether the
    // next result belongs to a silent request.
    let silent_flags: Arc<Mutex<VecDeque<bool>>> = Arc::default();
    let pushed_flags = silent_flags.clone();
    let pass_to_group = move |appended: Appended| {
        lease.renew();
        pushed_flags.lock().push_back(appended.silent);
        appended.request
    };
    let requests = Box::pin(ReceiverStream::new(requests).map(pass_to_group));

    let mut results = Box::pin(group.stream_append(requests));
    while let Some(result) = results.next().await {
        let is_silent = silent_flags.lock().pop_front().unwrap_or(false);
        match result {
            // A silent request is answered only if it is refused.
            Ok(Ok(_)) if is_silent => {}
            Ok(result) => {
                let response = append_result_to_pb(result);
                exchange.answer(Body::AppendResponse(response)).await;
            }
            Err(fatal) => return exchange.answer(Body::Failed(fatal.to_string())).await,
        }
    }
    exchange.answer(Body::AppendEnd(pb::Blank {})).await;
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

/// Passes a request to the replica's group, and returns the group's answer.
async fn ask_group(shard: &Shard, body: Body) -> Result<Body, String> {
    let group = shard.group();
    match body {
        Body::Heartbeat(request) => {
            metrics::counter!("cirrus_group_heartbeats_total").increment(1);
            let request = append_from_pb(request).map_err(text)?;
            shard.check_history(&request)?;
            shard.lease().renew();
            let response = group.append_entries(request).await.map_err(text)?;
            Ok(Body::HeartbeatResponse(append_result_to_pb(response)))
        }
        Body::Vote(request) => ask_for_vote(shard, request).await,
        Body::TransferLeader(request) => transfer_leader(shard, request).await,
        _ => Err(Malformed::new("LinkFrame", "not a request").to_string()),
    }
}

/// Asks the group for a vote or a pre-vote. One that it grants is held back until the old leader's
/// lease has expired, unless that leader has handed over.
async fn ask_for_vote(shard: &Shard, request: pb::VoteRequest) -> Result<Body, String> {
    let group = shard.group();
    let is_pre_vote = request.pre_vote;
    let is_transfer = request.leader_transfer;
    let vote = required_vote(&request.vote, "VoteRequest").map_err(text)?;
    let term = vote.leader_id().term;
    let last_log_id = checked_log_id(&request.last_log_id, term, "VoteRequest").map_err(text)?;
    let leadership_transfer_from = if is_transfer {
        transferring_leader(group, vote).await?
    } else {
        None
    };

    let raft_request = VoteRequest {
        vote,
        last_log_id,
        leadership_transfer_from,
    };
    let arrived_during_election = !shard.elections().may_grant_pre_votes();
    let response = if is_pre_vote {
        group.pre_vote(raft_request).await.map_err(text)?
    } else {
        group.vote(raft_request).await.map_err(text)?
    };

    let mut granted = response.vote_granted;
    if granted && !is_transfer {
        let last_heard = shard.lease().renewed();
        shard.lease().until_expired().await;
        // After a false alarm (see `failover`), openraft grants pre-votes although it still hears
        // from the leader.
        if is_pre_vote && shard.lease().renewed() != last_heard {
            granted = false;
        }
    }

    if granted && is_pre_vote {
        let elections = shard.elections();
        if arrived_during_election || !elections.may_grant_pre_votes() {
            granted = false;
        } else {
            elections.note_pre_vote_granted(vote.leader_id().voted_for);
        }
    }

    Ok(Body::VoteResponse(pb::VoteResponse {
        vote: Some(vote_to_pb(&response.vote)),
        last_log_id: response.last_log_id.as_ref().map(log_id_to_pb),
        granted,
    }))
}

/// Tells the group that its leader hands over its leadership.
async fn transfer_leader(
    shard: &Shard,
    request: pb::TransferLeaderRequest,
) -> Result<Body, String> {
    let message_name = "TransferLeaderRequest";
    let from = required_vote(&request.from_leader, message_name).map_err(text)?;
    let term = from.leader_id().term;
    let last_log_id = checked_log_id(&request.last_log_id, term, message_name).map_err(text)?;

    let elections = shard.elections();
    let pace = match shard.node_of(request.to_replica_id) {
        Some(node_id) => elections.pace_of_transfer(node_id),
        None => elections.pace(),
    };
    if shard.holds_to(from.leader_id().voted_for, term) {
        elections.note_transfer(request.to_replica_id, pace);
    }

    // The target must have the leader's last entries on its disk. Each attempt waits one election
    // timeout for that, which is too short for a slow disk.
    let gives_up_at = Instant::now() + pace.step();
    let refused = loop {
        let transfer = TransferLeaderRequest::new(from, request.to_replica_id, last_log_id);
        let outcome = shard.group().handle_transfer_leader(transfer).await;
        match outcome.map_err(text)? {
            // An empty reason means that the transfer is accepted.
            Ok(()) => break String::new(),
            Err(TransferLeaderError::LogNotFlushed { .. }) if Instant::now() < gives_up_at => {}
            Err(error) => break error.to_string(),
        }
    };
    Ok(Body::TransferLeaderResponse(pb::TransferLeaderResponse {
        refused,
    }))
}
