//! An open pipeline. It is a stream of answers, and polling it also reads requests and runs them.
//!
//! Neither the stream nor a request for keys needs its own task. gRPC polls the stream, and each
//! poll collects all finished answers. Answers to commands that were committed together are
//! therefore sent in one frame. Commands keep the order in which they were read, since starting a
//! command puts it into its shard's mailbox immediately.
//!
//! While answers wait to be sent, or too many requests are running, no request is read. As a
//! result, flow control slows down a client that does not read its answers.

mod across_shards;
mod reading;
mod relayed;
mod splits;

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cirrus_evaluator::Turn;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{PipelineRequest, PipelineResponse, SlotRange};
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_replication::Recipient;
use cirrus_routing::Opening;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};

use self::reading::Queued;
use super::barriers::Barriers;
use super::in_flight::InFlight;
use super::lane::{Access, Lane, Runner, Step};
use super::relay::Relay;
use super::translate::{Arrival, METRICS, Operation, response_of_failure};
use super::unordered::{Served, UnorderedRequest};
use crate::memory::requests::{Decoded, RequestPermit};
use crate::observation::OK;
use crate::streams::Messages;

/// Maximum number of requests that are read before answers are collected again.
const READ_AT_ONCE: usize = 256;
/// Maximum size of the finished answers that wait for the client, in bytes. The last answer may
/// exceed this limit.
const READY_BYTES_MAX: usize = 256 * 1024;
/// How long requests to a shard without a leader wait before they are tried again. This is repeated
/// until their deadline.
const LEADER_PAUSE: Duration = Duration::from_millis(25);
/// If there is no room for answers, how long the pipeline waits before it checks again.
const ROOM_PAUSE: Duration = Duration::from_millis(10);

/// The operations that a pipeline needs from its node.
pub(super) trait Routing: Send + Unpin + 'static {
    /// Returns who sends the requests.
    fn caller(&self) -> &Caller;
    /// Validates an operation that has just arrived, decides whether the caller may send it, and
    /// returns its shard.
    fn check(&self, operation: &Operation) -> Result<u32, Failure>;
    /// Returns the shard to which a checked operation belongs now.
    fn route(&self, operation: &Operation) -> Result<u32, Failure>;
    /// Returns the number of shards in the map that [`Routing::route`] uses.
    fn shard_count(&self) -> u32;
    /// Returns that map, once the node has one.
    fn map(&self) -> Option<Arc<ShardMap>>;
    /// Whether a shard without a leader may soon have one.
    fn awaits_leader(&self, shard_id: u32) -> bool;
    /// Whether there is room for more answers that wait for the client.
    fn has_room(&self) -> bool;
    /// Whether the caller has not used up its share of the node.
    fn has_share(&self) -> bool;
    /// Returns how many of the caller's requests and pipelines wait for that share.
    fn waiting(&self) -> usize;
    /// Joins the queue for the caller's share. The future completes when it is this pipeline's
    /// turn.
    fn queue_for_turn(&self) -> BoxFuture<'static, Turn>;
    /// Logs a request that has been answered, if it was slow.
    fn log_if_slow(&self, operation: &Operation, took: Duration, response: &Response);
    /// Serves a request that keeps no order, on whichever node leads its shard.
    fn serve(&self, request: UnorderedRequest, memory: RequestPermit)
    -> BoxFuture<'static, Served>;
    /// Opens a pipeline to another node.
    fn open(
        &self,
        leader: &Recipient,
        requests: mpsc::UnboundedReceiver<PipelineRequest>,
    ) -> Opening<PipelineResponse>;
}

/// A request for keys that has not been answered.
#[derive(Debug)]
pub(super) struct Pending {
    number: u64,
    /// The id that the client has chosen.
    id: u64,
    pub(super) shard_id: u32,
    /// From the lowest slot that the request names to the highest.
    span: SlotRange,
    /// The index in [`METRICS`].
    kind: usize,
    size: usize,
    started: Instant,
    /// `None` for a read that may overtake other requests, and so enters no lane.
    access: Option<Access>,
    /// Each attempt runs a clone, which shares its memory with this one.
    pub(super) operation: Operation,
    _memory: RequestPermit,
}

/// A request to run on this node.
pub(super) struct Job {
    pub(super) pending: Pending,
    /// Where the request must run to keep its order. `None` for a read that may overtake other
    /// requests. Such a read may also be forwarded.
    pub(super) runner: Option<Runner>,
    pub(super) deadline: Instant,
}

impl Job {
    /// Returns the request's name in spans.
    pub(super) fn rpc(&self) -> &'static str {
        METRICS[self.pending.kind].name()
    }
}

/// The result of a job.
pub(super) struct Outcome {
    pub(super) pending: Pending,
    pub(super) runner: Option<Runner>,
    pub(super) result: Result<Response, Failure>,
}

/// The limits of one pipeline.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    pub(super) requests: usize,
    pub(super) bytes: usize,
    pub(super) deadline: Duration,
    /// Whether requests may be sent to other nodes.
    pub(super) may_relay: bool,
}

/// An open pipeline. `R` starts a job, and returns its future `F`.
pub(super) struct OpenPipeline<S, R, F> {
    requests: Messages<Decoded<PipelineRequest>>,
    shards: S,
    run: R,
    bounds: Bounds,
    stopping: BoxFuture<'static, ()>,
    /// Why no more requests are read. `None` while the pipeline reads requests.
    closed: Option<Closed>,
    /// Nothing more is read until this request has had its turn.
    queued: Option<Box<Queued>>,
    running: FuturesUnordered<F>,
    unordered: InFlight,
    /// The lanes by shard id. A list is sufficient, since the ids are small and dense.
    lanes: Vec<Lane<Pending>>,
    /// The requests with keys of several shards, and those that wait behind them before they enter
    /// their lanes.
    barriers: Barriers<Pending>,
    /// The map by which the requests in the lanes were routed.
    map: Option<Arc<ShardMap>>,
    /// Requests that wait until the lanes of the shards that were split are empty.
    held: Vec<Pending>,
    /// The number of shards in a newer map that another node has, and until when paused lanes wait
    /// for that map.
    awaited_map: Option<(u32, Instant)>,
    relays: HashMap<Recipient, Relay<Pending>>,
    /// The shards whose lanes are paused until `pause` ends.
    paused: Vec<u32>,
    pause: Option<Pin<Box<Sleep>>>,
    /// The pause before the pipeline checks again whether there is room for answers.
    room_pause: Option<Pin<Box<Sleep>>>,
    ready: VecDeque<PipelineResponse>,
    /// Total size of the values in `ready`, in bytes.
    ready_bytes: usize,
    next_number: u64,
    /// The number of requests for keys that have not been answered.
    in_flight: usize,
    in_flight_bytes: usize,
}

enum Closed {
    /// The client has closed its stream of requests.
    ByClient,
    /// The stream ends with this failure.
    With(Failure),
    /// The stream has ended.
    Answered,
}

impl<S, R, F> OpenPipeline<S, R, F>
where
    S: Routing,
    R: Fn(Job) -> F,
    F: Future<Output = Outcome>,
{
    pub(super) fn new(
        requests: Messages<Decoded<PipelineRequest>>,
        shards: S,
        run: R,
        bounds: Bounds,
        stopping: BoxFuture<'static, ()>,
    ) -> Self {
        OpenPipeline {
            requests,
            map: shards.map(),
            held: Vec::new(),
            awaited_map: None,
            shards,
            run,
            bounds,
            stopping,
            closed: None,
            queued: None,
            running: FuturesUnordered::new(),
            unordered: InFlight::default(),
            lanes: Vec::new(),
            barriers: Barriers::default(),
            relays: HashMap::new(),
            paused: Vec::new(),
            pause: None,
            room_pause: None,
            ready: VecDeque::new(),
            ready_bytes: 0,
            next_number: 0,
            in_flight: 0,
            in_flight_bytes: 0,
        }
    }

    /// Sends a request that has just been read on its way, or refuses it.
    fn accept(&mut self, decoded: Decoded<PipelineRequest>, now: Instant) {
        let id = decoded.message.id;
        match Arrival::of(self.shards.caller(), decoded.message) {
            Ok(Arrival::Keys(operation)) => self.accept_keys(id, operation, decoded.permit, now),
            Ok(Arrival::Unordered(request)) => {
                let request_bytes = request.request.encoded_len();
                let serving = self.shards.serve(request, decoded.permit);
                self.unordered.start(id, request_bytes, serving);
            }
            Err(failure) => self.refuse(id, failure),
        }
    }

    /// Checks a request for keys, and passes it to its lane or refuses it.
    fn accept_keys(&mut self, id: u64, operation: Operation, memory: RequestPermit, now: Instant) {
        let number = self.next_number;
        self.next_number += 1;

        let shard_id = match self.shards.check(&operation) {
            Ok(shard_id) => shard_id,
            Err(failure) => {
                METRICS[operation.kind()].record(failure.code().into(), Duration::ZERO);
                return self.refuse(id, failure);
            }
        };

        if let Operation::Command(command) = &operation {
            memory.extend_to(command);
        }
        let pending = Pending {
            number,
            id,
            shard_id,
            span: operation.slot_span(),
            kind: operation.kind(),
            size: operation.size(),
            started: now,
            access: operation.access(),
            operation,
            _memory: memory,
        };
        self.in_flight += 1;
        self.in_flight_bytes += pending.size;
        self.admit(pending);
    }

    fn unanswered_count(&self) -> usize {
        self.in_flight + self.unordered.len()
    }

    /// Whether the unanswered requests have reached one of the pipeline's limits.
    fn is_full(&self) -> bool {
        let bytes = self.in_flight_bytes + self.unordered.request_bytes();
        self.unanswered_count() >= self.bounds.requests || bytes >= self.bounds.bytes
    }

    /// Answers a request that has never been in flight.
    fn refuse(&mut self, id: u64, failure: Failure) {
        let response = Some(response_of_failure(failure));
        self.ready.push_back(PipelineResponse {
            id,
            response,
            leader_address: String::new(),
        });
    }

    fn lane(&mut self, shard_id: u32) -> &mut Lane<Pending> {
        let index = shard_id as usize;
        if self.lanes.len() <= index {
            self.lanes.resize_with(index + 1, Lane::default);
        }
        &mut self.lanes[index]
    }

    /// Starts all requests in a shard's lane that need not wait. Those that a split has moved to
    /// another shard are held instead.
    fn advance(&mut self, shard_id: u32) {
        while let Some(step) = self.lane(shard_id).next() {
            match step {
                Step::Run(runner, pending) => self.run(Some(runner), pending),
                Step::Relay(_, pending) if self.has_moved(&pending) => self.hold(None, pending),
                Step::Relay(leader, pending) => self.relay(leader, pending),
                Step::Overtaken(pending) if self.has_moved(&pending) => self.held.push(pending),
                Step::Overtaken(pending) => self.answer_overtaken(pending),
            }
        }
    }

    fn run(&mut self, runner: Option<Runner>, pending: Pending) {
        let deadline = pending.started + self.bounds.deadline;
        self.running.push((self.run)(Job {
            pending,
            runner,
            deadline,
        }));
    }

    /// Returns whether there is room for answers. If not, the stream is polled again after a pause.
    fn poll_room(&mut self, context: &mut Context<'_>) -> bool {
        while !self.shards.has_room() {
            let pause = self
                .room_pause
                .get_or_insert_with(|| Box::pin(tokio::time::sleep(ROOM_PAUSE)));
            if pause.as_mut().poll(context).is_pending() {
                return false;
            }
            self.room_pause = None;
        }
        true
    }

    /// Collects the outcomes of requests that ran here. Returns whether there were any.
    fn collect_local(&mut self, context: &mut Context<'_>) -> bool {
        let mut progress = false;
        // Once the limit is reached, the remaining reads are not polled. They hold no values in
        // memory, since a read fetches its value only when it is polled.
        while self.ready_bytes < READY_BYTES_MAX
            && let Poll::Ready(Some(outcome)) = self.running.poll_next_unpin(context)
        {
            progress = true;
            self.settle(outcome);
        }
        progress
    }

    /// Handles the outcome of a request that ran here: answers the request, or arranges for another
    /// attempt. Then lets its lane go on.
    fn settle(&mut self, outcome: Outcome) {
        let Outcome {
            pending,
            runner,
            result,
        } = outcome;
        let shard_id = pending.shard_id;

        // A read that may overtake other requests is in no lane.
        let (Some(runner), Some(access)) = (runner, pending.access) else {
            return self.answer(pending, result.unwrap_or_else(response_of_failure));
        };

        let response = match result {
            Ok(response) => response,
            Err(failure) if failure.has_missed_leader() && self.has_moved(&pending) => {
                self.hold(Some(runner), pending);
                return self.advance(shard_id);
            }
            Err(failure) if self.may_try_again(&failure, &pending) => {
                let leader = leader_of(&failure);
                let leaderless = leader.is_none();
                let number = pending.number;
                let lane = self.lane(shard_id);
                match lane.refused(runner, number, access, pending, leader) {
                    // A later request has overtaken it, so it must not be sent again.
                    Err(pending) => self.answer(pending, response_of_failure(failure)),
                    Ok(()) if leaderless => self.pause(shard_id),
                    Ok(()) => {}
                }
                return self.advance(shard_id);
            }
            Err(failure) => response_of_failure(failure),
        };
        self.conclude(Some(runner), pending, response);
        self.advance(shard_id);
    }

    /// Takes a request out of its lane, and answers it. It has no `runner` if it was relayed.
    fn conclude(&mut self, runner: Option<Runner>, pending: Pending, response: Response) {
        let never_ran = [
            Reason::MailboxFull,
            Reason::DeadlineExceeded,
            Reason::QuotaExceeded,
        ];
        let lane = self.lane(pending.shard_id);
        match runner {
            // The request had no effect, so it is not recorded as having overtaken others.
            _ if is_refusal(&response) || has_reason(&response, &never_ran) => {
                lane.withdraw(runner)
            }
            Some(runner) => lane.answered(runner, pending.number, pending.span.last),
            None => lane.relay_answered(pending.number, pending.span.last),
        }
        self.answer(pending, response);
    }

    /// Whether a request that failed here may succeed on the shard's leader, either now or after an
    /// election.
    fn may_try_again(&self, failure: &Failure, pending: &Pending) -> bool {
        match failure.reason {
            Reason::NotLeader => self.bounds.may_relay && leader_of(failure).is_some(),
            Reason::NoLeader => self.may_wait(pending),
            _ => false,
        }
    }

    /// Whether a request has time for another pause, and its shard may soon have a leader.
    fn may_wait(&self, pending: &Pending) -> bool {
        pending.started.elapsed() + LEADER_PAUSE < self.bounds.deadline
            && self.shards.awaits_leader(pending.shard_id)
    }

    fn pause(&mut self, shard_id: u32) {
        if !self.paused.contains(&shard_id) {
            self.paused.push(shard_id);
        }
        self.pause
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(LEADER_PAUSE)));
    }

    /// Resumes the paused lanes if their pause is over. Returns whether it was.
    fn end_pause(&mut self, context: &mut Context<'_>) -> bool {
        let Some(pause) = &mut self.pause else {
            return false;
        };
        if pause.as_mut().poll(context).is_pending() {
            return false;
        }
        self.pause = None;
        for shard_id in std::mem::take(&mut self.paused) {
            // With its outdated map, this node would only be refused again.
            if self.awaits_map() {
                self.pause(shard_id);
                continue;
            }
            self.lane(shard_id).resume();
            self.advance(shard_id);
        }
        true
    }

    /// Queues the answer for the client, and frees the request's place in the pipeline.
    fn answer(&mut self, pending: Pending, mut response: Response) {
        self.add_shard_count(&mut response);
        let code = match &response {
            Response::Failure(failure) => failure.code,
            _ => OK,
        };
        let took = pending.started.elapsed();
        METRICS[pending.kind].record(code, took);
        self.shards.log_if_slow(&pending.operation, took, &response);

        self.barriers.lift(pending.number);
        self.in_flight -= 1;
        self.in_flight_bytes -= pending.size;

        self.ready_bytes += value_bytes(&response);
        self.ready.push_back(PipelineResponse {
            id: pending.id,
            response: Some(response),
            leader_address: String::new(),
        });
    }
}

/// Returns the size of the value that was read; 0 if the request was not a read.
fn value_bytes(response: &Response) -> usize {
    if let Response::Get(found) = response {
        found.value.len()
    } else {
        0
    }
}

impl<S, R, F> Stream for OpenPipeline<S, R, F>
where
    S: Routing,
    R: Fn(Job) -> F + Unpin,
    F: Future<Output = Outcome>,
{
    type Item = Result<PipelineResponse, Failure>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(response) = this.ready.pop_front() {
                this.ready_bytes -= response.response.as_ref().map_or(0, value_bytes);
                return Poll::Ready(Some(Ok(response)));
            }
            // These answers need no room. They take theirs already, and only sending frees it.
            if let Poll::Ready(answer) = this.unordered.poll_answer(context) {
                return Poll::Ready(Some(answer));
            }

            let mut progress = false;
            if this.poll_room(context) {
                progress |= this.collect_local(context);
                progress |= this.collect_relayed(context);
            }
            progress |= this.end_pause(context);
            progress |= this.release_held();
            // Send the answers before reading more requests.
            if this.ready.is_empty() {
                progress |= this.read(context);
            }
            if progress {
                this.pass_barriers();
            }

            if progress || !this.ready.is_empty() {
                continue;
            }
            if this.unanswered_count() > 0 || this.closed.is_none() {
                return Poll::Pending;
            }

            // Everything is answered. A failure is reported once, and then the stream ends.
            return Poll::Ready(match this.closed.replace(Closed::Answered) {
                Some(Closed::With(failure)) => Some(Err(failure)),
                _ => None,
            });
        }
    }
}

/// Returns the leader if the failure names it.
fn leader_of(failure: &Failure) -> Option<Recipient> {
    if failure.reason != Reason::NotLeader {
        return None;
    }
    Recipient::leader_in(failure)
}

/// Whether a node has turned the request away without effect, because it does not serve the shard.
fn is_refusal(response: &Response) -> bool {
    has_reason(
        response,
        &[Reason::NotLeader, Reason::NoLeader, Reason::ShuttingDown],
    )
}

fn has_reason(response: &Response, reasons: &[Reason]) -> bool {
    let Response::Failure(failure) = response else {
        return false;
    };
    reasons
        .iter()
        .any(|reason| reason.as_str() == failure.reason)
}
