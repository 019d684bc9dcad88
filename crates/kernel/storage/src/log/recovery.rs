//! Reads a log back when a node starts.
//!
//! A power cut may leave an incomplete record at the end. It was not acknowledged, so it is
//! dropped. Damage to *acknowledged* records must not be ignored, since a voter that forgets
//! entries or votes breaks the safety of its Raft group. The two cases can be distinguished, since
//! each record is fsynced before the next is written: **an intact record after a broken one proves
//! that the broken one had been acknowledged**. If the very last record is damaged, it looks like
//! an incomplete one, so the damage is not detected.
//!
//! Even if the last record looks intact, it may never have reached the disk: if its fsync failed,
//! the kernel keeps the data in memory, but considers it written, so another fsync would succeed
//! without writing anything. Recovery therefore writes the last record again before it calls fsync.

use std::collections::{HashMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cirrus_platform::{Disk, DiskFile};
use cirrus_proto::internal::v1::LogOwner;

use super::appender::{End, new_salt};
use super::positions::OnDisk;
use super::preparer::keep_spares;
use super::record::{IntactRecord, SECTOR_BYTES};
use super::replay::Replay;
use super::segment::{self, SEGMENT, SPARE, path_of};
use super::space::Space;
use crate::StorageError;
use crate::durable_files::sync_directory;

/// A recovered log, with everything that is needed to continue it.
pub(super) struct Recovered {
    pub(super) owner: Option<LogOwner>,
    pub(super) shards: HashMap<u32, OnDisk>,
    pub(super) space: Space,
    pub(super) files: HashMap<u64, Arc<dyn DiskFile>>,
    pub(super) end: End,
    pub(super) spares: VecDeque<u64>,
}

/// A log that has been read and checked.
pub(super) struct Checked {
    pub(super) replay: Replay,
    files: HashMap<u64, Arc<dyn DiskFile>>,
    found: Option<Found>,
    /// The last segment, if it has no records.
    unused: Option<PathBuf>,
}

/// Reads and checks the whole log, and changes no files.
pub(super) fn check(disk: &dyn Disk, directory: &Path) -> Result<Checked, StorageError> {
    let numbers = segment::list(disk, directory, SEGMENT)?;
    let mut replay = Replay::default();
    let mut files = HashMap::new();
    // Segments and records are numbered from 1. If older segments were freed, the number of the
    // first record is unknown.
    let mut expected = numbers.first().is_none_or(|first| *first == 1).then_some(1);
    let mut found: Option<Found> = None;
    let mut unused = None;
    for (place, number) in numbers.iter().copied().enumerate() {
        let path = path_of(directory, number, SEGMENT);
        if place > 0 && numbers[place - 1] + 1 != number {
            return Err(StorageError::Damaged(format!(
                "the log's segment {} is missing",
                numbers[place - 1] + 1
            )));
        }
        let contents = Bytes::from(
            disk.read(&path)
                .map_err(StorageError::file("read", &path))?,
        );
        let in_segment = read_segment(&contents, number, &mut expected, &mut replay, &path)?;
        match in_segment {
            Some(end) => {
                files.insert(number, segment::open(disk, &path)?);
                found = Some(end);
            }
            // The next segment is created before anything is written to it, so the last one may
            // have no records.
            None if place + 1 == numbers.len() && (found.is_some() || number == 1) => {
                unused = Some(path)
            }
            None => {
                return Err(StorageError::Damaged(format!(
                    "{}: the first record is corrupt",
                    path.display()
                )));
            }
        }
    }

    Ok(Checked {
        replay,
        files,
        found,
        unused,
    })
}

/// Reads and checks the whole log, and prepares its files for further records.
pub(super) fn recover(
    disk: &dyn Disk,
    directory: &Path,
    segment_bytes: u64,
) -> Result<Recovered, StorageError> {
    let Checked {
        replay,
        mut files,
        found,
        unused,
    } = check(disk, directory)?;
    let owner = replay.owner.clone();
    let (shards, mut space) = replay.finish()?;
    // Remove the unused segment. It may contain parts of an incomplete record, which must not
    // remain in a file with this number.
    if let Some(path) = unused {
        segment::remove(disk, &path)?;
    }
    let end = match found {
        Some(found) => {
            let file = files[&found.number].clone();
            found.make_durable(file, directory)?
        }
        None => first_segment(disk, directory, segment_bytes)?,
    };
    files.insert(end.segment, end.file.clone());
    space.grown(end.file_bytes);
    let temporary = segment::temporary_path(directory);
    if disk.exists(&temporary) {
        segment::remove(disk, &temporary)?;
    }
    let spares = keep_spares(disk, directory, segment_bytes)?;
    sync_directory(disk, directory)?;
    Ok(Recovered {
        owner,
        shards,
        space,
        files,
        end,
        spares,
    })
}

/// Creates the first segment of a new log, and returns the position for its first record.
fn first_segment(
    disk: &dyn Disk,
    directory: &Path,
    segment_bytes: u64,
) -> Result<End, StorageError> {
    // There is no log, so any spare segments are left over from an earlier log. Remove them: their
    // records have the same segment numbers, and could be mistaken for records of the new log.
    for number in segment::list(disk, directory, SPARE)? {
        segment::remove(disk, &path_of(directory, number, SPARE))?;
    }
    let file = segment::create(disk, directory, 1, segment_bytes)?;
    Ok(End {
        segment: 1,
        file,
        file_bytes: segment_bytes,
        offset: 0,
        salt: new_salt(),
        next_sequence: 1,
    })
}

/// Where the records in a segment end.
struct Found {
    number: u64,
    salt: u32,
    next_sequence: u64,
    offset: u64,
    file_bytes: u64,
    /// Whether other data follows the records: parts of an incomplete one, or data from an earlier
    /// use of the file.
    leftovers: bool,
    /// The last record, and its offset.
    last: (Bytes, u64),
}

impl Found {
    /// Makes the last record durable, since the earlier process may have failed to do so, and
    /// removes the leftovers after it.
    fn make_durable(self, file: Arc<dyn DiskFile>, directory: &Path) -> Result<End, StorageError> {
        let path = path_of(directory, self.number, SEGMENT);
        let (last, offset) = &self.last;
        file.write_all_at(last, *offset)
            .map_err(StorageError::file("write", &path))?;
        if self.leftovers {
            segment::fill_with_zeros(&*file, self.offset, self.file_bytes)
                .map_err(StorageError::file("clear the end of", &path))?;
        }
        file.sync_all()
            .map_err(StorageError::file("fsync", &path))?;
        Ok(End {
            segment: self.number,
            file,
            file_bytes: self.file_bytes,
            offset: self.offset,
            salt: self.salt,
            next_sequence: self.next_sequence,
        })
    }
}

/// Replays the records of one segment. Returns `None` if the segment has no records. `expected` is
/// the sequence number of the next record, if it is known.
fn read_segment(
    contents: &Bytes,
    number: u64,
    expected: &mut Option<u64>,
    replay: &mut Replay,
    path: &Path,
) -> Result<Option<Found>, StorageError> {
    let damaged = |what: String| StorageError::Damaged(format!("{}: {what}", path.display()));
    let mut salt = None;
    let mut offset = 0;
    let mut last = 0..0;
    while let Some(record) = IntactRecord::parse(contents, offset, number) {
        // All records of a segment have the salt of its first one. Anything else only looks like a
        // record.
        if salt.is_some_and(|salt| salt != record.id.salt) {
            break;
        }
        let first = salt.is_none();
        if let Some(expected) = expected.filter(|expected| *expected != record.id.sequence) {
            let sequence = record.id.sequence;
            return Err(damaged(format!(
                "record {expected} is missing (found {sequence} at offset {offset})"
            )));
        }
        if first {
            replay.space.push(number, contents.len() as u64);
        }
        replay.record(&record, offset, first)?;
        salt = Some(record.id.salt);
        *expected = Some(record.id.sequence + 1);
        last = offset..offset + record.disk_bytes();
        offset = last.end;
    }

    let end = offset.min(contents.len());
    // No further record could be read at `offset`. If a later sector has an intact record with a
    // higher sequence number, the one at `offset` had been fsynced, and was damaged afterwards.
    for later in (offset..contents.len()).step_by(SECTOR_BYTES).skip(1) {
        let record = IntactRecord::parse(contents, later, number);
        if record.is_some_and(|record| {
            salt.is_none_or(|salt| salt == record.id.salt)
                && expected.is_none_or(|expected| record.id.sequence > expected)
        }) {
            return Err(damaged(format!(
                "acknowledged data at offset {offset} is corrupt (intact data follows at {later})"
            )));
        }
    }
    let (Some(salt), Some(next_sequence)) = (salt, *expected) else {
        return Ok(None);
    };
    Ok(Some(Found {
        number,
        salt,
        next_sequence,
        offset: offset as u64,
        file_bytes: contents.len() as u64,
        leftovers: contents[end..].iter().any(|byte| *byte != 0),
        last: (
            contents.slice(last.start..last.end.min(end)),
            last.start as u64,
        ),
    }))
}
