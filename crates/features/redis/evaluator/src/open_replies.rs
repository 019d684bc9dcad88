//! The large replies that a node holds while their clients' nodes fetch them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_kv::View;
use cirrus_limiter::Permit;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{RedisResult, RequestId};
use cirrus_proto::{Failure, OwnedPrincipal, Principal, Reason};
use cirrus_redis_commands::large::Replies;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::reply_rights::ReplyRights;

/// If a unit needs a reply's memory, the client may pause for this long.
const CONTENDED_IDLE_TIME: Duration = Duration::from_secs(5);
/// It then has this long for the whole reply, so that reading slowly gains it little.
const CONTENDED_LIFETIME: Duration = Duration::from_secs(15);

pub(crate) struct OpenReply {
    pub(crate) owner: OwnedPrincipal,
    pub(crate) shard_id: u32,
    pub(crate) limits: Limits,
    pub(crate) user: Vec<u8>,
    pub(crate) request_id: Option<RequestId>,
    /// The reply of a write may hold popped elements, so it is never evicted.
    pub(crate) has_written: bool,
    pub(crate) memory_bytes: usize,
    pub(crate) replies: Mutex<Replies>,
    pub(crate) snapshot: Box<dyn View + Send + Sync>,
    pub(crate) rights: ReplyRights,
    /// How often its user had been erased when the unit began.
    pub(crate) erasures: u32,
}

struct Entry {
    reply: Arc<OpenReply>,
    /// `None` while the unit's own reservation covers the reply.
    memory: Option<Permit>,
    opened_at: Instant,
    used_at: Instant,
}

impl Entry {
    fn overdue_at(&self) -> Instant {
        (self.used_at + CONTENDED_IDLE_TIME).min(self.opened_at + CONTENDED_LIFETIME)
    }
}

#[derive(Default)]
pub(crate) struct OpenReplies {
    by_id: Mutex<BTreeMap<u64, Entry>>,
}

impl OpenReplies {
    /// Lets a reply be fetched. Its unit must end with [`Self::settle`].
    pub(crate) fn open(&self, id: u64, reply: OpenReply) {
        let entry = Entry {
            reply: Arc::new(reply),
            memory: None,
            opened_at: Instant::now(),
            used_at: Instant::now(),
        };
        self.by_id.lock().insert(id, entry);
    }

    /// Keeps a reply if its unit may have committed, and closes it otherwise. A client only learns
    /// the id from a committed result, so an unknown outcome reveals nothing.
    pub(crate) fn settle(
        self: &Arc<Self>,
        id: u64,
        finished: &Result<RedisResult, Failure>,
        reserve: impl FnOnce(usize) -> Result<Permit, Failure>,
    ) -> Result<(), Failure> {
        let may_be_fetched = match finished {
            Ok(result) => result.next_part.is_some_and(|part| part.reply_id == id),
            Err(failure) => failure.reason == Reason::OutcomeUnknown,
        };
        if may_be_fetched {
            return self.keep(id, reserve);
        }
        self.close(id);
        Ok(())
    }

    /// Keeps a reply beyond its unit, until it is closed or idle. `reserve` gets its size.
    fn keep(
        self: &Arc<Self>,
        id: u64,
        reserve: impl FnOnce(usize) -> Result<Permit, Failure>,
    ) -> Result<(), Failure> {
        let mut by_id = self.by_id.lock();
        // A retry may have fetched and closed it already.
        let Some(entry) = by_id.get_mut(&id) else {
            return Ok(());
        };

        // The time for the commit does not count against the client.
        entry.opened_at = Instant::now();
        entry.used_at = entry.opened_at;
        let idle_time = Duration::from_millis(entry.reply.limits.answer_idle_ms);
        tokio::spawn(close_when_idle(Arc::downgrade(self), id, idle_time));

        entry.memory = Some(reserve(entry.reply.memory_bytes)?);
        Ok(())
    }

    /// Returns a reply, unless it is another caller's.
    pub(crate) fn get(&self, id: u64, caller: &Caller) -> Option<Arc<OpenReply>> {
        let mut by_id = self.by_id.lock();
        let entry = by_id.get_mut(&id)?;
        if entry.reply.owner.as_principal() != Principal::Client(caller) {
            return None;
        }
        entry.used_at = Instant::now();
        Some(entry.reply.clone())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.lock().is_empty()
    }

    pub(crate) fn close(&self, id: u64) {
        // The reply's memory is freed after the lock.
        let _closed = self.by_id.lock().remove(&id);
    }

    /// Whether an earlier attempt of this request has left a reply.
    pub(crate) fn has_reply_to(&self, request_id: &RequestId) -> bool {
        let by_id = self.by_id.lock();
        by_id
            .values()
            .any(|entry| entry.reply.request_id.as_ref() == Some(request_id))
    }

    /// Closes the reply of this request's earlier write, which is now known not to have committed.
    pub(crate) fn close_uncommitted(
        &self,
        owner: Principal<'_>,
        user: &[u8],
        request_id: &RequestId,
    ) {
        let found = self.by_id.lock().iter().find_map(|(id, entry)| {
            let reply = &entry.reply;
            let is_of_request = reply.user == user && reply.request_id.as_ref() == Some(request_id);
            let is_of_owner = reply.owner.as_principal() == owner;
            (is_of_owner && is_of_request && reply.has_written).then_some(*id)
        });
        if let Some(id) = found {
            self.close(id);
        }
    }

    /// Returns whether the selected replies fit into `bytes_max`. If they do not, evicts the
    /// largest reply of a read, provided that it is overdue.
    pub(crate) fn fit_or_evict(
        &self,
        bytes_max: usize,
        selects: impl Fn(&OpenReply) -> bool,
    ) -> bool {
        let by_id = self.by_id.lock();
        let selected = || by_id.iter().filter(|(_, entry)| selects(&entry.reply));
        let bytes: usize = selected().map(|(_, entry)| entry.reply.memory_bytes).sum();
        if bytes <= bytes_max {
            return true;
        }

        let overdue_id = selected()
            .filter(|(_, entry)| !entry.reply.has_written && entry.memory.is_some())
            .max_by_key(|(_, entry)| (entry.reply.memory_bytes, Reverse(entry.overdue_at())))
            .filter(|(_, entry)| entry.overdue_at() <= Instant::now())
            .map(|(id, _)| *id);
        drop(by_id);
        if let Some(id) = overdue_id {
            tracing::info!(
                "dropped a large Redis reply to free memory, because the client was reading too \
                 slowly"
            );
            self.close(id);
        }
        false
    }

    /// Closes a reply if it is idle. If it stays open, returns when to look again.
    fn expire(&self, id: u64, idle_time: Duration) -> Option<Instant> {
        let expires_at = self.by_id.lock().get(&id)?.used_at + idle_time;
        if Instant::now() < expires_at {
            return Some(expires_at);
        }
        self.close(id);
        None
    }
}

async fn close_when_idle(replies: Weak<OpenReplies>, id: u64, idle_time: Duration) {
    let expire = || replies.upgrade()?.expire(id, idle_time);
    while let Some(expires_at) = expire() {
        tokio::time::sleep_until(expires_at).await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cirrus_auth::Policy;
    use cirrus_kv::MemoryView;
    use cirrus_kv::staged_changes::ReadSet;
    use cirrus_limiter::{Limiter, Tenant};
    use cirrus_proto::v1::RedisReplyPart;
    use tokio::time::sleep;

    use super::*;

    const REPLY_ID: u64 = 7;
    const REPLY_BYTES: usize = 1000;
    const OWNER: &str = "alice";
    const USER: &[u8] = b"db0";
    /// A reply survives one such pause, but not two in a row.
    const PAUSE: Duration = Duration::from_millis(Limits::DEFAULT.answer_idle_ms * 2 / 3);

    /// A node with the reply of one write.
    struct Holder {
        replies: Arc<OpenReplies>,
        memory: Limiter,
    }

    impl Holder {
        fn during_commit() -> Holder {
            let snapshot = MemoryView::new();
            let rights = ReplyRights::new(&Policy::default(), &ReadSet::new(&snapshot, 0));
            let reply = OpenReply {
                owner: OwnedPrincipal::Client(caller(OWNER)),
                shard_id: 1,
                limits: Limits::DEFAULT,
                user: USER.to_vec(),
                request_id: Some(request_id(1)),
                has_written: true,
                memory_bytes: REPLY_BYTES,
                replies: Mutex::default(),
                snapshot: Box::new(snapshot),
                rights,
                erasures: 0,
            };

            let replies = Arc::new(OpenReplies::default());
            replies.open(REPLY_ID, reply);
            let memory = Limiter::of_reserved_bytes("replies", "bytes in replies", 1 << 20);
            Holder { replies, memory }
        }

        fn after(finished: Result<RedisResult, Failure>) -> Holder {
            let holder = Holder::during_commit();
            holder.settle(finished);
            holder
        }

        fn settle(&self, finished: Result<RedisResult, Failure>) {
            let reserve = |bytes: usize| self.memory.try_acquire_many(Tenant::NONE, bytes);
            self.replies.settle(REPLY_ID, &finished, reserve).unwrap();
        }

        fn retry(&self, name: &'static str, user: &[u8], sequence: u64) {
            let id = request_id(sequence);
            self.replies
                .close_uncommitted(Principal::Client(&caller(name)), user, &id);
        }

        fn serves(&self, name: &'static str) -> bool {
            self.replies.get(REPLY_ID, &caller(name)).is_some()
        }

        #[track_caller]
        fn assert_freed(&self) {
            assert!(!self.serves(OWNER));
            assert!(self.replies.is_empty());
            assert_eq!(self.memory.in_use(), 0);
        }
    }

    fn caller(name: &'static str) -> Caller {
        Caller {
            name: Bytes::from(name),
            ..Caller::default()
        }
    }

    fn request_id(sequence: u64) -> RequestId {
        RequestId {
            sequence,
            ..RequestId::default()
        }
    }

    fn result_with(reply_id: u64) -> RedisResult {
        let part = RedisReplyPart {
            reply_id,
            ..RedisReplyPart::default()
        };
        RedisResult {
            next_part: Some(part),
            ..RedisResult::default()
        }
    }

    fn leader_lost(reason: Reason) -> Failure {
        Failure::new(reason, "the leader has changed")
    }

    #[tokio::test(start_paused = true)]
    async fn another_caller_neither_gets_a_reply_nor_keeps_it_open() {
        let holder = Holder::after(Ok(result_with(REPLY_ID)));
        for _ in 0..2 {
            sleep(PAUSE).await;
            assert!(!holder.serves("bob"));
            assert!(!holder.serves(""));
            assert!(holder.serves(OWNER));
        }

        sleep(PAUSE).await;
        assert!(!holder.serves("bob"));
        sleep(PAUSE).await;
        holder.assert_freed();
    }

    #[tokio::test(start_paused = true)]
    async fn the_reply_of_a_write_that_did_not_commit_is_freed_at_once() {
        Holder::after(Err(leader_lost(Reason::NotLeader))).assert_freed();
        Holder::after(Err(leader_lost(Reason::NoLeader))).assert_freed();

        let aborted = RedisResult {
            is_aborted: true,
            ..RedisResult::default()
        };
        Holder::after(Ok(aborted)).assert_freed();

        let of_another_attempt = result_with(REPLY_ID + 1);
        Holder::after(Ok(of_another_attempt)).assert_freed();
    }

    #[tokio::test(start_paused = true)]
    async fn after_an_unknown_outcome_a_reply_waits_for_a_retry_until_it_is_idle() {
        let holder = Holder::after(Err(leader_lost(Reason::OutcomeUnknown)));
        sleep(PAUSE).await;
        assert!(!holder.replies.fit_or_evict(0, |_| true));
        assert!(holder.serves(OWNER));
        assert_eq!(holder.memory.in_use(), REPLY_BYTES);

        sleep(PAUSE * 2).await;
        holder.assert_freed();
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_that_finds_no_commit_frees_only_its_own_reply() {
        let holder = Holder::after(Err(leader_lost(Reason::OutcomeUnknown)));
        holder.retry(OWNER, USER, 2);
        holder.retry(OWNER, b"db1", 1);
        holder.retry("bob", USER, 1);
        assert!(holder.serves(OWNER));

        holder.retry(OWNER, USER, 1);
        holder.assert_freed();
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_may_take_a_reply_before_the_old_leader_gives_up() {
        let holder = Holder::during_commit();
        assert!(holder.serves(OWNER));
        holder.replies.close(REPLY_ID);

        holder.settle(Err(leader_lost(Reason::OutcomeUnknown)));
        holder.assert_freed();
    }
}
