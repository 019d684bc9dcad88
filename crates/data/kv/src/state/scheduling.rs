//! What a running command learns from its shard's scheduler, and asks of it.

/// The scheduler's side of one evaluation. Code that is deep inside a command reaches it through
/// the command's [`Transaction`](crate::Transaction), so that no error has to carry the request
/// through Lua or SQLite.
pub trait Scheduling {
    /// Whether other tasks wait for the calling thread, so that the command must be brief.
    fn is_thread_shared(&self) -> bool;

    /// Discards this run, and has the command evaluated again on its shard's own thread. Only call
    /// this on a shared thread.
    fn request_own_thread(&self);

    /// Whether that was requested, or a read has needed the disk.
    fn needs_own_thread(&self) -> bool;

    /// Whether somebody holds the lock with this key in the leader's memory.
    fn is_locked(&self, key: &[u8]) -> bool;

    /// Reads the node's clock, in Unix microseconds, if the scheduler has one.
    fn node_time_us(&self) -> Option<u64> {
        None
    }
}

/// The scheduling of a transaction outside an executor. It has its thread to itself, and meets no
/// local lock.
pub(super) struct Unscheduled;

impl Scheduling for Unscheduled {
    fn is_thread_shared(&self) -> bool {
        false
    }

    fn request_own_thread(&self) {}

    fn needs_own_thread(&self) -> bool {
        false
    }

    fn is_locked(&self, _key: &[u8]) -> bool {
        false
    }
}
