//! A scripted node's pipelines, which carry only puts.

use std::sync::Arc;

use cirrus_proto::v1::key_value_server::KeyValue as _;
use cirrus_proto::v1::{
    GetResponse, PipelineRequest, PipelineResponse, PutRequest, pipeline_request, pipeline_response,
};
use cirrus_proto::{Failure, LEADER_METADATA, Reason, UNORDERED_METADATA};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::{Answer, BoxedStream, Script, Service, Step};

/// What a node does with a new pipeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Support {
    #[default]
    Unordered,
    /// Like release 0.4.0.
    OnlyOrdered,
    Refused,
}

#[derive(Default)]
pub(crate) struct Pipelines {
    pub(crate) support: Support,
    /// The number of pipelines that clients have asked for.
    pub(crate) asked: usize,
    pub(crate) open: usize,
    /// The unordered requests that have arrived.
    pub(crate) requests: Vec<Pipelined>,
}

pub(crate) struct Pipelined {
    pub(crate) put: PutRequest,
    pub(crate) timeout_ms: u32,
    /// The header `authorization` of its pipeline.
    pub(crate) authorization: Option<String>,
}

/// Counts as open until it is dropped.
struct OpenPipeline {
    script: Arc<Mutex<Script>>,
    authorization: Option<String>,
}

impl Drop for OpenPipeline {
    fn drop(&mut self) {
        self.script.lock().pipelines.open -= 1;
    }
}

impl Service {
    pub(super) fn open_pipeline(
        &self,
        requests: Request<Streaming<PipelineRequest>>,
    ) -> Answer<BoxedStream<PipelineResponse>> {
        let pipelines = &mut self.script.lock().pipelines;
        pipelines.asked += 1;
        if pipelines.support == Support::Refused {
            return Err(Failure::new(Reason::TooManyRequests, "too many pipelines").into());
        }

        pipelines.open += 1;
        let authorization = requests.metadata().get("authorization");
        let pipeline = Arc::new(OpenPipeline {
            script: Arc::clone(&self.script),
            authorization: authorization.map(|value| value.to_str().unwrap().to_owned()),
        });

        let service = self.clone();
        let serve = move |request| service.clone().serve(Arc::clone(&pipeline), request);
        let answers = requests.into_inner().map_ok(serve);
        let mut response = Response::new(answers.try_buffer_unordered(2_000).boxed());
        if pipelines.support == Support::Unordered {
            let metadata = response.metadata_mut();
            metadata.insert(UNORDERED_METADATA, "1".parse().unwrap());
        }
        Ok(response)
    }

    async fn serve(
        self,
        pipeline: Arc<OpenPipeline>,
        request: PipelineRequest,
    ) -> Result<PipelineResponse, Status> {
        let Some(pipeline_request::Request::Put(put)) = request.request else {
            return Err(Status::unimplemented("only puts"));
        };
        let Some(unordered) = request.unordered else {
            return Ok(echo(request.id, put));
        };

        {
            let mut script = self.script.lock();
            script.pipelines.requests.push(Pipelined {
                put: put.clone(),
                timeout_ms: unordered.timeout_ms,
                authorization: pipeline.authorization.clone(),
            });
            let ends_pipeline = |step: &mut Step| matches!(step, Step::EndPipeline(_));
            if let Some(Step::EndPipeline(failure)) = script.steps.pop_front_if(ends_pipeline) {
                return Err(failure.into());
            }
        }

        let mut answer = PipelineResponse {
            id: request.id,
            ..Default::default()
        };
        answer.response = Some(match self.put(Request::new(put)).await {
            Ok(response) => {
                if let Some(leader) = response.metadata().get(LEADER_METADATA) {
                    answer.leader_address = leader.to_str().unwrap().to_owned();
                }
                pipeline_response::Response::Put(response.into_inner())
            }
            Err(status) => {
                pipeline_response::Response::Failure(Failure::from_status(&status).unwrap().into())
            }
        });
        Ok(answer)
    }
}

/// Returns an answer that is as large as its request, so that flow control limits both directions.
fn echo(id: u64, put: PutRequest) -> PipelineResponse {
    let answer = GetResponse {
        found: true,
        value: put.value,
        ..Default::default()
    };
    PipelineResponse {
        id,
        response: Some(pipeline_response::Response::Get(answer)),
        leader_address: String::new(),
    }
}
