//! What a running command learns from its shard's scheduler.

use cirrus_proto::internal::v1::Table;

use crate::ViewError;

/// The surroundings of one run. Code that is deep inside a command reaches them through the
/// command's [`Transaction`](crate::Transaction). The defaults are those outside an executor.
pub trait Scheduling {
    /// Whether other tasks wait for the calling thread, so that the command must be brief.
    fn is_thread_shared(&self) -> bool {
        false
    }

    /// Whether a read has failed because it must not wait on a shared thread.
    fn needs_own_thread(&self) -> bool {
        false
    }

    /// Whether a read has failed because its data is not in memory. The command is evaluated again
    /// once that has been prefetched from the disk.
    fn needs_prefetch(&self) -> bool {
        false
    }

    /// Whether a read has failed for one of these two reasons.
    fn has_stopped_read(&self) -> bool {
        self.needs_own_thread() || self.needs_prefetch()
    }

    /// Whether a read that misses the cache now would end this run for a prefetch.
    fn may_prefetch(&self) -> bool {
        false
    }

    /// Keeps the rest of this run from ending for a prefetch, since it should not be repeated. Its
    /// reads then wait for the disk, on the shard's own thread.
    fn forbid_prefetches(&self) {}

    /// Announces that the run will probably read this key's value.
    ///
    /// # Errors
    /// If the run ends, so that the value is prefetched first, or if the state is unreadable.
    fn expect_value(&self, _key: &[u8]) -> Result<(), ViewError> {
        Ok(())
    }

    /// Announces that the run will read the key `start`, and probably others below `end`.
    ///
    /// # Errors
    /// If the run ends, so that all these are prefetched first, or if the state is unreadable.
    fn read_ahead(&self, _table: Table, _start: &[u8], _end: &[u8]) -> Result<(), ViewError> {
        Ok(())
    }

    /// Whether somebody holds the lock with this key in the leader's memory.
    fn is_locked(&self, _key: &[u8]) -> bool {
        false
    }

    /// Reads the node's clock, in Unix microseconds, if the scheduler has one.
    fn node_time_us(&self) -> Option<u64> {
        None
    }
}

/// The scheduling of a transaction outside an executor. It has its thread to itself, and meets no
/// local lock.
pub(super) struct Unscheduled;

impl Scheduling for Unscheduled {}
