//! `KeyValue.Pipeline`: many concurrent requests over one stream.
//!
//! [`lane`] decides when a request may be sent without overtaking another one to the same shard, [`stream`] runs requests and collects
//! their answers, and [`relay`] sends them to the shard's leader if that is another node.

mod answered;
mod lane;
mod relay;
mod stream;
#[cfg(test)]
mod tests;
mod translate;

use std::pin::Pin;
use std::sync::Arc;

use cirrus_access::needs;
use cirrus_cluster::Queued;
use cirrus_engine::check_key;
use cirrus_proto::internal::v1::{Caller, Command, query, query_result, reply};
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{GetRequest, PipelineRequest, PipelineResponse};
use cirrus_proto::{Failure, Reason, ShardMap};
use cirrus_replication::{NodeChannels, Recipient, Windows};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Status, Streaming};
use tracing::Instrument as _;

use self::lane::Place;
use self::relay::{Answers, Opening};
use self::stream::{Answering, Bounds, Job, Outcome, Shards};
use self::translate::{KINDS, Operation, ordered_read, response_of_ordered_read, response_of_reply};
use crate::admission::{Admission, Admitted};
use crate::config::LimitsSection;
use crate::edge::{
    Arrival, Edge, check_consistency, is_forwarded, mismatched_reply, read_span, reply_kind, request_span,
};
use crate::grpc::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, key_value_client};
use crate::observation::Rpc;
use crate::places::{Origin, Place as ConnectionPlace};
use crate::security::caller_of;

/// The stream of answers of an open pipeline.
pub(crate) type Pipeline = Pin<Box<dyn Stream<Item = Result<PipelineResponse, Status>> + Send>>;

/// Opens pipelines.
pub(crate) struct Pipelines {
    edge: Arc<Edge>,
    admission: Admission,
    rpcs: Arc<[Rpc; KINDS.len()]>,
    bounds: Bounds,
    channels: NodeChannels,
    stopping: watch::Receiver<bool>,
}

impl Pipelines {
    /// Creates the service for pipelines. `stopping` becomes true when the node stops. After that, pipelines read no more requests, send
    /// the remaining answers, and end.
    pub(crate) fn new(edge: Arc<Edge>, limits: &LimitsSection, stopping: watch::Receiver<bool>) -> Pipelines {
        let bounds = Bounds {
            requests: limits.pipeline_requests,
            bytes: limits.pipeline_bytes,
            deadline: edge.deadlines.default,
            may_relay: true,
        };
        let windows = Windows { stream_bytes: STREAM_WINDOW_BYTES, connection_bytes: CONNECTION_WINDOW_BYTES };
        Pipelines {
            channels: edge.node.replication().channels(windows),
            edge,
            admission: Admission::new("pipelines", limits.pipeline_streams),
            rpcs: Arc::new(KINDS.map(Rpc::new)),
            bounds,
            stopping,
        }
    }

    /// Returns the [`Admission`] that counts the open pipelines.
    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Opens a pipeline for a stream of requests.
    pub(crate) fn open(self: &Arc<Self>, request: Request<Streaming<PipelineRequest>>) -> Result<Pipeline, Failure> {
        self.edge.node.cluster().check_speaks_for_cluster()?;
        let caller = caller_of(request.extensions());
        let admitted = self.admission.admit_for(&caller)?;
        let forwarded = is_forwarded(request.metadata());
        let (edge, sender) = (Arc::clone(&self.edge), caller.clone());
        let run = move |job| run(&edge, &sender, job);
        let bounds = Bounds { may_relay: !forwarded, ..self.bounds };
        let place = request.extensions().get::<Origin>().map(|origin| Arc::clone(&origin.place));
        let shards = Routes { pipelines: Arc::clone(self), caller, place, _admitted: admitted };
        let mut stopping = self.stopping.clone();
        let stopped = async move {
            // This only fails if the sender was dropped, which also means that the node is stopping.
            let _ = stopping.wait_for(|stopping| *stopping).await;
        };
        let requests = request.into_inner();
        let rpcs = Arc::clone(&self.rpcs);
        Ok(Box::pin(Answering::new(requests, shards, run, rpcs, bounds, Box::pin(stopped))))
    }
}

/// Gives one pipeline access to the shards.
struct Routes {
    pipelines: Arc<Pipelines>,
    caller: Caller,
    /// The state of the connection that gets the answers.
    place: Option<Arc<ConnectionPlace>>,
    _admitted: Admitted,
}

impl Shards for Routes {
    fn route(&self, operation: &Operation) -> Result<u32, Failure> {
        let edge = &self.pipelines.edge;
        match operation {
            Operation::Command(command) => {
                let shard_id = edge.route(command)?;
                edge.gate.rights().check(&self.caller, |check| needs::of_command(command, check)).map(|()| shard_id)
            }
            Operation::Get(get) => {
                check_key(&get.key, &edge.node.cluster().limits())?;
                check_consistency(get.consistency)?;
                edge.node.router().shard_of(&get.key)
            }
        }
    }

    fn shard_count(&self) -> u32 {
        self.pipelines.edge.node.router().shard_count()
    }

    fn map(&self) -> Option<Arc<ShardMap>> {
        self.pipelines.edge.node.router().shard_map().ok()
    }

    fn awaits_leader(&self, shard_id: u32) -> bool {
        self.pipelines.edge.node.router().awaits_leader(shard_id)
    }

    fn has_room(&self) -> bool {
        self.place.as_ref().is_none_or(|place| !place.waiting.is_full())
    }

    fn has_turn(&self) -> bool {
        self.pipelines.edge.node.evaluators().shares().has_room(&self.caller)
    }

    fn open(&self, leader: &Recipient, requests: mpsc::UnboundedReceiver<PipelineRequest>) -> Opening {
        let channel = self.pipelines.channels.to(leader);
        let request = self.pipelines.edge.node.router().forwarded(&self.caller, UnboundedReceiverStream::new(requests));
        Box::pin(async move {
            let answers: Answers = key_value_client(channel).pipeline(request).await?.into_inner().boxed();
            Ok(answers)
        })
    }
}

/// Runs one request on this node. When this function returns, a command is already in its shard's mailbox. Commands therefore run in the
/// order in which this function is called.
fn run(edge: &Arc<Edge>, caller: &Caller, job: Job) -> impl Future<Output = Outcome> + Send + use<> {
    let rpc = job.rpc();
    let Job { pending, place, operation, deadline } = job;
    let kept = place.map(|_| operation.clone());
    let shard_id = pending.shard_id;
    let edge = Arc::clone(edge);
    let running = match (operation, place) {
        (Operation::Command(command), _) => {
            Running::Submitted(submit(&edge, caller, rpc, shard_id, command, deadline), response_of_reply)
        }
        (Operation::Get(get), Some(Place::Executor)) => Running::Submitted(
            submit(&edge, caller, rpc, shard_id, ordered_read(get), deadline),
            response_of_ordered_read,
        ),
        (Operation::Get(get), _) => {
            // Requests that must stay in order are not forwarded here, since they could overtake each other. The pipeline itself sends them
            // to the leader.
            let arrival = Arrival { caller: caller.clone(), deadline, forwarded: place.is_some(), outlet: None };
            // Boxed, since the futures of all requests would otherwise be as large as that of a read.
            Running::Read(Box::pin(read(Arc::clone(&edge), rpc, shard_id, get, arrival)))
        }
    };
    async move {
        let result = match running {
            Running::Read(read) => read.await,
            Running::Submitted(Err(failure), _) => Err(failure),
            Running::Submitted(Ok(submitted), response_of) => match submitted.outcome().await {
                Ok(executed) => {
                    reply_kind(executed.reply).and_then(|reply| response_of(reply).ok_or_else(mismatched_reply))
                }
                Err(failure) if failure.reason == Reason::NotLeader => Err(edge.node.router().elsewhere(shard_id)),
                Err(failure) => {
                    edge.node.router().learn_split(&failure);
                    Err(failure)
                }
            },
        };
        Outcome { pending, place, result, operation: kept }
    }
}

enum Running {
    Submitted(Result<Queued, Failure>, fn(reply::Kind) -> Option<Response>),
    Read(BoxFuture<'static, Result<Response, Failure>>),
}

fn submit(
    edge: &Edge,
    caller: &Caller,
    rpc: &'static str,
    shard_id: u32,
    command: Command,
    deadline: Instant,
) -> Result<Queued, Failure> {
    let _entered = request_span(rpc, shard_id, &command).entered();
    edge.node
        .router()
        .submit(shard_id, Command { caller: Some(caller.clone()), ..command }, deadline)
        .unwrap_or_else(|| Err(edge.node.router().elsewhere(shard_id)))
}

async fn read(
    edge: Arc<Edge>,
    rpc: &'static str,
    shard_id: u32,
    get: GetRequest,
    arrival: Arrival,
) -> Result<Response, Failure> {
    let consistency = get.consistency;
    let span = read_span(rpc, shard_id);
    match edge.query(shard_id, query::Kind::Get(get), consistency, &arrival).instrument(span).await?.value {
        query_result::Kind::Get(get) => Ok(Response::Get(get)),
        _ => Err(mismatched_reply()),
    }
}
