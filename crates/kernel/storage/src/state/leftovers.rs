//! Drops the entries that a split has given to another shard, without the log.
//!
//! A pass searches for the next leftover, and rewrites the files from there on without leftovers.
//! It ends when the search finds none, so it does not have to trust a compaction. It then stores
//! its slots among the tables, so that snapshots and forks know of it. A restart only repeats the
//! search.
//!
//! Invariants:
//! - Nothing is dropped before the entry that gives up the leftovers is flushed. Otherwise a crash
//!   could take the state back to before the split, from where it would fork a shard without data.
//! - Nothing is dropped while a snapshot from before that entry is open. RocksDB's compaction
//!   filters ignore snapshots, and the reader of such a snapshot may still own the entries.
//! - A step rewrites only as much as the disk has room for. Its old files free no space as long as
//!   the other shard of the split links to them.
//!
//! Deleting the leftovers one by one would respect snapshots, but would write each key once more,
//! and the compactions would still have to follow.

use std::ops::ControlFlow;

use cirrus_proto::internal::v1::Table;
use cirrus_proto::merge::Direction;
use cirrus_proto::v1::SlotRange;
use parking_lot::Mutex;
use prost::Message as _;

use super::store::{self, Store, StoreScan};
use super::tables::{APPLIED, APPLIED_CLEANED_SLOTS, TABLES, table_name};
use super::{Live, PinnedState, ShardState};
use crate::StorageError;

/// One step of the search reads keys and values of about this size.
const SEARCH_BYTES: usize = 16 << 20;
/// A leftover can outlast a compaction: RocksDB may have begun one of its own just before, without
/// the filter, and then leaves that one's new files alone. This many in a row are a failure.
const COMPACTIONS_MAX: usize = 4;

/// The entries of a state that belong to other shards.
#[derive(Clone, Copy)]
pub struct Leftovers {
    /// The slots whose entries stay.
    pub kept_slots: SlotRange,
    /// Whether an entry belongs to a slot outside a range. It must never panic, since RocksDB's
    /// threads call it.
    pub is_outside: fn(SlotRange, Table, &[u8]) -> bool,
}

impl Leftovers {
    pub(super) fn contain(&self, table: Table, key: &[u8]) -> bool {
        (self.is_outside)(self.kept_slots, table, key)
    }
}

/// What a step of [`PinnedState::drop_leftovers`] has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropProgress {
    /// The next step can follow at once.
    Advanced,
    /// Nothing for now: the state has not given up its leftovers yet, an old snapshot is still
    /// open, or the state is damaged.
    Blocked,
    /// Nothing, since even the smallest step does not fit on the disk.
    NoRoom {
        /// How much more free space that step needs.
        missing_bytes: u64,
    },
    /// No leftovers remain.
    Complete,
}

/// How far one generation of a state has dropped its leftovers.
pub(super) struct Cleanup {
    /// The slots of the last complete pass. The lock is never held while the disk is accessed.
    cleaned_slots: Mutex<Option<SlotRange>>,
    pass: Mutex<Option<Pass>>,
}

impl Cleanup {
    pub(super) fn load(store: &dyn Store) -> Result<Cleanup, StorageError> {
        let stored = store.get(APPLIED, APPLIED_CLEANED_SLOTS)?;
        Ok(Cleanup {
            cleaned_slots: Mutex::new(store::decoded(APPLIED_CLEANED_SLOTS, stored)?),
            pass: Mutex::default(),
        })
    }
}

/// A place in the state.
#[derive(Clone, Default, PartialEq, Eq)]
struct Cursor {
    /// The table's position for [`table_at`].
    table: usize,
    key: Vec<u8>,
}

/// Returns the table at a position of a pass. The expiry index comes first, since its leftovers can
/// hold up the removal of expired values.
fn table_at(position: usize) -> Option<Table> {
    let others = TABLES.into_iter().filter(|table| *table != Table::Expiry);
    std::iter::once(Table::Expiry).chain(others).nth(position)
}

/// Why a search has stopped.
enum Search {
    /// The cursor is at a leftover in this table.
    Found(Table),
    /// It has read enough for one step.
    Paused,
    /// No leftover follows.
    Ended,
}

/// One pass over all tables.
struct Pass {
    leftovers: Leftovers,
    /// Snapshots of the store from this sequence number on have given up the leftovers.
    sequence_number: u64,
    /// No leftover lies before this place.
    cursor: Cursor,
    /// The leftover at which the last compaction began.
    compacted_from: Option<Cursor>,
    /// How many compactions have begun there.
    compaction_count: usize,
}

impl Pass {
    fn begin(live: &Live, leftovers: Leftovers) -> Result<Pass, StorageError> {
        super::flush(live)?;
        Ok(Pass {
            leftovers,
            sequence_number: live.store.sequence_number(),
            cursor: Cursor::default(),
            compacted_from: None,
            compaction_count: 0,
        })
    }

    fn step(&mut self, store: &dyn Store, room_bytes: u64) -> Result<DropProgress, StorageError> {
        if store.has_snapshot_before(self.sequence_number)? {
            return Ok(DropProgress::Blocked);
        }

        match self.search(store)? {
            Search::Found(table) => self.compact(store, table, room_bytes),
            Search::Paused => Ok(DropProgress::Advanced),
            Search::Ended => Ok(DropProgress::Complete),
        }
    }

    /// Moves the cursor towards the next leftover.
    fn search(&mut self, store: &dyn Store) -> Result<Search, StorageError> {
        let snapshot = store.snapshot();
        let mut read_bytes = 0;

        while let Some(table) = table_at(self.cursor.table) {
            let scan = StoreScan {
                direction: Direction::Ascending,
                table: table_name(table)?,
                start: &self.cursor.key,
                end: None,
                fills_cache: false,
                note_empty: &|_, _, _| {},
            };
            let mut stopped_at = None;
            snapshot.scan(&scan, &mut |key, value| {
                if read_bytes >= SEARCH_BYTES || self.leftovers.contain(table, key) {
                    stopped_at = Some(key.to_vec());
                    return ControlFlow::Break(());
                }
                read_bytes += key.len() + value.len();
                ControlFlow::Continue(())
            })?;

            if let Some(key) = stopped_at {
                let is_leftover = self.leftovers.contain(table, &key);
                self.cursor.key = key;
                return Ok(if is_leftover {
                    Search::Found(table)
                } else {
                    Search::Paused
                });
            }
            self.cursor.table += 1;
            self.cursor.key.clear();
        }
        Ok(Search::Ended)
    }

    /// Drops the leftover at the cursor, and some that follow. The cursor stays, so that the next
    /// search checks the result.
    fn compact(
        &mut self,
        store: &dyn Store,
        table: Table,
        room_bytes: u64,
    ) -> Result<DropProgress, StorageError> {
        if self.compacted_from.as_ref() != Some(&self.cursor) {
            self.compacted_from = Some(self.cursor.clone());
            self.compaction_count = 0;
        }
        if self.compaction_count == COMPACTIONS_MAX {
            return Err(StorageError::Failed(format!(
                "{COMPACTIONS_MAX} compactions of the table {} have not deleted the data that a \
                 split gave to another shard; check this node's disk",
                table_name(table)?
            )));
        }

        let progress = store.drop_leftovers(self.leftovers, table, &self.cursor.key, room_bytes)?;
        if progress == DropProgress::Advanced {
            self.compaction_count += 1;
        }
        Ok(progress)
    }
}

impl ShardState {
    /// Returns the slots for which [`PinnedState::drop_leftovers`] was last complete, in this state
    /// or in one of which it is a copy. Does not access the disk.
    pub fn cleaned_slots(&self) -> Option<SlotRange> {
        *self.live.read().cleanup.cleaned_slots.lock()
    }
}

impl PinnedState {
    /// Takes one step towards dropping the leftovers, which may take some seconds. They vanish in
    /// no particular order, and also from snapshots that are taken after the first step.
    ///
    /// The step begins only if `room_bytes` suffice for the shared files in its range. Beyond that,
    /// it needs the working space of any compaction.
    ///
    /// The caller must have read `leftovers` from this very `PinnedState`, since the state that
    /// replaces it may be an older one. No leftover may be written afterwards.
    ///
    /// # Errors
    /// `Damaged`, `Failed`. The next step begins a new pass.
    pub fn drop_leftovers(
        &self,
        leftovers: Leftovers,
        room_bytes: u64,
    ) -> Result<DropProgress, StorageError> {
        let live = &*self.live;
        if live.damage.is_found() {
            // A compaction that meets the damage would make the store refuse all writes.
            return Ok(DropProgress::Blocked);
        }

        let mut running = live.cleanup.pass.lock();
        let mut pass = match running.take() {
            Some(pass) if pass.leftovers.kept_slots == leftovers.kept_slots => pass,
            _ => Pass::begin(live, leftovers)?,
        };

        let progress = live.watch(pass.step(&*live.store, room_bytes))?;
        match progress {
            DropProgress::Complete => note_cleaned(live, leftovers.kept_slots)?,
            DropProgress::Advanced | DropProgress::Blocked | DropProgress::NoRoom { .. } => {
                *running = Some(pass)
            }
        }
        Ok(progress)
    }
}

fn note_cleaned(live: &Live, slots: SlotRange) -> Result<(), StorageError> {
    let stored = slots.encode_to_vec();
    live.watch(live.store.write_note(APPLIED_CLEANED_SLOTS, &stored))?;
    super::flush(live)?;

    *live.cleanup.cleaned_slots.lock() = Some(slots);
    Ok(())
}
