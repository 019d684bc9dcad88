//! The large replies that a leader keeps while their clients' nodes fetch them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cirrus_limiter::Permit;
use cirrus_redis_commands::large::Replies;
use cirrus_replication::{OwnedSnapshot, TransactionPermit};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(super) struct OpenReply {
    pub(super) replies: Mutex<Replies>,
    pub(super) snapshot: OwnedSnapshot,
    /// How often its user had been erased when the unit began.
    pub(super) erasures: u32,
    pub(super) _memory: Permit,
    /// Another leader could not continue the reply, so a planned change waits for it a little.
    pub(super) _in_progress: Arc<TransactionPermit>,
}

struct Entry {
    reply: Arc<OpenReply>,
    used_at: Instant,
}

#[derive(Default)]
pub(super) struct OpenReplies {
    by_id: Mutex<BTreeMap<u64, Entry>>,
}

impl OpenReplies {
    /// Keeps a reply until it is closed, or nobody has asked for it for this long.
    pub(super) fn open(self: &Arc<Self>, id: u64, reply: OpenReply, idle_time: Duration) {
        let entry = Entry {
            reply: Arc::new(reply),
            used_at: Instant::now(),
        };
        self.by_id.lock().insert(id, entry);
        tokio::spawn(close_when_idle(Arc::downgrade(self), id, idle_time));
    }

    pub(super) fn get(&self, id: u64) -> Option<Arc<OpenReply>> {
        let mut by_id = self.by_id.lock();
        let entry = by_id.get_mut(&id)?;
        entry.used_at = Instant::now();
        Some(entry.reply.clone())
    }

    pub(super) fn close(&self, id: u64) {
        // The reply's memory is freed after the lock.
        let _closed = self.by_id.lock().remove(&id);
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
