//! What an executor knows while its replica leads.

use std::sync::Arc;

use cirrus_kv::transactions::RecentWrites;
use cirrus_kv::{Overlay, ShardHead};
use cirrus_proto::cipher::{Cipher, Sealer};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Reply, reply};
use cirrus_storage::ShardState;

/// The executor's state for a term in which this replica leads.
pub(crate) struct Leadership {
    pub(crate) term: u64,
    pub(crate) head: ShardHead,
    /// The time in the last head that was stored, or that a proposal in flight will store.
    pub(crate) stored_clock_ms: u64,
    pub(crate) overlay: Overlay,
    /// The sequence number of the last proposal that was passed to Raft.
    pub(crate) sequence: u64,
    /// Number of proposals in flight.
    pub(crate) in_flight: usize,
    /// The sequence number of the last proposal that splits the shard.
    pub(crate) split_sequence: Option<u64>,
    /// Whether a proposal has failed to take effect. If so, no command is evaluated until all other
    /// proposals in flight have ended.
    pub(crate) broken: bool,
    /// The key ring with which the effects in flight were sealed. The overlay has them unsealed, so
    /// it must be empty before another key ring is used: otherwise a command could read an erased
    /// user's value there, and store it under the new key.
    pub(crate) sealer: Option<Arc<dyn Sealer>>,
    /// `None` until a Lock first asks for it, so that other shards' writes cost nothing more.
    pub(crate) recent_writes: Option<Box<RecentWrites>>,
}

impl Leadership {
    /// Adds to the reply of a Lock when its users were last written, if it asks for that.
    #[inline]
    pub(crate) fn report_last_write(&mut self, command: &Command, reply: &mut Reply) {
        if let Some(Kind::Lock(lock)) = &command.kind
            && lock.has_fixed_time
            && let Some(reply::Kind::Locked(locked)) = &mut reply.kind
        {
            let now_ms = self.head.clock_ms;
            let recent_writes = self
                .recent_writes
                .get_or_insert_with(|| Box::new(RecentWrites::since(now_ms)));
            locked.written_at_ms = recent_writes.last_write_ms(lock, locked);
        }
    }

    /// Whether the node has another key ring by now.
    pub(crate) fn has_old_keys(&self, state: &ShardState) -> bool {
        // The node returns the same `Arc` until its keys change, so the addresses tell.
        let address = |sealer: &Arc<dyn Sealer>| Arc::as_ptr(sealer).cast::<()>();
        let current = state.cipher().and_then(Cipher::sealer);
        current.as_ref().map(address) != self.sealer.as_ref().map(address)
    }
}
