//! Passes other nodes' requests to the features.

use cirrus_gateway::drain::Drain;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::execute_request::Kind as Request;
use cirrus_proto::internal::v1::execute_response::Kind as Response;
use tokio::time::Instant;

use super::Features;

impl Features {
    /// Answers a request that the kernel does not know. Returns `None` if it has no response.
    pub(super) async fn dispatch_peer_request(
        &self,
        drain: &Drain,
        shard_id: u32,
        request: Request,
        deadline: Instant,
    ) -> Result<Option<Response>, Failure> {
        let history = &self.history;
        Ok(Some(match request {
            Request::ShadowFindings(shadow_id) => {
                Response::ShadowFindings(self.releases.shadows.findings(shadow_id))
            }
            Request::Recovery(request) => {
                let peers = &history.recovery_peers;
                Response::Recovery(peers.answer_recovery(shard_id, request, deadline).await?)
            }
            Request::LoadChunk(request) => {
                history.cluster_restore.load_chunk(&request).await?;
                return Ok(None);
            }
            Request::Archiving(request) => {
                Response::Archiving(history.archivers.describe_archiving(request))
            }
            Request::Redis(request) => {
                Response::Redis(Box::new(self.redis_peers.answer(*request).await))
            }
            Request::RedisReply(request) => {
                let _until_answered = drain.hold();
                let result = self.redis.reply_reader().serve(*request, deadline).await?;
                Response::RedisReply(Box::new(result))
            }
            Request::Security(request) => {
                let peers = self.security.peers();
                Response::Security(peers.answer_security(request, deadline).await?)
            }
            _ => return Err(Failure::unknown_kind()),
        }))
    }
}
