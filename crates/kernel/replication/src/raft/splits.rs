//! What the parts of a replica share about its slots and its splits.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cirrus_kv::{ShardHead, effect, tables};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, LogId, OwnSlots, Table};
use cirrus_storage::{ApplyBatch, Leftovers, ShardState, StateSnapshot, StorageError};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;

use crate::raft::log::into_io;
use crate::state_view::{SealedView, StateView};

/// The key in TABLE_META of the last entry that split the shard.
const LAST_SPLIT_KEY: Bytes = Bytes::from_static(b"split");
/// No leader has this term.
const NO_TERM: u64 = 0;

/// A new shard, which begins with the state of its parent plus a batch.
pub(crate) struct Child {
    pub(crate) shard_id: u32,
    pub(crate) parent: Arc<ShardState>,
    pub(crate) batch: ApplyBatch,
}

/// Makes this node's replica of a new shard durable, and starts it.
pub(crate) type BeginChild =
    Box<dyn Fn(Child) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync>;

#[derive(Clone, Copy)]
enum CachedSlots {
    /// Only the state knows, such as while a snapshot replaces it.
    Unknown,
    /// `None` if the shard has never taken part in a split.
    Known(Option<OwnSlots>),
}

pub(crate) struct Splits {
    begin_child: BeginChild,
    /// A copy of the applied head's field, which every read needs.
    own_slots: Mutex<CachedSlots>,
    /// The term in which this replica has proposed a split whose outcome it does not know yet;
    /// otherwise [`NO_TERM`].
    proposed_in: AtomicU64,
}

impl Splits {
    pub(crate) fn new(begin_child: BeginChild) -> Arc<Splits> {
        Arc::new(Splits {
            begin_child,
            own_slots: Mutex::new(CachedSlots::Unknown),
            proposed_in: AtomicU64::new(NO_TERM),
        })
    }

    /// Returns the shard's slots, if it has taken part in a split. Reads `state` only if they are
    /// not cached.
    pub(crate) fn own_slots(&self, state: &ShardState) -> Result<Option<OwnSlots>, Failure> {
        let cached = *self.own_slots.lock();
        match cached {
            CachedSlots::Known(own_slots) => Ok(own_slots),
            CachedSlots::Unknown => Ok(ShardHead::load(&StateView(state))?.own_slots),
        }
    }

    /// Caches the slots that the state has.
    pub(crate) fn load(&self, state: &ShardState) -> io::Result<()> {
        let head = ShardHead::load(&StateView(state)).map_err(io::Error::other)?;
        self.set(head.own_slots);
        Ok(())
    }

    pub(crate) fn set(&self, own_slots: Option<OwnSlots>) {
        *self.own_slots.lock() = CachedSlots::Known(own_slots);
    }

    /// Whether one of the effects stores a leftover that the shard has given up. A replica that has
    /// dropped its leftovers would keep that one for good.
    pub(crate) fn writes_leftover(&self, effects: &[Effect]) -> bool {
        let cached = *self.own_slots.lock();
        let CachedSlots::Known(own_slots) = cached else {
            return false;
        };
        let Some(kept_slots) = own_slots.and_then(|slots| slots.kept_slots) else {
            return false;
        };

        effects.iter().any(|written| {
            let is_put = effect::value_after(written).is_some();
            is_put && tables::is_outside(kept_slots, written.table(), &written.key)
        })
    }

    pub(crate) fn forget(&self) {
        *self.own_slots.lock() = CachedSlots::Unknown;
    }

    /// Returns the term in which this replica has proposed a split whose outcome is still open.
    pub(crate) fn proposed_in(&self) -> Option<u64> {
        match self.proposed_in.load(Ordering::Acquire) {
            NO_TERM => None,
            term => Some(term),
        }
    }

    pub(crate) fn set_proposed_in(&self, term: Option<u64>) {
        self.proposed_in
            .store(term.unwrap_or(NO_TERM), Ordering::Release);
    }

    /// Creates this node's replica of the new shard `shard_id` for a batch that ends with a split,
    /// and adds an effect to the batch that records the split's log id. `head` is the effect that
    /// stores the new shard's head. The parent applies the batch only afterwards, so after a crash
    /// in between, this runs again.
    pub(crate) async fn split_off(
        &self,
        parent: &Arc<ShardState>,
        batch: &mut ApplyBatch,
        shard_id: u32,
        head: Effect,
    ) -> io::Result<()> {
        let split_entry = batch.applied.encode_to_vec().into();
        let note = effect::put(Table::Meta, LAST_SPLIT_KEY, split_entry);
        batch.effects.push(note);

        // The new shard applies the same batch, and then its own head over the parent's.
        let mut child = Child {
            shard_id,
            parent: parent.clone(),
            batch: batch.clone(),
        };
        child.batch.effects.push(head);
        (self.begin_child)(child).await.map_err(io::Error::other)
    }
}

/// Returns the last entry that split the shard. This may wait for the disk.
pub(crate) fn last_split(state: &ShardState) -> io::Result<Option<LogId>> {
    let Some(bytes) = state.get(Table::Meta, &LAST_SPLIT_KEY).map_err(into_io)? else {
        return Ok(None);
    };
    Ok(Some(LogId::decode(bytes)?))
}

/// Returns the leftovers that a state has given up, if there are any. This may wait for the disk.
pub(crate) fn leftovers_in(
    snapshot: &StateSnapshot<'_>,
) -> Result<Option<Leftovers>, StorageError> {
    let head = ShardHead::load(&SealedView(snapshot))
        .map_err(|failure| StorageError::Failed(failure.message))?;
    Ok(head.kept_slots().map(|kept_slots| Leftovers {
        kept_slots,
        is_outside: tables::is_outside,
    }))
}
