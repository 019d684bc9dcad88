//! Keeps track of the directory that contains the live state, and replaces it atomically with a new
//! one. Each of these directories is called a generation of the state.
//!
//! ```text
//!   shards/3/LIVE            names the live generation: "state-000002", and a checksum
//!   shards/3/state-000002/   its RocksDB instance
//!   shards/3/state-000003/   a generation that is not published yet, or not removed yet
//! ```
//! `LIVE` is replaced atomically, and only after the new generation is complete and durable. It
//! therefore always names a complete state. Any other generation is a leftover, which is removed
//! the next time the state is opened.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cirrus_platform::Disk;

use crate::StorageError;
use crate::durable_files::{create_directory, remove_directory, replace_file, sync_directory};
use crate::sealed::{seal_text, unseal_text};

const POINTER: &str = "LIVE";
const PREFIX: &str = "state-";
/// The number of a new state's generation.
const FIRST: u64 = 1;

#[derive(Clone)]
pub(super) struct Generations {
    disk: Arc<dyn Disk>,
    root: PathBuf,
}

impl Generations {
    /// Opens the directory of a state. Also returns the live generation's directory, which may not
    /// exist yet if the state is new.
    pub(super) fn open(disk: Arc<dyn Disk>, root: &Path) -> Result<(Self, PathBuf), StorageError> {
        create_directory(&*disk, root)?;
        let generations = Self {
            disk,
            root: root.to_owned(),
        };

        let pointer = root.join(POINTER);
        let live = match generations.disk.read(&pointer) {
            Ok(sealed) => named_by(&pointer, &sealed)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                generations.publish_first(&pointer)?;
                FIRST
            }
            Err(error) => return Err(StorageError::file("read", &pointer)(error)),
        };

        generations.remove_leftovers(live)?;
        Ok((generations, root.join(name_of(live))))
    }

    /// Writes the missing `pointer` of a new state.
    fn publish_first(&self, pointer: &Path) -> Result<(), StorageError> {
        // `LIVE` is written before a new state's data, so data without this file means damage.
        if let Some(number) = self.numbers()?.first() {
            return Err(StorageError::Damaged(format!(
                "the file {} is missing, although the directory {} exists",
                pointer.display(),
                name_of(*number)
            )));
        }
        replace_file(&*self.disk, pointer, seal_text(&name_of(FIRST)).as_bytes())
    }

    fn remove_leftovers(&self, live: u64) -> Result<(), StorageError> {
        for number in self.numbers()? {
            if number != live {
                let path = self.root.join(name_of(number));
                self.disk
                    .remove_directory(&path)
                    .map_err(StorageError::file("remove", &path))?;
            }
        }
        sync_directory(&*self.disk, &self.root)
    }

    /// Returns the numbers of the generations on the disk, in ascending order.
    fn numbers(&self) -> Result<Vec<u64>, StorageError> {
        let entries = self
            .disk
            .list(&self.root)
            .map_err(StorageError::file("list", &self.root))?;
        let mut numbers: Vec<u64> = entries
            .iter()
            .filter_map(|entry| parse(&entry.name))
            .collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Returns the next unused generation.
    pub(super) fn next(&self) -> Result<NextGeneration, StorageError> {
        let number = self.numbers()?.last().copied().unwrap_or(0) + 1;
        Ok(NextGeneration {
            number,
            path: self.root.join(name_of(number)),
        })
    }

    /// Makes a generation the live one.
    pub(super) fn publish(&self, generation: &NextGeneration) -> Result<(), StorageError> {
        replace_file(
            &*self.disk,
            &self.root.join(POINTER),
            seal_text(&name_of(generation.number)).as_bytes(),
        )
    }

    /// Like [`Self::discard`], after [`Self::publish`] has failed. That can also happen after
    /// `LIVE` was replaced, so the generation stays unless `LIVE` is known to name another one.
    pub(super) fn discard_unless_live(&self, generation: &NextGeneration) {
        if live_directory(&*self.disk, &self.root).is_ok_and(|live| live != generation.path) {
            self.discard(generation);
        }
    }

    /// Removes a generation that will not become the live one. If that fails, it is removed the
    /// next time the state is opened.
    pub(super) fn discard(&self, generation: &NextGeneration) {
        remove(&*self.disk, &generation.path);
    }
}

pub(super) struct NextGeneration {
    number: u64,
    path: PathBuf,
}

impl NextGeneration {
    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

/// The directory of a generation. If the generation was replaced, dropping this removes the
/// directory.
pub(super) struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    remove_on_close: AtomicBool,
}

impl Directory {
    pub(super) fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self {
            disk,
            path,
            remove_on_close: AtomicBool::new(false),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn remove_on_close(&self) {
        self.remove_on_close.store(true, Ordering::Release);
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if self.remove_on_close.load(Ordering::Acquire) {
            remove(&*self.disk, &self.path);
        }
    }
}

fn remove(disk: &dyn Disk, path: &Path) {
    if let Err(error) = remove_directory(disk, path) {
        tracing::warn!(
            %error,
            path = %path.display(),
            "could not remove the directory of a replaced state; the next start will remove the \
             directory"
        );
    }
}

/// Returns the directory of a state's live generation, and changes nothing.
pub(super) fn live_directory(disk: &dyn Disk, root: &Path) -> Result<PathBuf, StorageError> {
    let pointer = root.join(POINTER);
    let sealed = disk
        .read(&pointer)
        .map_err(StorageError::file("read", &pointer))?;
    Ok(root.join(name_of(named_by(&pointer, &sealed)?)))
}

/// Returns the number of the generation that the contents of the file `pointer` name.
fn named_by(pointer: &Path, sealed: &[u8]) -> Result<u64, StorageError> {
    let damaged = |problem| StorageError::Damaged(format!("{}: {problem}", pointer.display()));
    let name = unseal_text(sealed).map_err(|_| damaged("checksum mismatch".to_owned()))?;
    parse(&name).ok_or_else(|| damaged(format!("invalid directory name {name:?}")))
}

fn name_of(number: u64) -> String {
    format!("{PREFIX}{number:06}")
}

/// Returns the number in a generation's name. Only the exact spelling of [`name_of`] counts.
fn parse(name: &str) -> Option<u64> {
    let number = name.strip_prefix(PREFIX)?.parse().ok()?;
    (name_of(number) == name).then_some(number)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use cirrus_platform::SystemDisk;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn names_read_back_and_nothing_else_does(number: u64, other in "state-[0-9a]{0,9}|.*") {
            prop_assert_eq!(parse(&name_of(number)), Some(number));
            if let Some(number) = parse(&other) {
                prop_assert_eq!(name_of(number), other);
            }
        }
    }

    #[test]
    fn a_lost_pointer_is_damage_not_a_new_state() {
        let root = tempfile::tempdir().unwrap();
        let (_, live) = Generations::open(Arc::new(SystemDisk), root.path()).unwrap();
        fs::create_dir(&live).unwrap();
        fs::remove_file(root.path().join(POINTER)).unwrap();
        assert!(matches!(
            Generations::open(Arc::new(SystemDisk), root.path()),
            Err(StorageError::Damaged(_))
        ));
        assert!(live.is_dir());
    }

    #[test]
    fn a_pointer_that_names_no_generation_is_damage() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join(POINTER), "state-../other").unwrap();
        assert!(matches!(
            Generations::open(Arc::new(SystemDisk), root.path()),
            Err(StorageError::Damaged(_))
        ));
    }
}
