//! Passes a large unit's replies from the node that holds them to the client. Each part is fetched
//! when the client has taken the last one, so this node has one at a time.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::RedisReplyRequest;
use cirrus_proto::v1::{RedisReplyPart, RedisResult};
use cirrus_redis_commands::names;

use crate::backend::Backend;
use crate::lanes::PendingUnit;
use crate::pipeline::ReplyShape;
use crate::socket::{Closed, Socket};

pub(crate) struct LargeReply {
    backend: Arc<dyn Backend>,
    /// The stored key of the unit's request.
    key: Bytes,
    first_part: RedisReplyPart,
}

impl LargeReply {
    pub(crate) fn new(
        backend: &Arc<dyn Backend>,
        unit: &PendingUnit,
        first_part: RedisReplyPart,
    ) -> Self {
        LargeReply {
            backend: backend.clone(),
            key: names::stored(&unit.target.prefix, &unit.key),
            first_part,
        }
    }

    /// Fails if the rest of the replies is lost, since RESP cannot take back a reply's beginning.
    pub(crate) async fn send(self, shape: ReplyShape, socket: &mut Socket) -> Result<(), Closed> {
        let outcome = if socket.begin_reply() {
            self.send_parts(shape, socket).await
        } else {
            Ok(())
        };

        // If this fails, the holder drops the replies once they are idle.
        let close = self.request(None);
        tokio::spawn(async move { self.backend.ask_reply_holder(close).await });
        outcome
    }

    async fn send_parts(&self, shape: ReplyShape, socket: &mut Socket) -> Result<(), Closed> {
        if shape.is_transaction {
            let array_header = format!("*{}\r\n", self.first_part.reply_count);
            socket.output.extend_from_slice(array_header.as_bytes());
        }

        let mut begun_replies = 0;
        let mut next_part = Some(self.first_part);
        while let Some(part) = next_part {
            let result = self.fetch(part).await?;
            for (position, piece) in result.replies.iter().enumerate() {
                let begins_reply = position > 0 || !part.continues_reply;
                begun_replies += usize::from(begins_reply);

                match shape.local_reply(begun_replies - 1) {
                    None => socket.output.extend_from_slice(piece),
                    Some(reply) if begins_reply => socket.output.extend_from_slice(reply),
                    Some(_) => {}
                }
            }

            next_part = result.next_part;
            drop(result);
            socket.flush().await?;
        }
        Ok(())
    }

    async fn fetch(&self, part: RedisReplyPart) -> Result<RedisResult, Closed> {
        let request = self.request(Some(part.index));
        let fetched = self.backend.ask_reply_holder(request).await;
        fetched.map_err(|failure| {
            tracing::info!(%failure, "closing a Redis connection, because the rest of a large \
                                      reply could not be fetched");
            Closed
        })
    }

    fn request(&self, part_index: Option<u64>) -> RedisReplyRequest {
        RedisReplyRequest {
            caller: None,
            key: self.key.clone(),
            holder_node_id: self.first_part.holder_node_id,
            reply_id: self.first_part.reply_id,
            part_index,
        }
    }
}
