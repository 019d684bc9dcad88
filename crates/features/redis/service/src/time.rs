//! TIME for the callers that cannot ask a shard's leader.

use cirrus_redis_commands::{Reply, names};
use parking_lot::Mutex;

use crate::session::Session;

/// Whether the caller may send a command without keys to its database's shard. One whose rights
/// cover only some keys may not.
pub(crate) fn may_ask_shard(session: &Session) -> bool {
    let prefix = if session.is_cluster() {
        names::FIRST_DATABASE
    } else {
        session.prefix.clone()
    };
    session.backend().may_read_prefix(&prefix)
}

/// Makes this node's time rise strictly.
#[derive(Default)]
pub(crate) struct NodeTime {
    shown_us: Mutex<u64>,
}

impl NodeTime {
    /// `TIME`
    pub(crate) fn reply(&self, now_ms: u64) -> Reply {
        let mut shown_us = self.shown_us.lock();
        *shown_us = (now_ms * 1000).max(*shown_us + 1);
        Reply::time(*shown_us)
    }
}
