//! What the parts of a replica share about its slots and its splits (docs/decisions/0046).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cirrus_kv::{ShardHead, effect};
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::{Effect, LogId, OwnSlots, Table};
use cirrus_storage::{ApplyBatch, ShardState};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message as _;

use crate::raft::log::into_io;
use crate::state_view::StateView;

/// The key in TABLE_META of the last entry that split the shard.
const LAST_SPLIT_KEY: Bytes = Bytes::from_static(b"split");

/// A new shard, which begins with the state of its parent plus a batch.
pub(crate) struct Child {
    pub(crate) shard_id: u32,
    pub(crate) parent: Arc<ShardState>,
    pub(crate) batch: ApplyBatch,
}

/// Makes this node's replica of a new shard durable, and starts it.
pub(crate) type BeginChild =
    Box<dyn Fn(Child) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync>;

pub(crate) struct Splits {
    begin_child: BeginChild,
    /// A copy of the applied head's field, which every read needs. `None` if only the state knows,
    /// such as while a snapshot replaces it.
    own_slots: Mutex<Option<Option<OwnSlots>>>,
    /// The term in which this replica has proposed a split whose outcome it does not know yet;
    /// otherwise 0.
    proposed_in: AtomicU64,
}

impl Splits {
    pub(crate) fn new(begin_child: BeginChild) -> Arc<Splits> {
        Arc::new(Splits {
            begin_child,
            own_slots: Mutex::default(),
            proposed_in: AtomicU64::new(0),
        })
    }

    pub(crate) fn own_slots(&self, state: &ShardState) -> Result<Option<OwnSlots>, Failure> {
        let known = *self.own_slots.lock();
        known.map_or_else(|| Ok(ShardHead::load(&StateView(state))?.own_slots), Ok)
    }

    pub(crate) fn load(&self, state: &ShardState) -> io::Result<()> {
        self.set(
            ShardHead::load(&StateView(state))
                .map_err(io::Error::other)?
                .own_slots,
        );
        Ok(())
    }

    pub(crate) fn set(&self, own_slots: Option<OwnSlots>) {
        *self.own_slots.lock() = Some(own_slots);
    }

    pub(crate) fn forget(&self) {
        *self.own_slots.lock() = None;
    }

    pub(crate) fn proposed_in(&self) -> Option<u64> {
        Some(self.proposed_in.load(Ordering::Acquire)).filter(|term| *term != 0)
    }

    pub(crate) fn set_proposed_in(&self, term: Option<u64>) {
        self.proposed_in.store(term.unwrap_or(0), Ordering::Release);
    }

    /// Begins the new shard of a batch that ends with a split, and notes the split in the batch.
    /// The parent applies the batch only afterwards, so a crash in between repeats this.
    pub(crate) async fn split_off(
        &self,
        parent: &Arc<ShardState>,
        batch: &mut ApplyBatch,
        shard_id: u32,
        head: Effect,
    ) -> io::Result<()> {
        batch.effects.push(effect::put(
            Table::Meta,
            LAST_SPLIT_KEY,
            batch.applied.encode_to_vec().into(),
        ));
        let mut batch = batch.clone();
        batch.effects.push(head);
        (self.begin_child)(Child {
            shard_id,
            parent: parent.clone(),
            batch,
        })
        .await
        .map_err(io::Error::other)
    }
}

/// Returns the last entry that split the shard. This may wait for the disk.
pub(crate) fn last_split(state: &ShardState) -> io::Result<Option<LogId>> {
    Ok(state
        .get(Table::Meta, &LAST_SPLIT_KEY)
        .map_err(into_io)?
        .map(LogId::decode)
        .transpose()?)
}
