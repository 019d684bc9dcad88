//! Reads all blocks of a state from the disk, which checks their checksums.
//!
//! The live store would answer from its cache, which hides what has happened to the disk since. So
//! a scrub reads a copy that consists of hard links. The copy keeps files on the disk that the
//! state has deleted, so a long pass uses one copy after the other. The file SCRUB among the
//! state's files says where to go on, also after a restart.
//!
//! Comparing the replicas' hashes cannot replace a scrub: that needs all replicas at one index,
//! reads from caches, and cannot go on after a restart.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use cirrus_platform::Disk;
use cirrus_proto::internal::v1::{ScrubPass, ScrubProgress};
use cirrus_proto::merge::Direction;

use super::store::{Compactions, Store, StoreScan};
use super::tables::NAMES;
use super::{Checkpoint, Live, ShardState, backend};
use crate::durable_files::replace_file;
use crate::sealed::{seal, unseal};
use crate::{SharedResources, StorageError};

const FILE_NAME: &str = "SCRUB";

/// A part of a pass over a state, which reads one copy of its files.
pub struct Scrub {
    copy: Box<dyn Store>,
    /// The generation of which it is a copy.
    original: Weak<Live>,
    pass: ScrubPass,
    began_at_ms: u64,
}

impl Scrub {
    /// Whether the pass has read all tables.
    pub fn is_complete(&self) -> bool {
        self.pass.finished_tables as usize >= NAMES.len()
    }
}

impl ShardState {
    /// Returns how far the scrub has come. Does not access the disk.
    pub fn scrub_progress(&self) -> ScrubProgress {
        self.live.read().scrub_progress.lock().clone()
    }

    /// Begins a pass, or continues the last one. Links the state's files into `directory`, which
    /// must not exist yet, and which the caller removes after [`Self::end_scrub`].
    ///
    /// # Errors
    /// `Damaged`, which marks the state and ends the pass; `Failed`.
    pub fn begin_scrub(&self, directory: &Path, now_ms: u64) -> Result<Scrub, StorageError> {
        let live = self.live();
        let compactions = live.damage.compactions();
        let copy = live
            .store
            .copy_flushed(directory)
            .and_then(|()| backend::open_uncached(directory, &self.resources, compactions))
            .inspect_err(|error| self.note_scrub_error(&live, error, now_ms))?;

        // Only a pass that has begun after the mark can prove the mark wrong.
        let is_damaged = live.damage.is_found();
        let unfinished = live.scrub_progress.lock().pass.clone();
        let pass = match unfinished {
            Some(pass) if pass.began_damaged == is_damaged => pass,
            _ => ScrubPass {
                began_damaged: is_damaged,
                ..ScrubPass::default()
            },
        };
        Ok(Scrub {
            copy,
            original: Arc::downgrade(&live),
            pass,
            began_at_ms: now_ms,
        })
    }

    /// Reads the next keys and values, until they have `bytes_max`. Returns their size.
    ///
    /// # Errors
    /// `Damaged`, which marks the state and ends the pass; `Failed`.
    pub fn scrub(&self, scrub: &mut Scrub, bytes_max: u64) -> Result<u64, StorageError> {
        let result = read_on(&*scrub.copy, &mut scrub.pass, bytes_max);
        if let Err(error) = &result
            && let Some(live) = self.original_of(scrub)
        {
            self.note_scrub_error(&live, error, scrub.began_at_ms);
        }
        result
    }

    /// Stores how far the pass has come. If it has read a whole state that counted as damaged, the
    /// state no longer does.
    ///
    /// # Errors
    /// `Failed`.
    pub fn end_scrub(&self, scrub: Scrub) -> Result<(), StorageError> {
        let Some(live) = self.original_of(&scrub) else {
            return Ok(());
        };
        if !scrub.is_complete() {
            let progress = ScrubProgress {
                finished_at_ms: live.scrub_progress.lock().finished_at_ms,
                pass: Some(scrub.pass),
            };
            return store_progress(&**self.disk(), &live, progress);
        }

        if scrub.pass.began_damaged {
            live.store.resume_compactions()?;
            live.damage.clear()?;
            let directory = live.directory.path().display();
            tracing::warn!(%directory, "all blocks of a damaged replica are readable again");
        }
        metrics::counter!("cirrus_scrub_passes_total").increment(1);
        store_progress(&**self.disk(), &live, finished_at(scrub.began_at_ms))
    }

    /// Reads all blocks of a checkpoint that was made from this state, and marks the state if one
    /// of them is damaged.
    ///
    /// # Errors
    /// `Damaged`, `Failed`.
    pub fn verify_own_checkpoint(&self, directory: &Path) -> Result<(), StorageError> {
        Checkpoint::verify(directory, &self.resources)
            .inspect_err(|error| self.live().damage.note(error))
    }

    /// Returns the live generation, unless a snapshot has replaced the one that is being read.
    fn original_of(&self, scrub: &Scrub) -> Option<Arc<Live>> {
        let live = self.live();
        std::ptr::eq(scrub.original.as_ptr(), Arc::as_ptr(&live)).then_some(live)
    }

    /// If the error means damage, marks the state and ends the pass, which cannot get any further.
    fn note_scrub_error(&self, live: &Live, error: &StorageError, now_ms: u64) {
        if !matches!(error, StorageError::Damaged(_)) {
            return;
        }
        live.damage.note(error);
        if let Err(error) = store_progress(&**self.disk(), live, finished_at(now_ms)) {
            tracing::warn!(
                %error,
                "cannot store the progress of the background check for damaged blocks (scrub); \
                 check this node's disk"
            );
        }
    }
}

impl Checkpoint {
    /// Reads all blocks of the checkpoint in `directory`.
    ///
    /// # Errors
    /// `Damaged`, `Failed`.
    pub fn verify(directory: &Path, resources: &SharedResources) -> Result<(), StorageError> {
        let store = backend::open_uncached(directory, resources, Compactions::On)?;
        read_on(&*store, &mut ScrubPass::default(), u64::MAX)?;
        Ok(())
    }
}

/// Reads on from where `pass` stands, until the keys and values have `bytes_max`, and advances it.
/// Returns their size.
fn read_on(store: &dyn Store, pass: &mut ScrubPass, bytes_max: u64) -> Result<u64, StorageError> {
    let snapshot = store.snapshot();
    let mut bytes = 0;
    while let Some(table) = NAMES.get(pass.finished_tables as usize) {
        let scan = StoreScan {
            direction: Direction::Ascending,
            table,
            start: &pass.next_key,
            end: None,
            fills_cache: false,
            note_empty: &|_, _, _| {},
        };
        let mut first_unread = None;
        snapshot.scan(&scan, &mut |key, value| {
            if bytes >= bytes_max {
                first_unread = Some(Bytes::copy_from_slice(key));
                return ControlFlow::Break(());
            }
            bytes += (key.len() + value.len()) as u64;
            ControlFlow::Continue(())
        })?;

        if let Some(key) = first_unread {
            pass.next_key = key;
            break;
        }
        pass.finished_tables += 1;
        pass.next_key = Bytes::new();
    }
    Ok(bytes)
}

fn finished_at(finished_at_ms: u64) -> ScrubProgress {
    ScrubProgress {
        finished_at_ms,
        pass: None,
    }
}

/// Returns the progress in a generation. If it is missing or unreadable, the scrub begins anew.
pub(super) fn load_progress(disk: &dyn Disk, directory: &Path) -> ScrubProgress {
    match disk.read(&directory.join(FILE_NAME)) {
        Ok(sealed) => unseal(&sealed).unwrap_or_default(),
        Err(_) => ScrubProgress::default(),
    }
}

fn store_progress(
    disk: &dyn Disk,
    live: &Live,
    progress: ScrubProgress,
) -> Result<(), StorageError> {
    let sealed = seal(&progress);
    *live.scrub_progress.lock() = progress;
    replace_file(disk, &live.directory.path().join(FILE_NAME), &sealed)
}
