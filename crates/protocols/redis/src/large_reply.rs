//! Passes a large unit's replies from its shard's leader to the client. Each part is fetched when
//! the client has taken the last one, so this node holds one at a time.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::internal::v1::RedisExecute;
use cirrus_proto::v1::{RedisReplyPart, RedisResult, RedisRoute};
use cirrus_redis_commands::names;

use crate::backend::Backend;
use crate::lanes::PendingUnit;
use crate::pipeline::ReplyShape;
use crate::socket::{Closed, Socket};

pub(crate) struct LargeReply {
    backend: Arc<dyn Backend>,
    /// The stored key that leads to the unit's shard.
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

        // If this fails, the leader drops the replies once they are idle.
        let close = RedisExecute {
            closes_reply: self.first_part.reply_id,
            ..self.request()
        };
        tokio::spawn(async move { self.backend.execute(close, false).await });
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
        let request = RedisExecute {
            fetches: Some(Box::new(part)),
            ..self.request()
        };
        match self.backend.execute(request, false).await {
            Ok(mut response) => response.results.pop().ok_or(Closed),
            Err(failure) => {
                tracing::info!(%failure, "a Redis connection ends within a large reply");
                Err(Closed)
            }
        }
    }

    fn request(&self) -> RedisExecute {
        RedisExecute {
            key: self.key.clone(),
            route: RedisRoute::Large.into(),
            ..RedisExecute::default()
        }
    }
}
