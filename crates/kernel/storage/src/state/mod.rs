//! The state of a shard's replica: the effects of all log entries up to its applied id.
//!
//! A state is a RocksDB instance without a write-ahead log: one column family for each table, and
//! one, `applied`, for the applied id and the membership. New effects first go into a buffer. A
//! single write batch later moves them to RocksDB, which flushes all tables atomically, so the
//! state on disk always corresponds to exactly one applied id: [`ShardState::flushed`]. The
//! simulator keeps the tables in memory instead.
//!
//! ```text
//!            flushed()                                  applied()
//!   ─────────────┼──────────────┬───────────────────────────┼─────► log index
//!    on disk     │ in memtables │ in the buffer             │ in the log only
//!                │ lost by a crash, replayed from the log   │
//! ```
//!
//! | file | holds |
//! | --- | --- |
//! | `recent` | the buffer with the latest effects |
//! | `buffer_budget` | when that buffer is full |
//! | `tables` | the names of the tables |
//! | `store` | where the tables are: in RocksDB (`rocksdb_store`) or in memory (`memory_store`) |
//! | `read` | lookups, scans and snapshots |
//! | `prefetch` | the node's pool for reads that wait for the disk |
//! | `garbage` | frees the space of large deleted values |
//! | `leftovers` | drops what a split has given to another shard, with RocksDB's `leftover_filter` |
//! | `scan` | merges the buffer with a table, and jumps over the `empty_ranges` that deletions have left |
//! | `brief_scan` | the same within a budget, and without the disk |
//! | `hash` | a hash of the whole state, for comparing replicas |
//! | `damage` | remembers a damaged block |
//! | `replacement` | replaces a state that is damaged, or refuses writes |
//! | `scrub` | reads all blocks, to find damage before a reader does |
//! | `checkpoint` | making, checking, listing and deleting checkpoints |
//! | `replica` | to which replica the state belongs |
//! | `generation` | which directory is the live one, and how it is replaced |

mod backend;
mod brief_scan;
mod buffer_budget;
mod checkpoint;
mod damage;
mod empty_ranges;
mod garbage;
mod generation;
mod hash;
mod leftover_filter;
mod leftovers;
mod memory_store;
pub(crate) mod metric_descriptions;
mod prefetch;
mod read;
mod recent;
mod replacement;
mod replica;
mod rocksdb_store;
mod scan;
mod scrub;
mod store;
mod tables;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub use brief_scan::ScanBudget;
pub(crate) use buffer_budget::BufferBudget;
use buffer_budget::BufferShare;
pub use checkpoint::Checkpoint;
use cirrus_platform::Disk;
use cirrus_proto::internal::v1::{Effect, LogId, ScrubProgress, StoredMembership, Table, effect};
use damage::Damage;
pub use damage::SimulatedDamage;
pub use garbage::WriteLoad;
use generation::{Directory, Generations, NextGeneration};
pub use hash::StateHash;
pub use leftovers::{DropProgress, Leftovers};
use parking_lot::{Mutex, RwLock};
pub(crate) use prefetch::DiskPool;
pub use prefetch::{DiskWaitTimer, Miss, PREFETCH_BYTES_TARGET, PrefetchBudget};
pub use read::{PinnedState, StateSnapshot, Visit};
use recent::Recent;
pub use scrub::Scrub;
use store::Store;
pub use store::{Coverage, InMemory};
use tables::{APPLIED_LOG_ID, table_name};
use tokio::time::Instant;

use crate::durable_files::{sync_files_in, sync_parent};
use crate::{SharedResources, StorageError};

/// A state's position in the log.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Applied {
    /// The last log entry whose effects the state contains; `None` if the state is new.
    pub log_id: Option<LogId>,
    /// The last membership of the shard's Raft group; the default value if there is none.
    pub membership: StoredMembership,
}

/// Effects that are applied together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ApplyBatch {
    /// The effects, in order. If several change the same key, the last one counts.
    pub effects: Vec<Effect>,
    /// The last log entry whose effects are in this batch.
    pub applied: LogId,
    /// The membership, if one of the entries changed it.
    pub membership: Option<StoredMembership>,
}

/// The approximate sizes of a state, for metrics and status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateStatistics {
    /// Size of the live table files, in bytes.
    pub disk_bytes: u64,
    /// Size of the memtables and of the buffer with the latest effects, in bytes.
    pub memory_bytes: u64,
    /// Memory of the open table files outside the block cache, in bytes.
    pub table_reader_bytes: u64,
    /// Estimated number of keys in all tables, without the buffer. Keys that were overwritten or
    /// deleted may be counted more than once.
    pub entries_estimate: u64,
}

/// The state of a shard's replica.
pub struct ShardState {
    buffer_share: BufferShare,
    resources: SharedResources,
    generations: Generations,
    live: RwLock<Arc<Live>>,
    /// Locked while writing to the live instance or replacing it, so that no effect is written to
    /// an instance that has been replaced.
    writes: Mutex<()>,
    applied_bytes: metrics::Counter,
    /// A state that has replaced this one. It stays open as long as this one does, so whoever waits
    /// for the newest state's last reader also waits for the readers of this one.
    successor: Mutex<Option<Arc<ShardState>>>,
}

/// The store that currently serves reads and writes.
struct Live {
    store: Box<dyn Store>,
    applied: RwLock<Applied>,
    recent: Recent,
    /// Number of deletions since the last [`ShardState::flush`].
    deletions: AtomicU64,
    garbage: garbage::Garbage,
    cleanup: leftovers::Cleanup,
    damage: Damage,
    has_found_disk_full: AtomicBool,
    scrub_progress: Mutex<ScrubProgress>,
    /// This must be declared after `store`, so that the directory of a replaced state is only
    /// removed after RocksDB has closed it.
    directory: Directory,
}

impl Live {
    fn open(directory: PathBuf, resources: &SharedResources) -> Result<Self, StorageError> {
        let damage = Damage::load(resources.disk().clone(), &directory);
        let scrub_progress = scrub::load_progress(&**resources.disk(), &directory);
        let store = backend::open(&directory, resources, damage.compactions())?;
        let applied = store::applied(|table, key| store.get(table, key))?;
        let cleanup = leftovers::Cleanup::load(&*store)?;
        Ok(Self {
            store,
            applied: RwLock::new(applied),
            recent: Recent::default(),
            deletions: AtomicU64::new(0),
            garbage: Default::default(),
            cleanup,
            damage,
            has_found_disk_full: AtomicBool::new(false),
            scrub_progress: Mutex::new(scrub_progress),
            directory: Directory::new(resources.disk().clone(), directory),
        })
    }

    /// Passes on a result of the store, and marks the state if it reveals damage or a full disk.
    #[inline]
    fn watch<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        result.inspect_err(|error| self.note_error(error))
    }

    #[cold]
    fn note_error(&self, error: &StorageError) {
        self.damage.note(error);
        if StorageError::is_full_disk_in(&error.to_string()) {
            self.has_found_disk_full.store(true, Ordering::Relaxed);
        }
    }

    /// Moves the buffered effects to the store.
    fn write_back(&self) -> Result<(), StorageError> {
        self.recent.write_back(|buffer| {
            let started = Instant::now();
            // The estimate only decides when to compact, so its failure must not stop the write.
            if let Err(error) = self.garbage.estimate(buffer, &*self.store) {
                tracing::warn!(
                    %error,
                    "cannot measure the size of deleted values; check this node's disk"
                );
                self.damage.note(&error);
            }
            let bytes = self.watch(self.store.write(buffer))?;
            self.garbage.note_written(bytes);
            metrics::histogram!("cirrus_state_write_back_seconds").record(started.elapsed());
            metrics::counter!("cirrus_state_write_back_bytes_total").increment(bytes);
            Ok(())
        })
    }
}

/// Writes the buffer to RocksDB before RocksDB closes. When it closes, RocksDB flushes its
/// memtables, so closing a state normally loses nothing.
impl Drop for Live {
    fn drop(&mut self) {
        if let Err(error) = self.write_back() {
            tracing::warn!(
                %error,
                "could not flush a replica while closing it; no data is lost, because the Raft \
                 log has the changes"
            );
        }
    }
}

impl ShardState {
    /// Opens or creates the state in `directory`. Finishes or undoes an install that a crash
    /// interrupted.
    ///
    /// # Errors
    /// `Damaged`, `Failed`.
    pub fn open(directory: &Path, resources: &SharedResources) -> Result<Self, StorageError> {
        let (generations, live_directory) = Generations::open(resources.disk().clone(), directory)?;
        let live = Live::open(live_directory, resources)?;
        Ok(Self::with(resources.clone(), generations, live))
    }

    fn with(resources: SharedResources, generations: Generations, live: Live) -> Self {
        Self {
            buffer_share: resources.buffer_budget.share(),
            resources,
            generations,
            live: RwLock::new(Arc::new(live)),
            writes: Mutex::default(),
            applied_bytes: metrics::counter!("cirrus_state_apply_bytes_total"),
            successor: Mutex::default(),
        }
    }

    /// Returns the disk with the state.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        self.resources.disk()
    }

    fn live(&self) -> Arc<Live> {
        self.live.read().clone()
    }

    /// Returns the state's position in the log, including unflushed effects. It covers every effect
    /// that a reader may have seen.
    pub fn applied(&self) -> Applied {
        self.live().applied.read().clone()
    }

    /// Returns the log id of [`Self::applied`], without copying the membership.
    pub fn applied_log_id(&self) -> Option<LogId> {
        self.live.read().applied.read().log_id
    }

    /// Applies a batch atomically, together with its applied id and membership. Normally this only
    /// writes to memory. If the buffer has reached twice its intended size, because nobody called
    /// [`Self::write_back`] in time, it is written back first.
    ///
    /// # Errors
    /// `Refused` if an effect names no table or no change, or if `applied` does not increase;
    /// `Failed`.
    pub fn apply(&self, batch: &ApplyBatch) -> Result<(), StorageError> {
        let _ordered = self.writes.lock();
        let live = self.live();

        let last_applied = live.applied.read().log_id;
        if let Some(applied) = last_applied
            && applied.index >= batch.applied.index
        {
            return Err(StorageError::Refused(format!(
                "apply up to index {}, but {} is applied already",
                batch.applied.index, applied.index
            )));
        }
        let changes = batch
            .effects
            .iter()
            .map(change_of)
            .collect::<Result<Vec<_>, _>>()?;

        if self.is_write_back_overdue() {
            metrics::counter!("cirrus_state_write_stalls_total").increment(1);
            live.write_back()?;
        }

        let mut bytes = 0;
        let mut deletions = 0;
        // Hold this lock while the effects become readable, so that `applied` includes every effect
        // that somebody has read.
        let mut applied = live.applied.write();
        live.recent
            .add(batch.applied, batch.membership.as_ref(), |buffer| {
                for (table, key, value) in changes {
                    bytes += (key.len() + value.map_or(0, <[u8]>::len)) as u64;
                    deletions += u64::from(value.is_none());
                    buffer.set(table, key, value);
                }
            });
        applied.log_id = Some(batch.applied);
        if let Some(membership) = &batch.membership {
            applied.membership = membership.clone();
        }
        drop(applied);

        live.deletions.fetch_add(deletions, Ordering::Relaxed);
        self.applied_bytes.increment(bytes);
        Ok(())
    }

    /// Returns the memory used by the buffer with the latest effects, in bytes.
    pub fn buffered_bytes(&self) -> u64 {
        self.live().recent.bytes() as u64
    }

    /// Whether the buffer with the latest effects is full, and not being written back yet.
    pub fn is_write_back_due(&self) -> bool {
        let filling = self.live().recent.filling();
        !filling.is_another_leaving && self.buffer_share.is_reached(&filling, 1)
    }

    /// Whether [`Self::apply`] would have to write back the buffer itself.
    pub fn is_write_back_overdue(&self) -> bool {
        let filling = self.live().recent.filling();
        self.buffer_share.is_reached(&filling, 2)
    }

    /// Writes the buffer with the latest effects to RocksDB's memtables. This takes milliseconds,
    /// or longer if flushes cannot keep up. Reads and [`Self::apply`] can continue while it runs.
    ///
    /// # Errors
    /// `Failed`. Everything that could not be written stays in the buffer.
    pub fn write_back(&self) -> Result<(), StorageError> {
        self.live().write_back()
    }

    /// Writes everything that has been applied so far to disk, so that [`Self::flushed`] includes
    /// it.
    ///
    /// # Errors
    /// `Failed`.
    pub fn flush(&self) -> Result<(), StorageError> {
        flush(&self.live())
    }

    /// Returns the applied id that survives a crash. It advances with [`Self::flush`], with a
    /// checkpoint, and whenever a memtable is full.
    ///
    /// # Errors
    /// `Failed`, `Damaged`.
    pub fn flushed(&self) -> Result<Option<LogId>, StorageError> {
        let live = self.live();
        let stored = live.watch(live.store.flushed(APPLIED_LOG_ID))?;
        store::decoded(APPLIED_LOG_ID, stored)
    }

    /// Returns the number of deletions since the last [`Self::flush`]. A deletion frees its space
    /// only after a flush and a compaction.
    pub fn unflushed_deletions(&self) -> u64 {
        self.live().deletions.load(Ordering::Relaxed)
    }

    /// If enough of the state's space belongs to deleted values, frees a part of it, which may
    /// take some seconds. Returns whether this should be called again.
    ///
    /// # Errors
    /// `Failed`.
    pub fn reclaim_space(&self, load: WriteLoad) -> Result<bool, StorageError> {
        let live = self.live();
        if live.damage.is_found() {
            // A compaction that meets the damage would make the store refuse all writes.
            return Ok(false);
        }
        live.write_back()?;
        live.watch(live.garbage.collect(&*live.store, load))
    }

    /// Creates a checkpoint in `directory`, which must not exist yet. It contains at least
    /// everything that has been applied so far. [`Self::apply`] can continue while the checkpoint
    /// is being created. Table files are hard links, so `directory` must be on the state's file
    /// system.
    ///
    /// # Errors
    /// `Refused` if `directory` exists; `Damaged`, `Failed`.
    pub fn checkpoint(&self, directory: &Path) -> Result<Checkpoint, StorageError> {
        let started = Instant::now();
        let live = self.live();
        if self.disk().exists(directory) {
            return Err(StorageError::Refused(format!(
                "checkpoint {} exists",
                directory.display()
            )));
        }

        live.write_back()?;
        live.watch(live.store.checkpoint(directory))?;

        let checkpoint = live.watch(Checkpoint::read(directory, &self.resources))?;
        metrics::histogram!("cirrus_state_checkpoint_seconds").record(started.elapsed());
        Ok(checkpoint)
    }

    /// Replaces the whole state with a checkpoint, whose directory is moved into the state's
    /// directory. Readers see either the old state or the new one, even after a crash at any point.
    ///
    /// # Errors
    /// `Refused` if the checkpoint is incomplete, in which case nothing has changed; `Failed`.
    pub fn install(&self, checkpoint_directory: &Path) -> Result<(), StorageError> {
        self.install_observed(checkpoint_directory, &mut |_| {})
    }

    /// Like [`Self::install`], but calls `observe` between the steps, so that a test can simulate a
    /// crash there.
    fn install_observed(
        &self,
        checkpoint_directory: &Path,
        observe: &mut dyn FnMut(&str),
    ) -> Result<(), StorageError> {
        Checkpoint::open(checkpoint_directory, &self.resources)?;
        sync_files_in(&**self.disk(), checkpoint_directory)?;
        observe("verified");

        let _ordered = self.writes.lock();
        let generation = self.move_into_next_generation(checkpoint_directory)?;
        observe("moved");

        let installed = Arc::new(self.open_and_publish(&generation)?);
        observe("published");

        let replaced = std::mem::replace(&mut *self.live.write(), installed);
        replaced.directory.remove_on_close();
        // This closes the old state, unless a reader still uses it.
        drop(replaced);
        observe("removed");
        metrics::counter!("cirrus_state_installs_total").increment(1);
        Ok(())
    }

    /// Opens a complete generation, and makes it the one that a restart finds. If that fails, it is
    /// discarded, since its links would keep the state's files from ever being freed.
    fn open_and_publish(&self, generation: &NextGeneration) -> Result<Live, StorageError> {
        let published =
            Live::open(generation.path().to_owned(), &self.resources).and_then(|opened| {
                self.generations.publish(generation)?;
                Ok(opened)
            });
        published.inspect_err(|_| self.generations.discard_unless_live(generation))
    }

    /// Makes a directory the next generation, which is not the live one yet.
    fn move_into_next_generation(&self, directory: &Path) -> Result<NextGeneration, StorageError> {
        // A stopped group may still be installing a snapshot. If it published that now, a restart
        // would open other files than those to which the successor writes.
        if self.successor.lock().is_some() {
            let problem = "the state has been replaced".to_owned();
            return Err(StorageError::Refused(problem));
        }

        let generation = self.generations.next()?;
        self.disk()
            .rename(directory, generation.path())
            .map_err(StorageError::file("move", directory))?;
        sync_parent(&**self.disk(), generation.path())?;
        sync_parent(&**self.disk(), directory)?;
        Ok(generation)
    }

    /// Returns the sizes of the state.
    pub fn statistics(&self) -> StateStatistics {
        let stored = self.live().store.statistics();
        StateStatistics {
            memory_bytes: stored.memory_bytes + self.buffered_bytes(),
            ..stored
        }
    }

    /// Returns the free disk space that the state's largest overdue compaction may need for a
    /// while; 0 if none is due. This may wait for the disk.
    ///
    /// # Errors
    /// `Failed`.
    pub fn compaction_backlog_bytes(&self) -> Result<u64, StorageError> {
        self.live().store.compaction_backlog_bytes()
    }
}

fn flush(live: &Live) -> Result<(), StorageError> {
    let started = Instant::now();

    // This comes first: what is applied from now on may miss this flush.
    live.deletions.store(0, Ordering::Relaxed);

    live.write_back()?;
    live.watch(live.store.flush())?;
    metrics::histogram!("cirrus_state_flush_seconds").record(started.elapsed());
    Ok(())
}

/// A table, a key in it, and the key's new value; `None` if the key is deleted.
type Change<'effect> = (Table, &'effect [u8], Option<&'effect [u8]>);

fn change_of(effect: &Effect) -> Result<Change<'_>, StorageError> {
    let table = Table::try_from(effect.table)
        .map_err(|_| StorageError::Refused(format!("table {} is unknown", effect.table)))?;
    // This refuses the unspecified table.
    table_name(table)?;

    match &effect.change {
        Some(effect::Change::Put(value)) => Ok((table, &effect.key, Some(value))),
        Some(effect::Change::Delete(true)) => Ok((table, &effect.key, None)),
        Some(effect::Change::Delete(false)) | None => Err(StorageError::Refused(
            "an effect without a change".to_owned(),
        )),
    }
}

#[cfg(test)]
mod tests;
