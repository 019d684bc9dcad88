//! `KeyValue.Pipeline`: many concurrent requests over one stream.
//!
//! [`lane`] decides when a request may be sent without overtaking another one to the same shard,
//! [`stream`] runs requests and collects their answers, and [`relay`] sends them to the shard's
//! leader if that is another node. [`barriers`] keeps a request with keys of several shards in
//! order in all of them. Requests that are [`unordered`] bypass the lanes.

mod answered;
mod barriers;
mod in_flight;
mod lane;
mod relay;
mod stream;
#[cfg(test)]
mod tests;
mod translate;
mod unordered;

use std::sync::Arc;
use std::time::Duration;

use cirrus_auth::{Action, Resource};
use cirrus_evaluator::Turn;
use cirrus_limiter::Permit;
use cirrus_proto::internal::v1::{Caller, Command, Query, query, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::pipeline_response::Response;
use cirrus_proto::v1::{PipelineRequest, PipelineResponse};
use cirrus_proto::{Failure, Reason, ShardMap, mismatched_reply};
use cirrus_replication::{PipelineId, Recipient};
use cirrus_routing::{Opening, Queued};
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::Instrument as _;

use self::lane::Runner;
use self::stream::{Bounds, Job, OpenPipeline, Outcome, Routing};
pub(crate) use self::translate::METRICS;
use self::translate::{Operation, ordered_read, response_of_ordered_read, response_of_reply};
pub(crate) use self::unordered::UnorderedServer;
use self::unordered::{Served, UnorderedRequest};
use crate::context::{Deadlines, RequestContext};
use crate::forwarder::Forwarder;
use crate::memory::requests::{Decoded, RequestPermit};
use crate::shards::{Shards, read_span, reply_kind, request_span};
use crate::slow_log::{self, SlowRequest, Subject};
use crate::streams::{Messages, Stopping};

/// Opens pipelines.
pub(crate) struct Pipelines {
    shards: Arc<Shards>,
    forwarder: Arc<dyn Forwarder>,
    bounds: Bounds,
    stopping: Stopping,
}

impl Pipelines {
    /// Once the node stops, pipelines read no more requests, send the remaining answers, and end.
    pub(crate) fn new(
        shards: &Arc<Shards>,
        forwarder: Arc<dyn Forwarder>,
        limits: &Limits,
        stopping: Stopping,
    ) -> Pipelines {
        let bounds = Bounds {
            requests: limits.pipeline_requests,
            bytes: limits.pipeline_bytes,
            deadline: Deadlines::of(limits).default,
            may_relay: true,
        };
        Pipelines {
            shards: shards.clone(),
            forwarder,
            bounds,
            stopping,
        }
    }

    /// Opens a pipeline for a stream of requests.
    pub(crate) fn open(
        &self,
        context: &RequestContext,
        _permit: Permit,
        requests: Messages<Decoded<PipelineRequest>>,
        server: UnorderedServer,
    ) -> Result<Messages<PipelineResponse>, Failure> {
        let rights = self.shards.rights();
        rights.check_caller(&rights.policy(), &context.caller, context.method)?;

        let shards = self.shards.clone();
        let caller = context.caller.clone();
        let pipeline = PipelineId::unique();
        let run = move |job| run(&shards, &caller, pipeline, job);
        let bounds = Bounds {
            may_relay: !context.is_forwarded,
            ..self.bounds
        };
        let routes = Routes {
            shards: self.shards.clone(),
            forwarder: self.forwarder.clone(),
            server,
            context: context.clone(),
            _permit,
        };

        let mut stopping = self.stopping.clone();
        let stopped = async move { drop(stopping.wait().await) };
        Ok(Box::pin(OpenPipeline::new(
            requests,
            routes,
            run,
            bounds,
            Box::pin(stopped),
        )))
    }
}

/// Gives one pipeline access to the shards.
struct Routes {
    shards: Arc<Shards>,
    forwarder: Arc<dyn Forwarder>,
    server: UnorderedServer,
    context: RequestContext,
    _permit: Permit,
}

impl Routing for Routes {
    fn caller(&self) -> &Caller {
        &self.context.caller
    }

    fn check(&self, operation: &Operation) -> Result<u32, Failure> {
        match operation {
            Operation::Command(command) => self.shards.check_command(&self.context.caller, command),
            Operation::Get(get) => {
                let shard_id = self.shards.validate_get(get)?;
                self.shards.rights().check(&self.context.caller, |check| {
                    check(Action::Read, Resource::Key(&get.key))
                })?;
                Ok(shard_id)
            }
        }
    }

    fn route(&self, operation: &Operation) -> Result<u32, Failure> {
        match operation {
            Operation::Command(command) => self.shards.router().shard_of_command(command),
            Operation::Get(get) => self.shards.router().shard_of(&get.key),
        }
    }

    fn shard_count(&self) -> u32 {
        self.shards.router().shard_count()
    }

    fn map(&self) -> Option<Arc<ShardMap>> {
        self.shards.router().shard_map().ok()
    }

    fn awaits_leader(&self, shard_id: u32) -> bool {
        self.shards.router().awaits_leader(shard_id)
    }

    fn has_room(&self) -> bool {
        self.context
            .origin
            .as_ref()
            .is_none_or(|origin| !origin.answers.is_full())
    }

    fn has_share(&self) -> bool {
        self.shards
            .evaluators()
            .shares()
            .has_room(&self.context.caller)
    }

    fn waiting(&self) -> usize {
        self.shards
            .evaluators()
            .shares()
            .waiting(&self.context.caller)
    }

    fn queue_for_turn(&self) -> BoxFuture<'static, Turn> {
        self.shards
            .evaluators()
            .shares()
            .queue_for_turn(&self.context.caller)
    }

    fn log_if_slow(&self, operation: &Operation, took: Duration, response: &Response) {
        let log = self.shards.slow_log();
        // The node that has relayed a request logs it.
        if !log.is_slow(took) || self.context.is_forwarded {
            return;
        }

        let subject = match operation {
            Operation::Get(get) => Subject::Key(&get.key),
            Operation::Command(command) => Subject::Command(command),
        };
        let outcome = match response {
            Response::Failure(failure) => failure.reason.as_str(),
            _ => slow_log::OK,
        };
        let request = SlowRequest {
            method: METRICS[operation.kind()].name(),
            subject,
            took,
            outcome,
        };
        log.write(Some(&self.context), &request);
    }

    fn serve(
        &self,
        request: UnorderedRequest,
        memory: RequestPermit,
    ) -> BoxFuture<'static, Served> {
        self.server.serve(request, memory)
    }

    fn open(
        &self,
        leader: &Recipient,
        requests: mpsc::UnboundedReceiver<PipelineRequest>,
    ) -> Opening<PipelineResponse> {
        self.forwarder
            .pipeline(leader, &self.context.caller, requests)
    }
}

/// Runs one request on this node. When this function returns, a command is already in its shard's
/// mailbox. Commands therefore run in the order in which this function is called.
fn run(
    shards: &Arc<Shards>,
    caller: &Caller,
    pipeline: PipelineId,
    job: Job,
) -> impl Future<Output = Outcome> + Send + use<> {
    let rpc = job.rpc();
    let Job {
        pending,
        runner,
        deadline,
    } = job;
    let shard_id = pending.shard_id;
    let shards = Arc::clone(shards);

    let running = match (pending.operation.clone(), runner) {
        (Operation::Command(command), _) => {
            let submitted = submit(&shards, rpc, shard_id, command, deadline, pipeline);
            Running::Submitted(submitted, response_of_reply)
        }
        (Operation::Get(get), Some(Runner::Executor)) => {
            let command = Arc::new(ordered_read(caller, get));
            let submitted = submit(&shards, rpc, shard_id, command, deadline, pipeline);
            Running::Submitted(submitted, response_of_ordered_read)
        }
        (Operation::Get(get), _) => {
            // Requests that must stay in order are not forwarded here, since they could overtake
            // each other. The pipeline itself sends them to the leader.
            let consistency = get.consistency;
            let may_forward = runner.is_none();
            let query = Query::of(caller, query::Kind::Get(get), consistency);
            // Boxed, since the futures of all requests would otherwise be as large as that of a
            // read.
            Running::Read(Box::pin(read(
                Arc::clone(&shards),
                rpc,
                shard_id,
                query,
                deadline,
                may_forward,
            )))
        }
    };

    async move {
        let result = match running {
            Running::Read(read) => read.await,
            Running::Submitted(Err(failure), _) => Err(failure),
            Running::Submitted(Ok(submitted), response_of) => match submitted.outcome().await {
                Ok(executed) => reply_kind(executed.reply)
                    .and_then(|reply| response_of(reply).ok_or_else(mismatched_reply)),
                Err(failure) if failure.reason == Reason::NotLeader => {
                    Err(shards.router().elsewhere(shard_id))
                }
                Err(failure) => {
                    shards.router().learn_split(&failure);
                    Err(failure)
                }
            },
        };
        Outcome {
            pending,
            runner,
            result,
        }
    }
}

/// A job that has been started.
enum Running {
    /// A command in its shard's mailbox, and the function that converts its reply.
    Submitted(Result<Queued, Failure>, fn(reply::Kind) -> Option<Response>),
    Read(BoxFuture<'static, Result<Response, Failure>>),
}

/// Puts a command into its shard's mailbox on this node, or fails with where the leader is. This is
/// the only way of a pipeline's command to its shard.
fn submit(
    shards: &Shards,
    rpc: &'static str,
    shard_id: u32,
    command: Arc<Command>,
    deadline: Instant,
    pipeline: PipelineId,
) -> Result<Queued, Failure> {
    let _entered = request_span(rpc, shard_id, &command).entered();
    shards
        .router()
        .submit(shard_id, command, deadline, pipeline)
}

async fn read(
    shards: Arc<Shards>,
    rpc: &'static str,
    shard_id: u32,
    query: Query,
    deadline: Instant,
    may_forward: bool,
) -> Result<Response, Failure> {
    let routed = shards
        .router()
        .query_inline(shard_id, &query, deadline, may_forward)
        .instrument(read_span(rpc, shard_id))
        .await?;
    routed.value.kind.try_into().map(Response::Get)
}
