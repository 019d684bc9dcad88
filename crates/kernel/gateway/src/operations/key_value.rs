//! Keys and values, and their changes.

use std::sync::Arc;

use cirrus_proto::internal::v1::{ChangeItem, ItemOutcome};
use cirrus_proto::{Failure, Rpc as _, v1};
use cirrus_routing::Routed;
use futures::FutureExt as _;
use prost::Message as _;

use super::{Method, Operation};
use crate::authorization::Need;
use crate::context::{RequestContext, RequestHead};
use crate::gateway::Gateway;
use crate::memory::requests::Decoded;
use crate::pipeline::UnorderedServer;
use crate::redaction::{self, Audience};
use crate::streams::Messages;

static GET: Method = Method::of::<v1::GetRequest>(Need::Data);
static SCAN: Method = Method::of::<v1::ScanRequest>(Need::Data);
static PIPELINE: Method = Method::of::<v1::PipelineRequest>(Need::Data);

/// Implements [`Operation`] for requests that go to their shard as they are.
macro_rules! commands {
    ($($method:ident: $request:ty => $response:ty, $name:expr;)*) => {
        pub(super) const METHODS: &[&Method] = &[&GET, &SCAN, &PIPELINE, $(&$method),*];

        $(
            static $method: Method = Method::named($name, Need::Data);

            impl Operation for $request {
                type Response = $response;

                #[inline]
                fn method(&self) -> &'static Method {
                    &$method
                }

                fn answer_bytes(response: &$response) -> usize {
                    response.encoded_len()
                }

                fn run<'a>(
                    self,
                    gateway: &'a Gateway,
                    context: &'a RequestContext,
                ) -> impl Future<Output = Result<Routed<$response>, Failure>> + Send {
                    // An `async fn` would keep room for the request.
                    gateway.shards.command(context, self.into()).map(|executed| executed?.typed())
                }
            }
        )*
    };
}

commands! {
    PUT: v1::PutRequest => v1::PutResponse, v1::PutRequest::NAME;
    DELETE: v1::DeleteRequest => v1::DeleteResponse, v1::DeleteRequest::NAME;
    INCREMENT: v1::IncrementRequest => v1::IncrementResponse, v1::IncrementRequest::NAME;
    EXPIRE: v1::ExpireRequest => v1::ExpireResponse, v1::ExpireRequest::NAME;
    DELETE_RANGE: v1::DeleteRangeRequest => v1::DeleteRangeResponse, v1::DeleteRangeRequest::NAME;
    BATCH: v1::BatchRequest => v1::BatchResponse, v1::BatchRequest::NAME;
    TRANSACT: v1::TransactRequest => v1::TransactResponse, v1::TransactRequest::NAME;
    DELETE_USER: v1::DeleteUserRequest => v1::DeleteUserResponse, v1::DeleteUserRequest::NAME;
    CHANGE_ITEM: ChangeItem => ItemOutcome, "memcached";
}

impl Operation for v1::GetRequest {
    type Response = v1::GetResponse;

    #[inline]
    fn method(&self) -> &'static Method {
        &GET
    }

    fn answer_bytes(response: &v1::GetResponse) -> usize {
        response.encoded_len()
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<v1::GetResponse>, Failure> {
        let shards = &gateway.shards;
        let shard_id = shards.validate_get(&self)?;
        let consistency = self.consistency;
        shards
            .query(context, shard_id, self.into(), consistency)
            .await?
            .typed()
    }
}

impl Operation for v1::ScanRequest {
    type Response = Messages<v1::ScanResponse>;

    const IS_COUNTED_AT_END: bool = true;

    fn method(&self) -> &'static Method {
        &SCAN
    }

    fn redact(response: Self::Response, audience: Audience) -> Self::Response {
        redaction::stream(response, audience)
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<Self::Response>, Failure> {
        let permit = gateway.capacity.scans.try_acquire(context.tenant)?;
        let pages = gateway.scans.start(context, permit, &SCAN.metrics, self)?;
        Ok(Routed::anywhere(pages))
    }
}

impl Gateway {
    /// Like [`Self::serve`], for many requests on one stream. Each is authorized, audited and
    /// charged by itself.
    ///
    /// # Errors
    /// Those of [`Self::serve`]. A request that fails gets its failure as a response.
    pub async fn open_pipeline(
        self: &Arc<Self>,
        head: RequestHead,
        requests: Messages<Decoded<v1::PipelineRequest>>,
    ) -> Result<Routed<Messages<v1::PipelineResponse>>, Failure> {
        let server = UnorderedServer::new(self, &head);
        self.serve(head, Pipeline { requests, server }).await
    }
}

struct Pipeline {
    requests: Messages<Decoded<v1::PipelineRequest>>,
    server: UnorderedServer,
}

impl Operation for Pipeline {
    type Response = Messages<v1::PipelineResponse>;

    fn method(&self) -> &'static Method {
        &PIPELINE
    }

    fn redact(response: Self::Response, audience: Audience) -> Self::Response {
        redaction::stream(response, audience)
    }

    async fn run(
        self,
        gateway: &Gateway,
        context: &RequestContext,
    ) -> Result<Routed<Self::Response>, Failure> {
        gateway.cluster().check_speaks_for_cluster()?;
        let Pipeline { requests, server } = self;
        let permit = gateway.capacity.pipelines.try_acquire(context.tenant)?;

        let mut answers = gateway.pipelines.open(context, permit, requests, server)?;
        if context.caller.end_user().is_some() {
            answers = redaction::pipeline(answers, context.audience);
        }
        Ok(Routed::anywhere(answers))
    }
}
