//! What an executor knows while its replica leads.

use std::sync::Arc;

use cirrus_kv::transactions::RecentWrites;
use cirrus_kv::{Overlay, ShardHead};
use cirrus_proto::cipher::{Cipher, Sealer};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Effect, Reply, reply};
use cirrus_storage::ShardState;

use crate::shard::unlogged::Predecessors;

/// The executor's state for a term in which this replica leads.
pub(crate) struct Leadership {
    pub(crate) term: u64,
    /// Counts the executor's leaderships. After a failed proposal, another begins in the same term.
    pub(crate) epoch: u64,
    pub(crate) head: ShardHead,
    /// The time in the last head that was stored, or that a proposal in flight will store.
    pub(crate) stored_clock_ms: u64,
    pub(crate) overlay: Overlay,
    /// The sequence number of the last proposal that was passed to Raft.
    pub(crate) sequence: u64,
    /// Number of proposals in flight, and of unlogged batches that are not answered yet.
    pub(crate) in_flight: usize,
    pub(crate) predecessors: Predecessors,
    /// The sequence number of the last proposal that splits the shard.
    pub(crate) split_sequence: Option<u64>,
    /// Whether a proposal has failed to take effect. If so, no command is evaluated until all other
    /// proposals in flight have ended.
    pub(crate) broken: bool,
    /// The key ring with which the effects in flight were sealed. The overlay has them unsealed, so
    /// it must be empty before another key ring is used: otherwise a command could read an erased
    /// user's value there, and store it under the new key.
    pub(crate) sealer: Option<Arc<dyn Sealer>>,
    /// `None` unless a Lock has asked for it lately, so that writes usually cost nothing more.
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
            locked.written_at_ms = recent_writes.ask(lock, locked);
        }
    }

    /// Notes when a command's users were written, as long as Locks keep asking for that.
    #[inline]
    pub(crate) fn note_writes(&mut self, effects: &[Effect]) {
        let Some(recent_writes) = &mut self.recent_writes else {
            return;
        };

        let now_ms = self.head.clock_ms;
        if recent_writes.is_unused(now_ms) {
            self.recent_writes = None;
        } else {
            recent_writes.note(effects, now_ms);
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cirrus_kv::effect;
    use cirrus_proto::internal::v1::{Lock, Locked, Table};

    use super::*;

    fn leadership() -> Leadership {
        Leadership {
            term: 1,
            epoch: 1,
            head: ShardHead::default(),
            stored_clock_ms: 0,
            overlay: Overlay::new(),
            sequence: 0,
            in_flight: 0,
            predecessors: Predecessors::after(0),
            split_sequence: None,
            broken: false,
            sealer: None,
            recent_writes: None,
        }
    }

    fn write_ada(leading: &mut Leadership, now_ms: u64) {
        leading.head.clock_ms = now_ms;
        leading.note_writes(&[effect::put(Table::Data, Bytes::from("ada"), Bytes::new())]);
    }

    /// Returns the time of ada's last write, as a Lock with a fixed time learns it.
    fn lock_ada(leading: &mut Leadership, now_ms: u64) -> u64 {
        leading.head.clock_ms = now_ms;
        let command = Command::own(Kind::Lock(Lock {
            users: vec![Bytes::from("ada")],
            has_fixed_time: true,
            ..Lock::default()
        }));
        let mut reply = Reply {
            kind: Some(reply::Kind::Locked(Locked {
                clock_ms: now_ms,
                ..Locked::default()
            })),
        };

        leading.report_last_write(&command, &mut reply);
        match reply.kind {
            Some(reply::Kind::Locked(locked)) => locked.written_at_ms,
            other => panic!("the reply has become {other:?}"),
        }
    }

    #[test]
    fn writes_are_only_tracked_while_locks_ask_for_them() {
        let mut leading = leadership();
        assert_eq!(lock_ada(&mut leading, 1_000), 1_000);
        for now_ms in (2_000..60_000).step_by(5_000) {
            write_ada(&mut leading, now_ms);
            assert_eq!(lock_ada(&mut leading, now_ms + 1), now_ms);
        }

        write_ada(&mut leading, 100_000);
        assert!(leading.recent_writes.is_none());

        // The write that was not tracked must not seem earlier than it was.
        assert_eq!(lock_ada(&mut leading, 100_500), 100_500);
    }
}
