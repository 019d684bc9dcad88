//! Opens pipelines on the leaders of shards, for the gateway.

use std::sync::Arc;

use cirrus_gateway::Forwarder;
use cirrus_grpc::MESSAGE_BYTES_MAX;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::v1;
use cirrus_proto::v1::key_value_client::KeyValueClient;
use cirrus_replication::{NodeChannels, Recipient, Replication, Windows};
use cirrus_routing::{Opening, Router, opening};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

const PIPELINE_WINDOWS: Windows = Windows {
    stream_bytes: 1024 * 1024,
    connection_bytes: 4 * 1024 * 1024,
};

pub(crate) struct GrpcForwarder {
    router: Arc<Router>,
    pipelines: NodeChannels,
}

impl GrpcForwarder {
    pub(crate) fn new(replication: &Replication, router: &Arc<Router>) -> GrpcForwarder {
        GrpcForwarder {
            router: router.clone(),
            pipelines: replication.channels(PIPELINE_WINDOWS),
        }
    }
}

impl Forwarder for GrpcForwarder {
    fn pipeline(
        &self,
        to: &Recipient,
        caller: &Caller,
        requests: mpsc::UnboundedReceiver<v1::PipelineRequest>,
    ) -> Opening<v1::PipelineResponse> {
        let mut leader =
            KeyValueClient::new(self.pipelines.to(to)).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let request = self
            .router
            .forwarded(caller, UnboundedReceiverStream::new(requests));
        opening(async move { leader.pipeline(request).await })
    }
}
