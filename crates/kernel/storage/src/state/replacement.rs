//! Replaces a state that is damaged, or whose store refuses writes.
//!
//! A replacement is a new [`ShardState`] in the next generation. It may be older than the replaced
//! one, so its replica must first apply the log again. Until then, readers keep the replaced state,
//! and none of them sees its data go back.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::generation::NextGeneration;
use super::{Checkpoint, ShardState};
use crate::StorageError;
use crate::durable_files::sync_files_in;

impl ShardState {
    /// Returns the state that has replaced this one, or this one if there is none.
    pub fn newest(self: &Arc<Self>) -> Arc<Self> {
        let successor = self.successor.lock().clone();
        match successor {
            Some(successor) => successor.newest(),
            None => self.clone(),
        }
    }

    /// Whether the state may refuse all writes until [`Self::reopen`]. RocksDB does that after a
    /// compaction has met a damaged block. After a full disk it tries to resume by itself, but may
    /// never succeed, and its C interface cannot tell it to.
    pub fn needs_reopening(&self) -> bool {
        let live = self.live();
        live.damage.is_found() || live.has_found_disk_full.load(Ordering::Relaxed)
    }

    /// Replaces the state with an intact checkpoint, whose directory is moved. Afterwards, this
    /// state can only be read, and [`Self::newest`] returns the new one. Nothing may be applied in
    /// the meantime, and the log must have all entries after the checkpoint.
    ///
    /// # Errors
    /// `Refused` if the checkpoint is incomplete; `Failed`.
    pub fn rebuild(&self, checkpoint_directory: &Path) -> Result<(), StorageError> {
        Checkpoint::open(checkpoint_directory, &self.resources)?;
        sync_files_in(&**self.disk(), checkpoint_directory)?;

        let _ordered = self.writes.lock();
        let generation = self.move_into_next_generation(checkpoint_directory)?;
        self.continue_in(&generation)
    }

    /// Like [`Self::rebuild`], but replaces the newest state with the files that it has flushed.
    /// That keeps any damage, but the new state accepts writes.
    ///
    /// # Errors
    /// `Damaged` if the files can no longer be opened; `Failed`.
    pub fn reopen(self: &Arc<Self>) -> Result<(), StorageError> {
        let replaced = self.newest();
        replaced.continue_with_flushed_files()?;

        // A full disk can cause any number of attempts, whose states must not all stay open.
        let newest = replaced.newest();
        let skipped = self.successor.lock().replace(newest);
        // Closing a state takes long, so it happens outside the lock.
        drop(skipped);
        Ok(())
    }

    fn continue_with_flushed_files(&self) -> Result<(), StorageError> {
        let _ordered = self.writes.lock();
        let live = self.live();
        let generation = self.generations.next()?;

        // Its compactions would take the space that those of the successor need.
        live.store.stop_background_work();
        live.store
            .copy_flushed(generation.path())
            .and_then(|()| live.damage.mark(generation.path()))
            .inspect_err(|_| self.generations.discard(&generation))?;
        self.continue_in(&generation)
    }

    /// Opens a complete generation as this state's successor, and makes it the live one.
    fn continue_in(&self, generation: &NextGeneration) -> Result<(), StorageError> {
        debug_assert!(
            self.successor.lock().is_none(),
            "only the newest state is replaced"
        );
        let opened = self.open_and_publish(generation)?;

        let replaced = self.live();
        replaced.store.stop_background_work();
        replaced.directory.remove_on_close();

        let successor = Self::with(self.resources.clone(), self.generations.clone(), opened);
        *self.successor.lock() = Some(Arc::new(successor));
        Ok(())
    }
}
