//! The large replies that a node holds while their clients' nodes fetch them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_limiter::Permit;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::RequestId;
use cirrus_proto::{Failure, OwnedPrincipal, Principal};
use cirrus_redis_commands::large::Replies;
use cirrus_replication::OwnedSnapshot;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::reply_rights::ReplyRights;

/// If a unit needs a reply's memory, the client may pause for this long.
const CONTENDED_IDLE_TIME: Duration = Duration::from_secs(5);
/// It then has this long for the whole reply, so that reading slowly gains it little.
const CONTENDED_LIFETIME: Duration = Duration::from_secs(15);

pub(super) struct OpenReply {
    pub(super) owner: OwnedPrincipal,
    pub(super) shard_id: u32,
    pub(super) limits: Limits,
    pub(super) user: Vec<u8>,
    pub(super) request_id: Option<RequestId>,
    /// The reply of a write may hold popped elements, so it is never evicted.
    pub(super) has_written: bool,
    pub(super) memory_bytes: usize,
    pub(super) replies: Mutex<Replies>,
    pub(super) snapshot: OwnedSnapshot,
    pub(super) rights: ReplyRights,
    /// How often its user had been erased when the unit began.
    pub(super) erasures: u32,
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
pub(super) struct OpenReplies {
    by_id: Mutex<BTreeMap<u64, Entry>>,
}

impl OpenReplies {
    /// Lets a reply be fetched. Its unit must end with [`Self::keep`] or [`Self::close`].
    pub(super) fn open(&self, id: u64, reply: OpenReply) {
        let entry = Entry {
            reply: Arc::new(reply),
            memory: None,
            opened_at: Instant::now(),
            used_at: Instant::now(),
        };
        self.by_id.lock().insert(id, entry);
    }

    /// Keeps a reply beyond its unit, until it is closed or idle. `reserve` gets its size.
    pub(super) fn keep(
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
    pub(super) fn get(&self, id: u64, caller: &Caller) -> Option<Arc<OpenReply>> {
        let mut by_id = self.by_id.lock();
        let entry = by_id.get_mut(&id)?;
        if entry.reply.owner.as_principal() != Principal::Client(caller) {
            return None;
        }
        entry.used_at = Instant::now();
        Some(entry.reply.clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.lock().is_empty()
    }

    pub(super) fn close(&self, id: u64) {
        // The reply's memory is freed after the lock.
        let _closed = self.by_id.lock().remove(&id);
    }

    /// Whether an earlier attempt of this request has left a reply.
    pub(super) fn has_reply_to(&self, request_id: &RequestId) -> bool {
        let by_id = self.by_id.lock();
        by_id
            .values()
            .any(|entry| entry.reply.request_id.as_ref() == Some(request_id))
    }

    /// Returns whether the selected replies fit into `bytes_max`. If they do not, evicts the
    /// largest reply of a read, provided that it is overdue.
    pub(super) fn fit_or_evict(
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
            tracing::info!("a slow client loses a large Redis reply, whose memory is needed");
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
