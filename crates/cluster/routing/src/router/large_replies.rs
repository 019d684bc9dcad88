//! Takes the requests for a large Redis reply to the node that holds it (docs/decisions/0125).

use cirrus_proto::internal::v1::{RedisReplyRequest, execute_request};
use cirrus_proto::v1::RedisResult;
use cirrus_proto::{Failure, Reason};
use cirrus_replication::Recipient;
use tokio::time::Instant;

use super::Router;
use crate::peers::ANY_SHARD;

impl Router {
    /// Fetches a part of a large reply, or closes it.
    ///
    /// # Errors
    /// The holder's own; NO_LEADER or NOT_READY if it is not reached, so that the request is
    /// repeated.
    pub async fn ask_reply_holder(
        &self,
        request: RedisReplyRequest,
        deadline: Instant,
    ) -> Result<RedisResult, Failure> {
        let node_id = request.holder_node_id;
        if node_id == self.cluster.node_id() {
            let reader = &self.large_replies;
            return reader.serve(request, deadline).await;
        }

        // This node's copy of the catalog may lag.
        let Some(holder) = self.cluster.members().get(&node_id).map(Recipient::from) else {
            let message = format!("node {node_id}, which holds the reply, is not known here");
            return Err(Failure::new(Reason::NotReady, message));
        };
        let kind = execute_request::Kind::RedisReply(Box::new(request));
        let answer = self.peers.ask(&holder, ANY_SHARD, kind, deadline).await?;
        answer.try_into()
    }
}
