//! Implements the service `KeyValue`.

use std::sync::Arc;

use cirrus_cluster::Routed;
use cirrus_engine::check_key;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{query, query_result};
use cirrus_proto::v1::key_value_server::KeyValue;
use cirrus_proto::v1::{
    BatchRequest, BatchResponse, DeleteRequest, DeleteResponse, GetRequest, GetResponse, IncrementRequest,
    IncrementResponse, PipelineRequest, PutRequest, PutResponse, ScanRequest, ScanResponse, TransactRequest,
    TransactResponse, WatchRequest, WatchResponse,
};
use futures::stream::BoxStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument as _;

use crate::changes::Watchers;
use crate::edge::{Arrival, Edge, check_consistency, fitting, read_span};
use crate::handlers::handlers;
use crate::pipeline::{Pipeline, Pipelines};
use crate::scan::Scans;
use crate::security::caller_of;

/// Serves keys and values.
pub(crate) struct KeyValueService {
    edge: Arc<Edge>,
    scans: Scans,
    pipelines: Arc<Pipelines>,
    watchers: Arc<Watchers>,
    rpcs: Rpcs,
}

handlers! {
    KeyValue for KeyValueService {
        type ScanStream = ReceiverStream<Result<ScanResponse, Status>>;
        type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;
        type PipelineStream = Pipeline;

        async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
            Ok(Response::new(self.watchers.watch(caller_of(request.extensions()), request.into_inner()).await?))
        }

        async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
            Ok(Response::new(self.scans.start(request)?))
        }

        async fn pipeline(
            &self,
            request: Request<Streaming<PipelineRequest>>,
        ) -> Result<Response<Self::PipelineStream>, Status> {
            Ok(Response::new(self.pipelines.open(request)?))
        }
    }

    get Get(GetRequest) -> GetResponse: read;
    put Put(PutRequest) -> PutResponse: shard;
    delete Delete(DeleteRequest) -> DeleteResponse: shard;
    increment Increment(IncrementRequest) -> IncrementResponse: shard;
    batch Batch(BatchRequest) -> BatchResponse: shard;
    transact Transact(TransactRequest) -> TransactResponse: shard;
}

impl KeyValueService {
    pub(crate) fn new(edge: Arc<Edge>, scans: Scans, pipelines: Arc<Pipelines>, watchers: Arc<Watchers>) -> Self {
        KeyValueService { edge, scans, pipelines, watchers, rpcs: Rpcs::new() }
    }

    async fn read(&self, arrival: Arrival, request: GetRequest) -> Result<Routed<GetResponse>, Failure> {
        let edge = &self.edge;
        check_key(&request.key, &edge.node.cluster().limits())?;
        check_consistency(request.consistency)?;
        let shard_id = edge.node.router().shard_of(&request.key)?;
        let consistency = request.consistency;
        let span = read_span(self.rpcs.get.name(), shard_id);
        let routed = edge.query(shard_id, query::Kind::Get(request), consistency, &arrival).instrument(span).await?;
        fitting(routed, |answer| if let query_result::Kind::Get(value) = answer { Some(value) } else { None })
    }
}
