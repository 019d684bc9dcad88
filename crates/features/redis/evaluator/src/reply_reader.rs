//! Serves the large replies that this node holds. That needs neither the leadership of their shards
//! nor a replica, since a reply has its own snapshot.

use std::sync::Arc;

use cirrus_evaluator::{Claim, NodeContext};
use cirrus_limiter::FairSemaphore;
use cirrus_platform::threads;
use cirrus_proto::internal::v1::{Caller, RedisReplyRequest};
use cirrus_proto::v1::{ReadConsistency, RedisResult};
use cirrus_proto::{Failure, Reason};
use tokio::time::{Instant, timeout_at};

use crate::open_replies::{OpenReplies, OpenReply};

/// With two, one read can use the core while the other waits for the disk.
const READS_PER_CORE: usize = 2;

/// Hands out the parts of a node's large replies.
pub struct ReplyReader {
    context: NodeContext,
    replies: Arc<OpenReplies>,
    reads: FairSemaphore,
}

impl ReplyReader {
    pub(crate) fn new(context: &NodeContext, replies: &Arc<OpenReplies>) -> ReplyReader {
        ReplyReader {
            context: context.clone(),
            replies: replies.clone(),
            reads: FairSemaphore::new(cirrus_platform::processors().max(2) * READS_PER_CORE),
        }
    }

    /// Whether any reply is still to be fetched.
    pub fn has_open_replies(&self) -> bool {
        !self.replies.is_empty()
    }

    /// Returns a part of a reply, or closes the reply.
    ///
    /// # Errors
    /// CONDITION_FAILED if the caller has no such reply here; PERMISSION_DENIED, DEADLINE_EXCEEDED.
    pub async fn serve(
        &self,
        request: RedisReplyRequest,
        deadline: Instant,
    ) -> Result<RedisResult, Failure> {
        let caller = request.caller.unwrap_or_default();
        let reply = self.replies.get(request.reply_id, &caller);
        let reply = reply.ok_or_else(unknown_reply)?;

        let Some(index) = request.part_index else {
            self.replies.close(request.reply_id);
            return Ok(RedisResult::default());
        };
        self.fetch(reply, index, caller, deadline).await
    }

    /// This does not wait for the caller's share, since the reply may have elements that exist
    /// nowhere else.
    async fn fetch(
        &self,
        reply: Arc<OpenReply>,
        index: u64,
        caller: Caller,
        deadline: Instant,
    ) -> Result<RedisResult, Failure> {
        // If the replica is still here, it may know of newer rights than the node's catalog.
        let rights = self.context.rights.clone();
        if let Ok(shard) = self.context.catalog.replica(reply.shard_id) {
            let consistency = ReadConsistency::Linearizable;
            rights.for_read(&shard, consistency, deadline).await?;
        }
        if rights.erasures_of(&reply.user)? != reply.erasures {
            return Err(unknown_reply());
        }

        let waiting = timeout_at(deadline, self.reads.acquire(&reply.user));
        let permit = waiting.await.map_err(|_| waited_too_long())??;

        let shares = self.context.shares.clone();
        let reading = threads::spawn_blocking(move || {
            // The thread holds the permit, since it goes on if this future is dropped.
            let _permit = permit;
            shares.measure(Claim::of_caller(&caller, &reply.user), || {
                reply.rights.check(&rights, reply.owner.as_principal())?;
                let mut replies = reply.replies.lock();
                replies.part(index, &*reply.snapshot, &reply.limits)
            })
        });
        reading.await.map_err(Failure::internal)?
    }
}

fn unknown_reply() -> Failure {
    let message = "the rest of the reply is no longer available on the node that ran the command; \
                   any writes took effect, so repeat the command only if it is read-only";
    Failure::new(Reason::ConditionFailed, message)
}

fn waited_too_long() -> Failure {
    let message = "the command has already run, but the deadline passed while its large reply was \
                   being fetched; repeat the command only if it is read-only";
    Failure::new(Reason::DeadlineExceeded, message)
}
