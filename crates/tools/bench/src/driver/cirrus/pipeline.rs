//! `KeyValue.Pipeline`: many requests in flight, over one stream to each node that leads a shard.
//!
//! A client's streams share its window, which limits the number of requests in flight: an answer
//! from any node makes room for the next request to any node. If a stream breaks, its requests in
//! flight fail, and the next request opens it again. The queue in front of a stream needs no limit,
//! since the window already limits it.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use cirrus_client::{Client, Reason};
use cirrus_proto::Failure;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_proto::v1::pipeline_request::Request as Kind;
use cirrus_proto::v1::pipeline_response::Response as Outcome;
use cirrus_proto::v1::{CallRequest, GetRequest, PipelineRequest, PipelineResponse, PutRequest};
use futures::FutureExt as _;
use futures::stream::{SelectAll, Stream, StreamExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status};

use super::{Connection, code, require_applied};
use crate::cart;
use crate::driver::{Answer, grpc};
use crate::recorder::OperationError;
use crate::workload::Request;

/// One client of Cirrus, with a window of requests in flight.
pub(crate) struct Pipeline {
    /// Knows which node leads each shard.
    client: Client,
    lanes: Vec<Lane>,
    lane_of_address: HashMap<String, usize>,
    answers: SelectAll<Pin<Box<dyn Stream<Item = Arrival> + Send>>>,
    /// By request id.
    in_flight: Vec<Option<InFlight>>,
    /// Requests that failed without an answer, for example because their stream broke.
    failed: VecDeque<(usize, OperationError)>,
    /// Picks the lane (modulo the number of lanes) while a shard's leader is unknown. Any node
    /// forwards the request to the leader.
    fallback: usize,
    /// Total CPU time of all calls, as reported in their answers, in microseconds.
    script_us: Arc<AtomicU64>,
}

/// Checks the result of a call.
type ResultCheck = fn(&[u8]) -> Result<(), OperationError>;

const ANY_RESULT: ResultCheck = |_| Ok(());

#[derive(Clone, Copy)]
struct InFlight {
    lane: usize,
    check: ResultCheck,
}

/// A request in the form in which a pipeline sends it.
struct Prepared {
    /// Determines the request's shard.
    key: Bytes,
    kind: Kind,
    check: ResultCheck,
}

impl Prepared {
    /// Returns `None` for a request that a pipeline cannot carry.
    fn of(request: Request) -> Option<Prepared> {
        let plain = |key: Bytes, kind: Kind| Prepared {
            key,
            kind,
            check: ANY_RESULT,
        };
        let call = |call: CallRequest, check: ResultCheck| Prepared {
            key: call.key.clone(),
            kind: Kind::Call(call),
            check,
        };

        Some(match request {
            Request::Put { key, value } => {
                let put = PutRequest {
                    key,
                    value,
                    ..PutRequest::default()
                };
                plain(put.key.clone(), Kind::Put(put))
            }
            Request::Get { key } => {
                let get = GetRequest {
                    key,
                    ..GetRequest::default()
                };
                plain(get.key.clone(), Kind::Get(get))
            }
            Request::Call { key } => call(code::increment(key), code::check_sum),
            Request::Transfer { from, to } => call(code::transfer(from, to), ANY_RESULT),
            Request::AddToCart { key } => call(code::add_to_cart(key), |result| {
                cart::check_total(code::cart_total(result)?)
            }),
            Request::Cycle { value } => call(code::cycle(value), ANY_RESULT),
            Request::SqlUpdate => {
                let update = Kind::SqlExecute(code::update_counter());
                plain(code::DATABASE_USER.into(), update)
            }
            Request::Modify { .. } | Request::Scan { .. } => return None,
        })
    }
}

/// The connection to one node.
struct Lane {
    stub: KeyValueClient<Connection>,
    /// Passes requests to the open stream; `None` if no stream is open. The queue needs no limit,
    /// because the window limits the number of requests.
    sender: Option<mpsc::UnboundedSender<PipelineRequest>>,
}

/// An answer from a lane's stream, or the error that ended the stream.
struct Arrival {
    lane: usize,
    result: Result<PipelineResponse, Status>,
}

impl Pipeline {
    /// Creates a client. `nodes` contains the address of each node and a connection to it. `number`
    /// differs between clients, so that they use different nodes while a shard's leader is unknown.
    pub(super) fn new(
        client: Client,
        nodes: Vec<(String, Connection)>,
        number: usize,
        window: usize,
        script_us: Arc<AtomicU64>,
    ) -> Pipeline {
        let mut lanes = Vec::new();
        let mut lane_of_address = HashMap::new();
        for (address, connection) in nodes {
            lane_of_address.insert(address, lanes.len());
            // Accept values of any size, since the node already limits them.
            let stub = KeyValueClient::new(connection).max_decoding_message_size(usize::MAX);
            lanes.push(Lane { stub, sender: None });
        }
        Pipeline {
            client,
            lanes,
            lane_of_address,
            answers: SelectAll::new(),
            in_flight: vec![None; window],
            failed: VecDeque::new(),
            fallback: number,
            script_us,
        }
    }

    /// Returns the lane to the leader of the key's shard, or else the next lane in turn.
    fn lane_for(&mut self, key: &[u8]) -> usize {
        if let Some(leader) = self.client.raw().leader_address(key)
            && let Some(&lane) = self.lane_of_address.get(&leader)
        {
            return lane;
        }
        self.fallback = self.fallback.wrapping_add(1);
        self.fallback % self.lanes.len()
    }

    /// Opens a stream on a lane, and returns the sender of its requests.
    fn open(&mut self, lane: usize) -> mpsc::UnboundedSender<PipelineRequest> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut stub = self.lanes[lane].stub.clone();
        let answers = async move {
            match stub.pipeline(UnboundedReceiverStream::new(receiver)).await {
                Ok(answers) => answers.into_inner().left_stream(),
                Err(status) => futures::stream::iter([Err(status)]).right_stream(),
            }
        };

        // Add a final error, so that every stream ends with exactly one error: anything after the
        // first error is ignored.
        let ended = futures::stream::iter([Err(Status::unavailable("the node ended the stream"))]);
        let arrivals = answers
            .flatten_stream()
            .chain(ended)
            .map(move |result| Arrival { lane, result });
        let until_error = arrivals.scan(false, |is_over, arrival| {
            if *is_over {
                return futures::future::ready(None);
            }
            *is_over = arrival.result.is_err();
            futures::future::ready(Some(arrival))
        });
        self.answers.push(Box::pin(until_error));
        sender
    }

    /// Closes a lane's stream, and fails all requests that are in flight on it.
    fn break_stream(&mut self, lane: usize, status: &Status) {
        self.lanes[lane].sender = None;
        let error = grpc::operation_error(status, Failure::from_status(status));
        for (id, request) in self.in_flight.iter_mut().enumerate() {
            if request.take_if(|request| request.lane == lane).is_some() {
                self.failed.push_back((id, error.clone()));
            }
        }
    }

    /// Marks a request as answered, and returns it with its id. Returns `None` if it is not in
    /// flight.
    fn mark_answered(&mut self, answer: &PipelineResponse) -> Option<(usize, InFlight)> {
        let id = usize::try_from(answer.id).ok()?;
        Some((id, self.in_flight.get_mut(id)?.take()?))
    }

    /// Sends a request. `id` must be below the window, and must not belong to another request in
    /// flight.
    pub(crate) fn submit(&mut self, id: usize, request: Request) {
        let Some(Prepared { key, kind, check }) = Prepared::of(request) else {
            let error = OperationError::new("UNSUPPORTED", "a pipeline cannot carry this request");
            self.failed.push_back((id, error));
            return;
        };
        let lane = self.lane_for(&key);

        let sender = match self.lanes[lane].sender.take() {
            Some(sender) => sender,
            None => self.open(lane),
        };
        self.in_flight[id] = Some(InFlight { lane, check });
        // If the stream is already broken, its final error will fail this request, too.
        drop(sender.send(PipelineRequest {
            id: id as u64,
            request: Some(kind),
            unordered: None,
        }));
        self.lanes[lane].sender = Some(sender);
    }

    /// Waits for the answer to any of the requests in flight. Never returns if there are none.
    pub(crate) async fn completion(&mut self) -> (usize, Result<Answer, OperationError>) {
        loop {
            if let Some((id, error)) = self.failed.pop_front() {
                return (id, Err(error));
            }
            let Some(arrival) = self.answers.next().await else {
                // Without an open stream there are no requests in flight, so this never returns.
                std::future::pending::<()>().await;
                continue;
            };
            match arrival.result {
                Err(status) => self.break_stream(arrival.lane, &status),
                Ok(answer) => match self.mark_answered(&answer) {
                    Some((id, request)) => {
                        if let Some(Outcome::Call(call)) = &answer.response {
                            self.script_us.fetch_add(call.cpu_us, Relaxed);
                        }
                        return (id, outcome(answer.response, request.check));
                    }
                    None => {
                        let message = format!(
                            "the node answered request {}, which is not in flight",
                            answer.id
                        );
                        self.break_stream(arrival.lane, &Status::internal(message));
                    }
                },
            }
        }
    }
}

fn outcome(answer: Option<Outcome>, check: ResultCheck) -> Result<Answer, OperationError> {
    match answer {
        Some(Outcome::Put(put)) => require_applied(put.applied).map(|()| Answer::Done),
        Some(Outcome::Get(get)) => Ok(Answer::Value(get.found.then_some(get.value.len()))),
        Some(Outcome::Call(call)) => check(&call.result).map(|()| Answer::Done),
        Some(Outcome::SqlExecute(update)) => code::check_update(&update).map(|()| Answer::Done),
        Some(Outcome::Failure(failure)) => {
            let kind = match Reason::parse(&failure.reason) {
                Some(reason) => reason.as_str(),
                None => cirrus_proto::code_name(Code::from(failure.code)),
            };
            let retry_after =
                (failure.retry_after_ms > 0).then(|| Duration::from_millis(failure.retry_after_ms));
            Err(OperationError {
                retry_after,
                ..OperationError::new(kind, failure.message)
            })
        }
        _ => Err(OperationError::new(
            "UNEXPECTED_ANSWER",
            "the reply has the wrong type; this is a bug in Cirrus, please report it",
        )),
    }
}
